// Zooms in on a short history. On a one-hour axis, the first minute of a new cluster is only a few pixels wide.
import type { History } from "../api.ts";

const TEN_MINUTES_MS = 600_000;
// Keeps a single point from filling the whole chart.
const MIN_STEPS = 5;

// Returns the time from the oldest point or event to the end of the window.
function coveredMs({ points, events, until_unix_ms: until }: History): number {
  return until - Math.min(until, ...[...points, ...events].map((item) => item.at_unix_ms));
}

/** Selects the window to show, given the last hour. The 10-minute window has data within seconds of a node's start. */
export const defaultWindow = (hour: History): "10m" | "1h" => (coveredMs(hour) < TEN_MINUTES_MS ? "10m" : "1h");

/** Starts the time axis at the oldest data if more than half of the window would otherwise be empty. */
export function fitToData(history: History): History {
  const { from_unix_ms: from, until_unix_ms: until, step_ms: step } = history;
  const length = Math.max(MIN_STEPS, Math.ceil(coveredMs(history) / step)) * step;
  return length < (until - from) / 2 ? { ...history, from_unix_ms: until - length } : history;
}
