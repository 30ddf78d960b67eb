// Durations are counted in buckets, four at each doubling. Counts can be added; percentiles are read off the sums, never averaged.

const FIRST_US = 50;
const PER_DOUBLING = 4;

/** Number of the bucket in which this duration lies, with its place in it as fraction: 3.5 is the middle of bucket 4. */
export const place = (us: number): number => Math.log2(us / FIRST_US) * PER_DOUBLING;

/** The duration at such a place. */
export const duration = (place: number): number => FIRST_US * 2 ** (place / PER_DOUBLING);

/** The place that this share of the counts does not exceed; null when nothing was counted. */
export function quantile(counts: ArrayLike<number>, share: number): number | null {
  let all = 0;
  for (let n = 0; n < counts.length; n++) all += counts[n] ?? 0;
  if (all === 0) return null;
  const wanted = share * all;
  let before = 0;
  for (let n = 0; n < counts.length; n++) {
    const here = counts[n] ?? 0;
    if (here > 0 && before + here >= wanted) return n - 1 + (wanted - before) / here;
    before += here;
  }
  return counts.length - 1;
}
