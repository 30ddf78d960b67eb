// Draws throughput, latency, leadership and node events on one time axis, so that causes line up with their effects.
import type { History, Mark } from "../api.ts";
import { shortNames } from "../names.ts";
import type { Column } from "./columns.ts";
import { Label } from "./labels.tsx";
import { height, Latency } from "./latency.tsx";
import { type Scale, ticks } from "./scale.ts";
import { HEIGHT as THROUGHPUT_HEIGHT, Throughput } from "./throughput.tsx";
import { LEADER_HEIGHT, Leaders, TRACK_HEIGHT, Track, trackedNodes } from "./tracks.tsx";

export const CHART_TOP = 20;

interface Props {
  history: History;
  columns: (Column | null)[];
  scale: Scale;
  nodes: string[];
  /** Whether the cluster is in BFT mode, where the proposer rotates. */
  isBft: boolean;
  bottom: number;
}

/** Returns the y coordinate of the chart's bottom edge. */
export function bottomOf(history: History, nodes: string[], isWide: boolean): number {
  const shown = trackedNodes(history, nodes).length;
  return tracksTop(isWide) + LEADER_HEIGHT + (shown + (shown < nodes.length ? 1 : 0)) * TRACK_HEIGHT + 4;
}

const tracksTop = (isWide: boolean) => 42 + THROUGHPUT_HEIGHT + 36 + height(isWide) + 34;

export function Chart({ history, columns, scale, nodes, isBft, bottom }: Props) {
  const { isWide, left, right } = scale;
  const middle = (at: number) => left + ((at + 0.5) / columns.length) * (right - left);
  const shown = trackedNodes(history, nodes);
  const names = shortNames([...new Set([...nodes, ...shown])], isWide ? 16 : 12);
  const top = tracksTop(isWide);
  const rest = nodes.length - shown.length;
  return (
    <>
      <defs>
        {["bad", "warn"].map((variant) => (
          <pattern key={variant} id={`hatch-${variant}`} class={`hatch ${variant}`} width="5" height="5" patternUnits="userSpaceOnUse">
            <path d="M-1 6L6-1" />
          </pattern>
        ))}
      </defs>
      <Throughput top={42} scale={scale} columns={columns} middle={middle} />
      <Latency top={42 + THROUGHPUT_HEIGHT + 36} scale={scale} columns={columns} middle={middle} />
      <Label y={top} text={isBft ? "Proposer" : "Leader"} {...(isWide && { detail: "and node events" })} />
      <Leaders top={top} scale={scale} history={history} names={names} isBft={isBft} />
      {shown.map((name, at) => (
        <Track
          key={name}
          top={top + LEADER_HEIGHT + at * TRACK_HEIGHT}
          scale={scale}
          name={names.get(name) ?? name}
          marks={history.marks.filter((mark) => mark.node === name && isWithin(mark, history))}
        />
      ))}
      {rest > 0 && (
        <text x={left} y={bottom - 11}>
          {shown.length === 0 ? "No node events." : `No events on the other ${rest === 1 ? "node" : `${rest} nodes`}.`}
        </text>
      )}
      {ticks(scale).map(([at, text]) => (
        <g key={at}>
          <path d={`M${scale.x(at)} ${bottom}v5`} class="axis" />
          <text x={scale.x(at)} y={bottom + 18} text-anchor="middle">
            {text}
          </text>
        </g>
      ))}
      <Flags history={history} scale={scale} bottom={bottom} />
    </>
  );
}

const isWithin = (mark: Mark, { from_unix_ms: from }: History) => mark.until_unix_ms === null || mark.until_unix_ms >= from;

// Draws the numbers of the events listed below the chart. Where they would overlap, only the newest are drawn.
function Flags({ history: { events }, scale, bottom }: { history: History; scale: Scale; bottom: number }) {
  let free = Number.POSITIVE_INFINITY;
  return (
    <>
      {events.map((event, at) => {
        const x = scale.x(event.at_unix_ms);
        const flag = Math.min(x, free);
        if (flag < 8 || x - flag > 60) return null;
        free = flag - 18;
        return (
          <g key={`${event.at_unix_ms} ${event.text}`}>
            <path d={`M${x} ${CHART_TOP}V${bottom}`} class="event" />
            <rect x={flag - 8} y={CHART_TOP - 16} width="16" height="16" rx="2" class="flag" />
            <text x={flag} y={CHART_TOP - 4} text-anchor="middle" class="flag-text">
              {at + 1}
            </text>
          </g>
        );
      })}
    </>
  );
}
