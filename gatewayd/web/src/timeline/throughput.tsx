// Reads, writes and failures a second.
import { count } from "../format";
import type { Column } from "./columns";
import { type End, Ends, Label, line, tellAll } from "./labels";
import type { Scale } from "./scale";

export const HEIGHT = 82;

interface Props {
  top: number;
  scale: Scale;
  columns: (Column | null)[];
  middle(at: number): number;
}

export function Requests({ top, scale, columns, middle }: Props) {
  const most = Math.max(1, ...columns.map((column) => (column ? Math.max(column.reads, column.writes, column.failed) : 0))) * 1.12;
  const y = (rate: number) => top + HEIGHT - (rate / most) * HEIGHT;
  const last = columns.findLast((column) => column !== null);
  const ends: End[] = [];
  if (last) {
    ends.push(
      { y: y(last.reads), text: `${count(last.reads)} reads` },
      { y: y(last.writes), text: `${count(last.writes)} writes`, class: "strong" },
    );
    if (last.failed > 0) ends.push({ y: y(last.failed), text: `${count(last.failed)} failed`, class: "strong bold" });
  }
  return (
    <g>
      {rates(most).map((rate) => (
        <g key={rate}>
          <path d={`M${scale.left} ${y(rate)}H${scale.right}`} class="grid" />
          {rate > 0 && scale.isWide && (
            <text x={scale.left - 8} y={y(rate) + 4} text-anchor="end" class="tick">
              {count(rate)}
            </text>
          )}
        </g>
      ))}
      <Label y={top} text="Requests" more={scale.isWide ? "answered a second" : `a second: ${tellAll(ends)}`} />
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
      <Ends scale={scale} ends={ends} />
    </g>
  );
}

function failures(columns: (Column | null)[], middle: (at: number) => number, y: (rate: number) => number): string {
  const half = (middle(1) - middle(0)) / 2;
  const bar = (at: number, failed: number) =>
    `M${(middle(at) - half).toFixed(1)} ${Math.min(y(failed), y(0) - 2).toFixed(1)}h${(2 * half).toFixed(1)}V${y(0)}h${(-2 * half).toFixed(1)}z`;
  return columns.map((column, at) => (column && column.failed > 0 ? bar(at, column.failed) : "")).join("");
}

// Round rates up to the highest: two to five of them.
function rates(most: number): number[] {
  const unit = 10 ** Math.floor(Math.log10(most));
  const each = most / unit > 5 ? 5 * unit : most / unit > 2 ? 2 * unit : unit;
  return Array.from({ length: Math.floor(most / each) + 1 }, (_, at) => at * each);
}
