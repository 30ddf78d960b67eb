// Where a time lies on the axis that all charts of the hour share.
import type { History } from "../api";
import { day, minute } from "../format";

export interface Scale {
  width: number;
  /** Whether there is room beside the charts for their labels. */
  isWide: boolean;
  left: number;
  right: number;
  from: number;
  until: number;
  x(unixMs: number): number;
}

export function scale({ from_unix_ms: from, until_unix_ms: until }: History, width: number, names: number): Scale {
  const isWide = width > 620;
  const left = isWide ? Math.max(52, names) : 0;
  const right = width - (isWide ? 100 : 0);
  const x = (unixMs: number) => left + ((Math.min(until, Math.max(from, unixMs)) - from) / (until - from)) * (right - left);
  return { width, isWide, left, right, from, until, x };
}

const MINUTE = 60_000;
const EACH = [1, 2, 5, 10, 20, 30, 60, 120, 360, 720, 1440, 2880].map((minutes) => minutes * MINUTE);

/** Round times that have room for their text. */
export function ticks({ isWide, from, until, left, right, x }: Scale): [number, string][] {
  const room = ((until - from) / (right - left)) * (isWide ? 90 : 64);
  const each = EACH.find((each) => each >= room) ?? 2880 * MINUTE;
  const found: [number, string][] = [];
  for (let at = Math.ceil(from / each) * each; at <= until; at += each)
    if (x(at) > left + 12 && x(at) < right - 8) found.push([at, each >= 720 * MINUTE ? day(at) : minute(at)]);
  return found;
}
