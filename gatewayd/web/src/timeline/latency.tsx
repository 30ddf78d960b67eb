// Draws write latency as a heat map with p50 and p99 lines.
import { formatLatency } from "../format.ts";
import { bucketPosition, latencyAt, quantile } from "../latency.ts";
import type { Column } from "./columns.ts";
import { joinLabels, Label, type LineLabel, LineLabels, line } from "./labels.tsx";
import type { Scale } from "./scale.ts";

const LEVELS = 7;
const TICKS_US = [100, 1000, 10_000, 100_000, 1e6, 1e7, 1e8];
// With fewer buckets, the chart would exaggerate noise.
const MIN_ROWS = 20;

export const height = (isWide: boolean): number => (isWide ? 148 : 130);

interface Props {
  top: number;
  scale: Scale;
  columns: (Column | null)[];
  middle(index: number): number;
}

export function Latency({ top, scale, columns, middle }: Props) {
  const [low, high] = range(columns);
  const size = height(scale.isWide);
  const y = (position: number) => top + size - ((position - low) / (high - low)) * size;
  const last = columns.findLast((column) => column !== null);
  const labels: LineLabel[] = [];
  if (last && last.p50 !== null && last.p99 !== null)
    labels.push(
      { y: y(last.p99), text: `p99 ${formatLatency(latencyAt(last.p99))}`, class: "strong" },
      { y: y(last.p50), text: `p50 ${formatLatency(latencyAt(last.p50))}` },
    );
  else if (last) labels.push({ y: top + size / 2, text: "no writes", class: "strong bold" });
  return (
    <g>
      {heat(columns, middle, y, low).map((d, level) => (
        // biome-ignore lint/suspicious/noArrayIndexKey: a level is identified by its index.
        <path key={level} class="heat" opacity={(0.1 + level * 0.13).toFixed(2)} d={d} />
      ))}
      {TICKS_US.filter((us) => bucketPosition(us) > low && bucketPosition(us) < high).map((us) => (
        <g key={us}>
          <path d={`M${scale.left} ${y(bucketPosition(us))}H${scale.right}`} class="grid" />
          <text
            x={scale.isWide ? scale.left - 8 : 0}
            y={y(bucketPosition(us)) + 4}
            text-anchor={scale.isWide ? "end" : "start"}
            class="tick"
          >
            {formatLatency(us)}
          </text>
        </g>
      ))}
      <Label y={top} text="Write latency" detail={scale.isWide ? "a stronger colour means more writes" : joinLabels(labels.toReversed())} />
      <path
        d={line(
          columns.map((column) => column?.p99 ?? null),
          middle,
          y,
        )}
        class="p99"
      />
      <path
        d={line(
          columns.map((column) => column?.p50 ?? null),
          middle,
          y,
        )}
        class="p50"
      />
      <LineLabels scale={scale} labels={labels} />
    </g>
  );
}

function range(columns: (Column | null)[]): [number, number] {
  const positions = (share: number) => columns.flatMap((column) => (column ? (quantile(column.counts, share) ?? []) : []));
  const low = Math.floor(Math.min(bucketPosition(1000), ...positions(0.01))) - 1;
  return [low, Math.max(low + MIN_ROWS, Math.ceil(Math.max(...positions(0.999), 0)) + 1)];
}

// Returns one path for each colour intensity.
function heat(columns: (Column | null)[], middle: (index: number) => number, y: (position: number) => number, low: number): string[] {
  const levels = Array.from({ length: LEVELS }, () => "");
  const cell = middle(1) - middle(0);
  columns.forEach((column, index) => {
    const all = column?.counts.reduce((sum, count) => sum + count, 0) ?? 0;
    column?.counts.forEach((count, bucket) => {
      const share = count / all;
      if (share < 0.0007 || bucket <= low) return;
      const level = Math.min(LEVELS - 1, Math.floor(Math.sqrt(share / 0.16) * 6.2));
      const [left, top, bottom] = [middle(index) - cell / 2, y(bucket), y(bucket - 1)];
      levels[level] +=
        `M${left.toFixed(1)} ${top.toFixed(1)}h${(cell + 0.3).toFixed(1)}V${(bottom + 0.3).toFixed(1)}h${(-cell - 0.3).toFixed(1)}z`;
    });
  });
  return levels;
}
