// Draws reads, writes and failures per second.
import { count } from "../format.ts";
import type { Column } from "./columns.ts";
import { joinLabels, Label, type LineLabel, LineLabels, line } from "./labels.tsx";
import type { Scale } from "./scale.ts";

export const HEIGHT = 82;

interface Props {
  top: number;
  scale: Scale;
  columns: (Column | null)[];
  middle(index: number): number;
}

export function Throughput({ top, scale, columns, middle }: Props) {
  const max = Math.max(1, ...columns.map((column) => (column ? Math.max(column.reads, column.writes, column.failed) : 0))) * 1.12;
  const y = (rate: number) => top + HEIGHT - (rate / max) * HEIGHT;
  const last = columns.findLast((column) => column !== null);
  const labels: LineLabel[] = [];
  if (last) {
    labels.push(
      { y: y(last.reads), text: `${count(last.reads)} reads` },
      { y: y(last.writes), text: `${count(last.writes)} writes`, class: "strong" },
    );
    if (last.failed > 0) labels.push({ y: y(last.failed), text: `${count(last.failed)} failed`, class: "strong bold" });
  }
  return (
    <g>
      {rates(max).map((rate) => (
        <g key={rate}>
          <path d={`M${scale.left} ${y(rate)}H${scale.right}`} class="grid" />
          {rate > 0 && scale.isWide && (
            <text x={scale.left - 8} y={y(rate) + 4} text-anchor="end" class="tick">
              {count(rate)}
            </text>
          )}
        </g>
      ))}
      <Label y={top} text="Throughput" detail={scale.isWide ? "requests per second" : `per second: ${joinLabels(labels)}`} />
      <path
        d={line(
          columns.map((column) => column?.reads ?? null),
          middle,
          y,
        )}
        class="reads"
      />
      <path
        d={line(
          columns.map((column) => column?.writes ?? null),
          middle,
          y,
        )}
        class="writes"
      />
      <path class="failed" d={failures(columns, middle, y)} />
      <LineLabels scale={scale} labels={labels} />
    </g>
  );
}

function failures(columns: (Column | null)[], middle: (index: number) => number, y: (rate: number) => number): string {
  const half = (middle(1) - middle(0)) / 2;
  const bar = (index: number, failed: number) =>
    `M${(middle(index) - half).toFixed(1)} ${Math.min(y(failed), y(0) - 2).toFixed(1)}h${(2 * half).toFixed(1)}V${y(0)}h${(-2 * half).toFixed(1)}z`;
  return columns.map((column, index) => (column && column.failed > 0 ? bar(index, column.failed) : "")).join("");
}

// Returns round values up to `max` for the grid lines.
function rates(max: number): number[] {
  const unit = 10 ** Math.floor(Math.log10(max));
  const interval = max / unit > 5 ? 5 * unit : max / unit > 2 ? 2 * unit : unit;
  return Array.from({ length: Math.floor(max / interval) + 1 }, (_, index) => index * interval);
}
