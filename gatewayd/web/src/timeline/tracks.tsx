// Draws the leader track and a track of events for each node.
import type { History, Mark } from "../api.ts";
import type { Scale } from "./scale.ts";

export const LEADER_HEIGHT = 26;
export const TRACK_HEIGHT = 20;
const MAX_TRACKS = 12;

// The label and style of each kind of annotation.
const KINDS: Record<string, [string, string]> = {
  down: ["down", "bad"],
  slow_disk: ["slow disk", "warn"],
  stalled_disk: ["disk stalled", "warn"],
  joining: ["joining", "accent"],
  draining: ["draining", "accent"],
};

/** Returns the nodes that get a track: all nodes of a small cluster, otherwise only those with events. */
export function trackedNodes({ marks }: History, nodes: string[]): string[] {
  const marked = new Set(marks.map((mark) => mark.node));
  const gone = [...marked].filter((name) => !nodes.includes(name));
  return [...nodes, ...gone].filter((name) => nodes.length <= 4 || marked.has(name)).slice(0, MAX_TRACKS);
}

interface LeadersProps {
  top: number;
  scale: Scale;
  history: History;
  names: Map<string, string>;
  /** Whether the cluster is in BFT mode, where the proposer rotates. */
  isBft: boolean;
}

export function Leaders({ top, scale, history: { leaders }, names, isBft }: LeadersProps) {
  if (isBft) {
    return (
      <g>
        <rect x={scale.left} y={top} width={scale.right - scale.left} height="20" class="leads" />
        <text x={scale.left + 8} y={top + 14} class="strong">
          rotating
        </text>
      </g>
    );
  }
  return (
    <g>
      {leaders.map(({ from_unix_ms: from, until_unix_ms: until, node }) => {
        const [left, right] = [scale.x(from), scale.x(until)];
        const text = nameOf(node, names);
        return (
          <g key={from}>
            <title>{text}</title>
            <rect x={left} y={top} width={Math.max(1, right - left - 1)} height="20" class={node ? "leads" : "leaderless"} />
            {fits(text, left, right) && (
              <text x={left + 8} y={top + 14} class={node ? "strong" : "on-bad"}>
                {text}
              </text>
            )}
          </g>
        );
      })}
      <LastLeader top={top} scale={scale} leaders={leaders} names={names} />
    </g>
  );
}

const nameOf = (node: string, names: Map<string, string>) => (node === "" ? "no leader" : (names.get(node) ?? node));

const fits = (text: string, left: number, right: number) => right - left > text.length * 7 + 12;

// Labels the current leader to the left of its bar if the bar is still too short for the name.
function LastLeader({ top, scale, leaders, names }: Omit<LeadersProps, "history" | "isBft"> & { leaders: History["leaders"] }) {
  const last = leaders.at(-1);
  // Skip the moment without a leader that an election takes.
  const before = leaders.slice(0, -1).findLast((it) => scale.x(it.until_unix_ms) - scale.x(it.from_unix_ms) > 2);
  if (!last || !before) return null;
  const text = nameOf(last.node, names);
  const [left, right] = [scale.x(last.from_unix_ms), scale.x(last.until_unix_ms)];
  const isFree = fits(`${nameOf(before.node, names)} now ${text}`, scale.x(before.from_unix_ms), left);
  if (fits(text, left, right) || !isFree) return null;
  return (
    <text x={left - 7} y={top + 14} text-anchor="end" class="strong bold">
      {last.node === "" ? text : `now ${text}`}
    </text>
  );
}

interface TrackProps {
  top: number;
  scale: Scale;
  name: string;
  marks: Mark[];
}

export function Track({ top, scale, name, marks }: TrackProps) {
  const start = scale.isWide ? scale.left : name.length * 6.8 + 8;
  return (
    <g>
      <text x="0" y={top + 13} class="strong">
        {name}
      </text>
      <path d={`M${start} ${top + 9}H${scale.right}`} class="axis" />
      {marks.map((mark) => (
        <Annotation key={`${mark.kind} ${mark.from_unix_ms}`} top={top} scale={scale} start={start} mark={mark} />
      ))}
    </g>
  );
}

function Annotation({ top, scale, start, mark }: { top: number; scale: Scale; start: number; mark: Mark }) {
  const left = Math.max(start, scale.x(mark.from_unix_ms));
  if (mark.kind === "restart") return <path d={`M${left} ${top + 2}l5 7-5 7-5-7z`} class="restart" />;
  const right = Math.max(scale.x(mark.until_unix_ms ?? scale.until), left + 5);
  const [label, variant] = KINDS[mark.kind] ?? [mark.kind.replaceAll("_", " "), "accent"];
  const labelWidth = label.length * 6.4 + 9;
  // Only ongoing conditions are labelled. The event list describes the others.
  const side = mark.until_unix_ms !== null ? null : left - labelWidth > start ? left - 6 : null;
  return (
    <g>
      <title>{label}</title>
      <rect x={left} y={top + 3} width={right - left} height="12" class={`period ${variant}`} />
      {side !== null && (
        <>
          <rect x={side - labelWidth + 4} y={top + 1} width={labelWidth} height="16" class="backdrop" />
          <text x={side} y={top + 13} text-anchor="end" class="strong">
            {label}
          </text>
        </>
      )}
    </g>
  );
}
