// All that happened, on one time axis: a cause stands above its effect.
import type { History, Mark } from "../api";
import { shortNames } from "../names";
import type { Column } from "./columns";
import { Durations, height } from "./latency";
import { Label } from "./labels";
import { LANE, Lane, LEADER, Leaders, lanes } from "./tracks";
import { HEIGHT as REQUESTS, Requests } from "./throughput";
import { type Scale, ticks } from "./scale";

export const FIRST = 20;

interface Props {
  history: History;
  columns: (Column | null)[];
  scale: Scale;
  nodes: string[];
  /** Whether nodes propose in turn. */
  takesTurns: boolean;
  bottom: number;
}

/** Where the chart ends. */
export function bottomOf(history: History, nodes: string[], isWide: boolean): number {
  const shown = lanes(history, nodes).length;
  return startOfLanes(isWide) + LEADER + (shown + (shown < nodes.length ? 1 : 0)) * LANE + 4;
}

const startOfLanes = (isWide: boolean) => 42 + REQUESTS + 36 + height(isWide) + 34;

export function Chart({ history, columns, scale, nodes, takesTurns, bottom }: Props) {
  const { isWide, left, right } = scale;
  const middle = (at: number) => left + ((at + 0.5) / columns.length) * (right - left);
  const shown = lanes(history, nodes);
  const names = shortNames([...new Set([...nodes, ...shown])], isWide ? 16 : 12);
  const top = startOfLanes(isWide);
  const shared = takesTurns ? "all in turn" : nodes.length > 1 ? "each partition has its own leader" : (nodes[0] ?? "");
  const rest = nodes.length - shown.length;
  return (
    <>
      <defs>
        {["bad", "warn"].map((look) => (
          <pattern key={look} id={`hatch-${look}`} class={`hatch ${look}`} width="5" height="5" patternUnits="userSpaceOnUse">
            <path d="M-1 6L6-1" />
          </pattern>
        ))}
      </defs>
      <Requests top={42} scale={scale} columns={columns} middle={middle} />
      <Durations top={42 + REQUESTS + 36} scale={scale} columns={columns} middle={middle} />
      <Label y={top} text={takesTurns ? "Who proposes" : "Who leads"} {...(isWide && { more: "and what happened to the nodes" })} />
      <Leaders top={top} scale={scale} history={history} names={names} shared={shared} />
      {shown.map((name, at) => (
        <Lane
          key={name}
          top={top + LEADER + at * LANE}
          scale={scale}
          name={names.get(name) ?? name}
          marks={history.marks.filter((mark) => mark.node === name && isWithin(mark, history))}
        />
      ))}
      {rest > 0 && (
        <text x={left} y={bottom - 11}>
          {shown.length === 0 ? "Nothing happened to the nodes." : `Nothing happened to the other ${rest} nodes.`}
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

// The numbers of the events, as in the list below. Where many happened at once only the newest ones have room.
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
            <path d={`M${x} ${FIRST}V${bottom}`} class="event" />
            <rect x={flag - 8} y={FIRST - 16} width="16" height="16" rx="2" class="flag" />
            <text x={flag} y={FIRST - 4} text-anchor="middle" class="flag-text">
              {at + 1}
            </text>
          </g>
        );
      })}
    </>
  );
}
