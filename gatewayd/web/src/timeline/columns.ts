// Merges the points of a history into columns that are wide enough to see.
import type { History, Point } from "../api.ts";
import { quantile } from "../latency.ts";

export interface Column {
  from: number;
  reads: number;
  writes: number;
  failed: number;
  /** The number of writes in each latency bucket, starting at bucket 0. */
  counts: number[];
  /** The bucket positions of p50 and p99, or null if there were no writes. */
  p50: number | null;
  p99: number | null;
  /** The nodes that have not reported all of this time. */
  unreported: string[];
}

/** Returns the columns in time order, with null where there is no data. */
export function columns(history: History, maxColumns: number): (Column | null)[] {
  const { from_unix_ms: from, until_unix_ms: until, step_ms: step, points } = history;
  const steps = Math.max(1, Math.round((until - from) / step));
  const stepsPerColumn = Math.max(1, Math.ceil(steps / maxColumns));
  const size = Math.ceil(steps / stepsPerColumn);
  const groups = Array.from({ length: size }, (): Point[] => []);
  for (const point of points) groups[Math.floor((point.at_unix_ms - from) / step / stepsPerColumn)]?.push(point);
  return groups.map((group, index) => (group.length > 0 ? merge(group, from + index * stepsPerColumn * step) : null));
}

// Sums counts and averages rates, but keeps the peak failure rate so that short bursts stay visible.
function merge(points: Point[], from: number): Column {
  const counts: number[] = [];
  for (const { first_bucket: first, write_counts } of points) {
    write_counts.forEach((count, index) => {
      while (counts.length <= first + index) counts.push(0);
      counts[first + index] = (counts[first + index] ?? 0) + count;
    });
  }
  const mean = (rate: (point: Point) => number) => points.reduce((sum, point) => sum + rate(point), 0) / points.length;
  return {
    from,
    reads: mean((point) => point.reads_per_s),
    writes: mean((point) => point.writes_per_s),
    failed: Math.max(...points.map((point) => point.failed_per_s)),
    counts,
    p50: quantile(counts, 0.5),
    p99: quantile(counts, 0.99),
    unreported: [...new Set(points.flatMap((point) => point.unreported))],
  };
}
