// The root component of the console.
import { useEffect, useLayoutEffect, useMemo, useRef, useState } from "preact/hooks";
import { Details } from "./details.tsx";
import { Feed, type TimeWindow } from "./feed/feed.ts";
import { currentSession, type Session } from "./feed/session.ts";
import { Freshness, HealthPanel } from "./health/panel.tsx";
import { type HealthStatus, healthStatus, tabTitle } from "./health/status.ts";
import { SignIn } from "./sign-in.tsx";

const SECTIONS = [
  ["timeline", "Timeline"],
  ["requests", "Slow requests"],
  ["nodes", "Nodes"],
  ["partitions", "Partitions"],
  ["integrity", "Integrity"],
];

export function App() {
  const feed = useRef<Feed>(null);
  const [feedState, setFeedState] = useState(() => {
    feed.current = new Feed((next) => setFeedState(next));
    return feed.current.state;
  });
  useEffect(() => feed.current?.start(), []);
  const { overview, staleMs, denial } = feedState;
  const [wantsSignIn, setWantsSignIn] = useState(false);
  const showsSignIn = wantsSignIn || denial !== 0;
  const signIn = (session: Session | null) => {
    setWantsSignIn(false);
    feed.current?.signIn(session);
  };
  const status = healthStatus(feedState);
  const title = showsSignIn ? "Sign in · Maree-DB" : tabTitle(status, overview);
  // A layout effect updates the title together with the page. A plain effect would lag by one frame.
  useLayoutEffect(() => {
    document.title = title;
  }, [title]);
  const select = (timeWindow: TimeWindow) => feed.current?.select(timeWindow);
  const isStale = staleMs > 0;
  return (
    <>
      <a class="skip" href="#main">
        Skip to cluster health
      </a>
      <header class="bar">
        <div>
          <span class="brand">
            <svg viewBox="0 0 24 24" aria-hidden="true">
              <path d="M1 9c3.7 0 3.7-4 7.3-4s3.7 4 7.4 4S19.300 5 23 5v15H1z" class="wave" />
              <path d="M1 15c3.7 0 3.7-4 7.3-4s3.7 4 7.4 4 3.6-4 7.3-4v9H1z" class="accent" />
            </svg>
            <span>Maree-DB</span>
          </span>
          {overview?.title && <b class="title">{overview.title}</b>}
          {overview?.has_details && !showsSignIn && (
            <nav aria-label="Sections">
              {SECTIONS.map(([id, name]) => (
                <a key={id} href={`#${id}`}>
                  {name}
                </a>
              ))}
            </nav>
          )}
          {!showsSignIn && <Freshness feedState={feedState} />}
        </div>
      </header>
      <main id="main" tabIndex={-1}>
        {showsSignIn ? <SignIn denial={denial} signIn={signIn} /> : <HealthPanel status={status} feedState={feedState} />}
        {overview?.has_details && !showsSignIn && (
          <div class={isStale ? "stale" : ""}>
            <Details overview={overview} feedState={feedState} select={select} />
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
        {overview && !showsSignIn && (
          <button type="button" class="link" onClick={() => (currentSession() ? signIn(null) : setWantsSignIn(true))}>
            {currentSession() ? "Sign out" : "Sign in"}
          </button>
        )}
      </footer>
      {!showsSignIn && <Announce status={status} isStale={isStale} />}
    </>
  );
}

// Announces each new verdict to screen readers once, and not again when only a duration in it changes.
function Announce({ status: { level, headline, summary }, isStale }: { status: HealthStatus; isStale: boolean }) {
  const verdict = isStale ? "stale" : `${level} ${headline}`;
  // biome-ignore lint/correctness/useExhaustiveDependencies: changes to the remaining text must not trigger an announcement.
  const text = useMemo(() => `${headline}. ${summary}`, [verdict]);
  return (
    <div class="sr" role="status">
      {text}
    </div>
  );
}
