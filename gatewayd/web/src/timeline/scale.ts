// The time axis that all timeline charts share.
import type { History } from "../api.ts";
import { clock, day, minute } from "../format.ts";

export interface Scale {
  width: number;
  /** Whether there is space for labels beside the charts. */
  isWide: boolean;
  left: number;
  right: number;
  from: number;
  until: number;
  x(unixMs: number): number;
}

export function scale({ from_unix_ms: from, until_unix_ms: until }: History, width: number, labelWidth: number): Scale {
  const isWide = width > 620;
  const left = isWide ? Math.max(52, labelWidth) : 0;
  const right = width - (isWide ? 100 : 0);
  const x = (unixMs: number) => left + ((Math.min(until, Math.max(from, unixMs)) - from) / (until - from)) * (right - left);
  return { width, isWide, left, right, from, until, x };
}

const MINUTE = 60_000;
const TICK_INTERVALS = [5000, 10_000, 30_000, ...[1, 2, 5, 10, 20, 30, 60, 120, 360, 720, 1440, 2880].map((minutes) => minutes * MINUTE)];

/** Returns ticks at round times, far enough apart for their labels. */
export function ticks({ isWide, from, until, left, right, x }: Scale): [number, string][] {
  const minInterval = ((until - from) / (right - left)) * (isWide ? 90 : 64);
  const interval = TICK_INTERVALS.find((interval) => interval >= minInterval) ?? 2880 * MINUTE;
  const found: [number, string][] = [];
  for (let at = Math.ceil(from / interval) * interval; at <= until; at += interval)
    if (x(at) > left + 12 && x(at) < right - 8)
      found.push([at, interval >= 720 * MINUTE ? day(at) : interval >= MINUTE ? minute(at) : clock(at)]);
  return found;
}
