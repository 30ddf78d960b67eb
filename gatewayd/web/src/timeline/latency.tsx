// How long writes took: all of them as a heat map, with the lines of the middle one and of 99 %.
import { took } from "../format";
import { duration, place, quantile } from "../latency";
import type { Column } from "./columns";
import { type End, Ends, Label, line, tellAll } from "./labels";
import type { Scale } from "./scale";

const LEVELS = 7;
const TICKS_US = [100, 1000, 10_000, 100_000, 1e6, 1e7, 1e8];
// A chart of fewer buckets would make noise look like news.
const LEAST_ROWS = 20;

export const height = (isWide: boolean): number => (isWide ? 148 : 130);

interface Props {
  top: number;
  scale: Scale;
  columns: (Column | null)[];
  middle(at: number): number;
}

export function Durations({ top, scale, columns, middle }: Props) {
  const [low, high] = range(columns);
  const size = height(scale.isWide);
  const y = (place: number) => top + size - ((place - low) / (high - low)) * size;
  const last = columns.findLast((column) => column !== null);
  const ends: End[] = [];
  if (last && last.half !== null && last.most !== null)
    ends.push(
      { y: y(last.most), text: `99 % ≤ ${took(duration(last.most))}`, class: "strong" },
      { y: y(last.half), text: `half ≤ ${took(duration(last.half))}` },
    );
  else if (last) ends.push({ y: top + size / 2, text: "none answered", class: "strong bold" });
  return (
    <g>
      {heat(columns, middle, y, low).map((d, level) => (
        // biome-ignore lint/suspicious/noArrayIndexKey: a level is its number.
        <path key={level} class="heat" opacity={(0.1 + level * 0.13).toFixed(2)} d={d} />
      ))}
      {TICKS_US.filter((us) => place(us) > low && place(us) < high).map((us) => (
        <g key={us}>
          <path d={`M${scale.left} ${y(place(us))}H${scale.right}`} class="grid" />
          <text x={scale.isWide ? scale.left - 8 : 0} y={y(place(us)) + 4} text-anchor={scale.isWide ? "end" : "start"} class="tick">
            {took(us)}
          </text>
        </g>
      ))}
      <Label
        y={top}
        text="How long writes took"
        more={scale.isWide ? "every one is counted; the stronger the colour, the more" : tellAll(ends.toReversed())}
      />
      <path
        d={line(
          columns.map((column) => column?.most ?? null),
          middle,
          y,
        )}
        class="p99"
      />
      <path
        d={line(
          columns.map((column) => column?.half ?? null),
          middle,
          y,
        )}
        class="p50"
      />
      <Ends scale={scale} ends={ends} />
    </g>
  );
}

function range(columns: (Column | null)[]): [number, number] {
  const places = (share: number) => columns.flatMap((column) => (column ? (quantile(column.counts, share) ?? []) : []));
  const low = Math.floor(Math.min(place(1000), ...places(0.01))) - 1;
  return [low, Math.max(low + LEAST_ROWS, Math.ceil(Math.max(...places(0.999), 0)) + 1)];
}

// One path for each strength of colour.
function heat(columns: (Column | null)[], middle: (at: number) => number, y: (place: number) => number, low: number): string[] {
  const levels = Array.from({ length: LEVELS }, () => "");
  const cell = middle(1) - middle(0);
  columns.forEach((column, at) => {
    const all = column?.counts.reduce((sum, count) => sum + count, 0) ?? 0;
    column?.counts.forEach((count, bucket) => {
      const share = count / all;
      if (share < 0.0007 || bucket <= low) return;
      const level = Math.min(LEVELS - 1, Math.floor(Math.sqrt(share / 0.16) * 6.2));
      const [left, top, bottom] = [middle(at) - cell / 2, y(bucket), y(bucket - 1)];
      levels[level] +=
        `M${left.toFixed(1)} ${top.toFixed(1)}h${(cell + 0.3).toFixed(1)}V${(bottom + 0.3).toFixed(1)}h${(-cell - 0.3).toFixed(1)}z`;
    });
  });
  return levels;
}
