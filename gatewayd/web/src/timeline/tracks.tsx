// Who led, and a lane for each node to which something happened.
import type { History, Mark } from "../api";
import type { Scale } from "./scale";

export const LEADER = 26;
export const LANE = 20;
const MOST_LANES = 12;

// What a mark is called, and how it is drawn.
const KINDS: Record<string, [string, string]> = {
  down: ["down", "bad"],
  slow_disk: ["slow disk", "warn"],
  stalled_disk: ["disk stands still", "warn"],
  joining: ["joining", "sea"],
  draining: ["being emptied", "sea"],
};

/** The nodes that get a lane: all of a small cluster, else those with something to tell. */
export function lanes({ marks }: History, nodes: string[]): string[] {
  const marked = new Set(marks.map((mark) => mark.node));
  const gone = [...marked].filter((name) => !nodes.includes(name));
  return [...nodes, ...gone].filter((name) => nodes.length <= 4 || marked.has(name)).slice(0, MOST_LANES);
}

interface LeadersProps {
  top: number;
  scale: Scale;
  history: History;
  names: Map<string, string>;
  /** What to say when no single node leads. */
  shared: string;
}

export function Leaders({ top, scale, history: { leaders, points }, names, shared }: LeadersProps) {
  // Before the first point nobody knows who led, nor whether there was one for all.
  if (leaders.length === 0 && points.length === 0) return null;
  if (leaders.length === 0) {
    return (
      <g>
        <rect x={scale.left} y={top} width={scale.right - scale.left} height="20" class="leads" />
        <text x={scale.left + 8} y={top + 14} class="strong">
          {shared}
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
            <rect x={left} y={top} width={Math.max(1, right - left - 1)} height="20" class={node ? "leads" : "nobody"} />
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

const nameOf = (node: string, names: Map<string, string>) => (node === "" ? "nobody" : (names.get(node) ?? node));

const fits = (text: string, left: number, right: number) => right - left > text.length * 7 + 12;

// Who leads now is worth its name, also when that has just begun: then it stands to the left of it.
function LastLeader({ top, scale, leaders, names }: Omit<LeadersProps, "history" | "shared"> & { leaders: History["leaders"] }) {
  const last = leaders.at(-1);
  const before = leaders.at(-2);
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

interface LaneProps {
  top: number;
  scale: Scale;
  name: string;
  marks: Mark[];
}

export function Lane({ top, scale, name, marks }: LaneProps) {
  const start = scale.isWide ? scale.left : name.length * 6.8 + 8;
  return (
    <g>
      <text x="0" y={top + 13} class="strong">
        {name}
      </text>
      <path d={`M${start} ${top + 9}H${scale.right}`} class="axis" />
      {marks.map((mark) => (
        <Happened key={`${mark.kind} ${mark.from_unix_ms}`} top={top} scale={scale} start={start} mark={mark} />
      ))}
    </g>
  );
}

function Happened({ top, scale, start, mark }: { top: number; scale: Scale; start: number; mark: Mark }) {
  const left = Math.max(start, scale.x(mark.from_unix_ms));
  if (mark.kind === "restart") return <path d={`M${left} ${top + 2}l5 7-5 7-5-7z`} class="restart" />;
  const right = Math.max(scale.x(mark.until_unix_ms ?? scale.until), left + 5);
  const [word, look] = KINDS[mark.kind] ?? [mark.kind.replaceAll("_", " "), "sea"];
  const room = word.length * 6.4 + 9;
  // Only what goes on has its word; the events below name the rest.
  const side = mark.until_unix_ms !== null ? null : left - room > start ? left - 6 : null;
  return (
    <g>
      <title>{word}</title>
      <rect x={left} y={top + 3} width={right - left} height="12" class={`during ${look}`} />
      {side !== null && (
        <>
          <rect x={side - room + 4} y={top + 1} width={room} height="16" class="behind" />
          <text x={side} y={top + 13} text-anchor="end" class="strong">
            {word}
          </text>
        </>
      )}
    </g>
  );
}
