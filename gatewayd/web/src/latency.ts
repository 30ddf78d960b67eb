// Latency histograms have four buckets per doubling. Percentiles are computed from summed counts and never averaged.

const FIRST_US = 50;
const PER_DOUBLING = 4;

/** Returns the fractional bucket position of a latency. For example, 3.5 is the middle of bucket 4. */
export const bucketPosition = (us: number): number => Math.log2(us / FIRST_US) * PER_DOUBLING;

/** Returns the latency at a bucket position, in microseconds. */
export const latencyAt = (position: number): number => FIRST_US * 2 ** (position / PER_DOUBLING);

/** Returns the bucket position of a quantile, or null if the histogram is empty. */
export function quantile(counts: ArrayLike<number>, share: number): number | null {
  let total = 0;
  for (let n = 0; n < counts.length; n++) total += counts[n] ?? 0;
  if (total === 0) return null;
  const rank = share * total;
  let before = 0;
  for (let n = 0; n < counts.length; n++) {
    const count = counts[n] ?? 0;
    if (count > 0 && before + count >= rank) return n - 1 + (rank - before) / count;
    before += count;
  }
  return counts.length - 1;
}
