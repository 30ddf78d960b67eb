// The points of a history, joined until each column of the chart is wide enough to be seen.
import type { History, Point } from "../api";
import { quantile } from "../latency";

export interface Column {
  from: number;
  reads: number;
  writes: number;
  failed: number;
  /** How many writes ended in each bucket, from bucket 0 on. */
  counts: number[];
  /** Where half of them, and 99 % of them, had ended; null without writes. */
  half: number | null;
  most: number | null;
}

/** All columns of the history in their order; null where nobody knows. */
export function columns(history: History, atMost: number): (Column | null)[] {
  const { from_unix_ms: from, until_unix_ms: until, step_ms: step, points } = history;
  const steps = Math.max(1, Math.round((until - from) / step));
  const joined = Math.max(1, Math.ceil(steps / atMost));
  const size = Math.ceil(steps / joined);
  const groups = Array.from({ length: size }, (): Point[] => []);
  for (const point of points) groups[Math.floor((point.at_unix_ms - from) / step / joined)]?.push(point);
  return groups.map((group, at) => (group.length > 0 ? join(group, from + at * joined * step) : null));
}

// Counts are added, rates are averaged, and of failures the peak is kept: nobody wants to miss those.
function join(points: Point[], from: number): Column {
  const counts: number[] = [];
  for (const { first_bucket: first, write_counts } of points) {
    write_counts.forEach((count, at) => {
      while (counts.length <= first + at) counts.push(0);
      counts[first + at] = (counts[first + at] ?? 0) + count;
    });
  }
  const mean = (rate: (point: Point) => number) => points.reduce((sum, point) => sum + rate(point), 0) / points.length;
  return {
    from,
    reads: mean((point) => point.reads_per_s),
    writes: mean((point) => point.writes_per_s),
    failed: Math.max(...points.map((point) => point.failed_per_s)),
    counts,
    half: quantile(counts, 0.5),
    most: quantile(counts, 0.99),
  };
}
