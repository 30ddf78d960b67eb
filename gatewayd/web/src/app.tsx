// The whole page.
import { useEffect, useLayoutEffect, useMemo, useRef, useState } from "preact/hooks";
import { Details } from "./details";
import { Feed, type Span } from "./feed/feed";
import { Head, Live } from "./health/panel";
import { type Says, says, tabTitle } from "./health/status";

const PARTS = [
  ["hour", "Last hour"],
  ["requests", "Slow requests"],
  ["nodes", "Nodes"],
  ["partitions", "Partitions"],
  ["trust", "Trust"],
];

export function App() {
  const feed = useRef<Feed>(null);
  const [seen, setSeen] = useState(() => {
    feed.current = new Feed((next) => setSeen(next));
    return feed.current.seen;
  });
  useEffect(() => feed.current?.start(), []);
  const { overview, silentFor } = seen;
  const now = says(seen);
  const title = tabTitle(now, overview);
  // In one step with the page: a plain effect waits for the next frame, and until then the tab would say something else.
  useLayoutEffect(() => {
    document.title = title;
  }, [title]);
  const choose = (span: Span) => feed.current?.choose(span);
  const isOld = silentFor > 0;
  return (
    <>
      <a class="skip" href="#main">
        Skip to the state of the cluster
      </a>
      <header class="bar">
        <div>
          <span class="brand">
            <svg viewBox="0 0 24 24" aria-hidden="true">
              <path d="M1 9c3.7 0 3.7-4 7.3-4s3.7 4 7.4 4S19.300 5 23 5v15H1z" class="wave" />
              <path d="M1 15c3.7 0 3.7-4 7.3-4s3.7 4 7.4 4 3.6-4 7.3-4v9H1z" class="sea" />
            </svg>
            <span>Maree-DB</span>
          </span>
          {overview?.title && <b class="title">{overview.title}</b>}
          {overview?.has_details && (
            <nav aria-label="Parts of this page">
              {PARTS.map(([id, name]) => (
                <a key={id} href={`#${id}`}>
                  {name}
                </a>
              ))}
            </nav>
          )}
          <Live seen={seen} />
        </div>
      </header>
      <main id="main" tabIndex={-1}>
        <Head says={now} seen={seen} />
        {overview?.has_details && (
          <div class={isOld ? "stale" : ""}>
            <Details overview={overview} seen={seen} choose={choose} />
          </div>
        )}
      </main>
      <footer>
        <p>
          {overview?.licence && `Licence: ${overview.licence}. `}
          {overview && `${overview.observed_by} runs Maree-DB ${overview.version}. `}All times are UTC.
          {overview?.cluster_id && (
            <>
              {" "}
              Cluster <code>{overview.cluster_id}</code>
            </>
          )}
        </p>
      </footer>
      <Announce says={now} isOld={isOld} />
    </>
  );
}

// Screen readers say a new verdict once: not again when only a duration in it has grown.
function Announce({ says: { level, headline, summary }, isOld }: { says: Says; isOld: boolean }) {
  const verdict = isOld ? "old" : `${level} ${headline}`;
  // biome-ignore lint/correctness/useExhaustiveDependencies: the other words may change without being news.
  const text = useMemo(() => `${headline}. ${summary}`, [verdict]);
  return (
    <div class="sr" role="status">
      {text}
    </div>
  );
}
