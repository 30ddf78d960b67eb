// What happened, and what came of it.
import { useMemo, useState } from "preact/hooks";
import type { History } from "../api";
import type { Seen, Span } from "../feed/feed";
import { count, moment, took } from "../format";
import { duration } from "../latency";
import { shortNames } from "../names";
import { Explore } from "../ui/chart-cursor";
import { Few } from "../ui/expandable-list";
import { Sheet } from "../ui/panel";
import { useWidth } from "../ui/width";
import { bottomOf, Chart, FIRST } from "./chart";
import { type Column, columns as toColumns } from "./columns";
import { scale as toScale } from "./scale";

const SPANS: [Span, string, string][] = [
  ["10m", "10 min", "The last 10 minutes"],
  ["1h", "1 h", "The last hour"],
  ["6h", "6 h", "The last 6 hours"],
  ["7d", "7 d", "The last 7 days"],
];

interface Props {
  seen: Seen;
  nodes: string[];
  takesTurns: boolean;
  choose(span: Span): void;
}

export function Hour({ seen: { history, span, missing }, nodes, takesTurns, choose }: Props) {
  const [reading, setReading] = useState("");
  const title = SPANS.find(([name]) => name === (history?.window ?? span))?.[2] ?? "What happened";
  const tools = (
    // biome-ignore lint/a11y/useSemanticElements: a fieldset would want a legend that is seen.
    <div class="choice" role="group" aria-label="How much time is shown">
      {SPANS.map(([name, text]) => (
        <button key={name} type="button" aria-pressed={name === span} onClick={() => choose(name)}>
          {text}
        </button>
      ))}
    </div>
  );
  const about = reading || (history && history.window !== span ? missing || "It is on its way." : "Point at a moment to read it.");
  return (
    <Sheet id="hour" title={title} about={about} tools={tools}>
      {history ? (
        <Timeline history={history} nodes={nodes} takesTurns={takesTurns} read={setReading} />
      ) : (
        <p>This node has told nothing of it yet.</p>
      )}
    </Sheet>
  );
}

interface TimelineProps {
  history: History;
  nodes: string[];
  takesTurns: boolean;
  read(text: string): void;
}

function Timeline({ history, nodes, takesTurns, read }: TimelineProps) {
  const [box, width] = useWidth();
  const [at, setAt] = useState<number | null>(null);
  const known = nodes.join("\n");
  // The overview comes each second and changes nothing here.
  // biome-ignore lint/correctness/useExhaustiveDependencies: the names say whether the nodes are the same.
  const drawn = useMemo(() => {
    const longest = Math.max(...[...shortNames(nodes, 16).values()].map((name) => name.length));
    const scale = toScale(history, width, longest * 6.8 + 10);
    const columns = toColumns(history, Math.max(1, Math.floor((scale.right - scale.left) / (scale.isWide ? 3 : 4))));
    const bottom = bottomOf(history, nodes, scale.isWide);
    return { scale, columns, bottom, chart: <Chart {...{ history, columns, scale, nodes, takesTurns, bottom }} /> };
  }, [history, known, takesTurns, width]);
  const { scale, columns, bottom } = drawn;
  const last = columns.length - 1;
  const words = (place: number) =>
    tell(columns[place] ?? null, scale.from + (place / columns.length) * (scale.until - scale.from), scale.until);
  const choose = (place: number | null) => {
    setAt(place);
    read(place === null ? "" : words(place));
  };
  const find = (x: number) => {
    const place = Math.floor(((x - scale.left) / (scale.right - scale.left)) * columns.length);
    return place >= 0 && place <= last ? place : null;
  };
  const x = scale.left + (((at ?? 0) + 0.5) / columns.length) * (scale.right - scale.left);
  return (
    <>
      <div ref={box} class="chart">
        {width > 0 && (
          <Explore
            label="Moments of this time"
            size={columns.length}
            at={at}
            choose={choose}
            says={words(at ?? last)}
            steps={[1, 10]}
            find={find}
          >
            <svg width={width} height={bottom + 22} aria-hidden="true">
              {drawn.chart}
              {at !== null && <path d={`M${x} ${FIRST}V${bottom}`} class="cursor" />}
            </svg>
          </Explore>
        )}
      </div>
      {history.events.length > 0 && (
        <ol class="events">
          <Few items={history.events} most={6} what="older events">
            {(event, place) => (
              <li key={`${event.at_unix_ms} ${event.text}`}>
                <span class="flag">{place + 1}</span>
                <time>{moment(event.at_unix_ms, history.until_unix_ms)}</time>
                <span>{event.text}</span>
              </li>
            )}
          </Few>
        </ol>
      )}
    </>
  );
}

function tell(column: Column | null, at: number, now: number): string {
  const when = moment(at, now);
  if (!column) return `${when}: nobody knows`;
  const { reads, writes, failed, half, most } = column;
  const durations = half === null || most === null ? "no write answered" : `half ≤ ${took(duration(half))}, 99 % ≤ ${took(duration(most))}`;
  return `${when}: ${count(reads)} reads, ${count(writes)} writes${failed > 0 ? `, ${count(failed)} failed` : ""} a second; ${durations}`;
}
