// The timeline panel: charts, the time window selector and the event list.
import { useMemo, useState } from "preact/hooks";
import type { History } from "../api.ts";
import type { FeedState, TimeWindow } from "../feed/feed.ts";
import { count, formatLatency, formatTimestamp } from "../format.ts";
import { latencyAt } from "../latency.ts";
import { shortNames } from "../names.ts";
import { ChartCursor } from "../ui/chart-cursor.tsx";
import { ExpandableList } from "../ui/expandable-list.tsx";
import { Panel } from "../ui/panel.tsx";
import { useWidth } from "../ui/width.ts";
import { bottomOf, CHART_TOP, Chart } from "./chart.tsx";
import { type Column, columns as toColumns } from "./columns.ts";
import { scale as toScale } from "./scale.ts";
import { fitToData } from "./zoom.ts";

const WINDOWS: [TimeWindow, string, string][] = [
  ["10m", "10 min", "Last 10 minutes"],
  ["1h", "1 h", "Last hour"],
  ["6h", "6 h", "Last 6 hours"],
  ["7d", "7 d", "Last 7 days"],
];

interface Props {
  feedState: FeedState;
  nodes: string[];
  isBft: boolean;
  select(timeWindow: TimeWindow): void;
}

export function TimelinePanel({ feedState: { history, timeWindow, historyError }, nodes, isBft, select }: Props) {
  const fitted = useMemo(() => history && fitToData(history), [history]);
  const [readout, setReadout] = useState("");
  const title = WINDOWS.find(([name]) => name === (history?.window ?? timeWindow))?.[2] ?? "Timeline";
  const controls = (
    // biome-ignore lint/a11y/useSemanticElements: a fieldset would need a visible legend.
    <div class="choice" role="group" aria-label="Time window">
      {WINDOWS.map(([name, text]) => (
        <button key={name} type="button" aria-pressed={name === timeWindow} onClick={() => select(name)}>
          {text}
        </button>
      ))}
    </div>
  );
  const subtitle =
    readout || (history && history.window !== timeWindow ? historyError || "Loading…" : "Tap or point at the chart for details.");
  return (
    <Panel id="timeline" title={title} subtitle={subtitle} controls={controls}>
      {fitted ? <Timeline history={fitted} nodes={nodes} isBft={isBft} onReadout={setReadout} /> : <p>No history has been received yet.</p>}
    </Panel>
  );
}

interface TimelineProps {
  history: History;
  nodes: string[];
  isBft: boolean;
  onReadout(text: string): void;
}

function Timeline({ history, nodes, isBft, onReadout }: TimelineProps) {
  const [box, width] = useWidth();
  const [at, setAt] = useState<number | null>(null);
  const nodesKey = nodes.join("\n");
  // Avoid redrawing the charts for the overview that arrives every second.
  // biome-ignore lint/correctness/useExhaustiveDependencies: `nodesKey` changes whenever the nodes do.
  const drawn = useMemo(() => {
    const longest = Math.max(...[...shortNames(nodes, 16).values()].map((name) => name.length));
    const scale = toScale(history, width, longest * 6.8 + 10);
    const columns = toColumns(history, Math.max(1, Math.floor((scale.right - scale.left) / (scale.isWide ? 3 : 4))));
    const bottom = bottomOf(history, nodes, scale.isWide);
    return { scale, columns, bottom, chart: <Chart {...{ history, columns, scale, nodes, isBft, bottom }} /> };
  }, [history, nodesKey, isBft, width]);
  const { scale, columns, bottom } = drawn;
  const last = columns.length - 1;
  const describeAt = (index: number) =>
    describe(columns[index] ?? null, scale.from + (index / columns.length) * (scale.until - scale.from), scale.until);
  const select = (index: number | null) => {
    setAt(index);
    onReadout(index === null ? "" : describeAt(index));
  };
  const find = (x: number) => {
    const index = Math.floor(((x - scale.left) / (scale.right - scale.left)) * columns.length);
    return index >= 0 && index <= last ? index : null;
  };
  const x = scale.left + (((at ?? 0) + 0.5) / columns.length) * (scale.right - scale.left);
  return (
    <>
      <div ref={box} class="chart">
        {width > 0 && (
          <ChartCursor
            label="Timeline"
            size={columns.length}
            at={at}
            select={select}
            valueText={describeAt(at ?? last)}
            steps={[1, 10]}
            find={find}
          >
            <svg width={width} height={bottom + 22} aria-hidden="true">
              {drawn.chart}
              {at !== null && <path d={`M${x} ${CHART_TOP}V${bottom}`} class="cursor" />}
            </svg>
          </ChartCursor>
        )}
      </div>
      {history.events.length > 0 && (
        <ol class="events">
          <ExpandableList items={history.events} limit={6} noun="older events">
            {(event, index) => (
              <li key={`${event.at_unix_ms} ${event.text}`}>
                <span class="flag">{index + 1}</span>
                <time dateTime={new Date(event.at_unix_ms).toISOString()}>{formatTimestamp(event.at_unix_ms, history.until_unix_ms)}</time>
                <span>{event.text}</span>
              </li>
            )}
          </ExpandableList>
        </ol>
      )}
    </>
  );
}

function describe(column: Column | null, at: number, now: number): string {
  const when = formatTimestamp(at, now);
  if (!column) return `${when}: no data`;
  const { reads, writes, failed, p50, p99, unreported } = column;
  const latency = p50 === null || p99 === null ? "no writes" : `p50 ${formatLatency(latencyAt(p50))}, p99 ${formatLatency(latencyAt(p99))}`;
  const caveat = unreported.length > 0 ? `; incomplete for ${unreported.join(", ")}` : "";
  return `${when}: ${count(reads)} reads, ${count(writes)} writes${failed > 0 ? `, ${count(failed)} failed` : ""} per second; ${latency}${caveat}`;
}
