// Formats numbers and times. Times are in UTC, as in the logs and the CLI.

const SECOND = 1000;
const MINUTE = 60 * SECOND;
const HOUR = 60 * MINUTE;
const DAY = 24 * HOUR;
const MONTHS = ["Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec"];

/** Formats a count, such as 4,347 or 12.7k. */
export function count(value: number): string {
  if (value >= 999_500) return `${+(value / 1e6).toFixed(value < 1e7 ? 1 : 0)}M`;
  if (value >= 99_950) return `${Math.round(value / 1000)}k`;
  if (value >= 10_000) return `${+(value / 1000).toFixed(1)}k`;
  if (value > 0 && value < 9.95) return String(+value.toFixed(1));
  return Math.round(value).toLocaleString("en");
}

/** Formats a latency, such as 0.3 ms, 71 ms, 1.2 s or 27 min. */
export function formatLatency(us: number): string {
  const ms = us / 1000;
  if (us > 0 && ms < 0.095) return `${Math.round(us)} µs`;
  if (ms < 9.95) return `${+ms.toFixed(1)} ms`;
  if (ms < 999.5) return `${Math.round(ms)} ms`;
  if (ms < 2 * MINUTE) return `${+(ms / SECOND).toFixed(ms < 10 * SECOND ? 1 : 0)} s`;
  return formatDuration(ms);
}

/** Formats a latency in milliseconds without a unit, for tables that have the unit in the header. */
export const formatMs = (us: number): string => String(+(us / 1000).toFixed(us < 99_500 ? 1 : 0));

/** Formats a duration, such as 40 s, 5 min, 3 h or 4 d. */
export function formatDuration(ms: number): string {
  if (ms < 2 * MINUTE) return `${Math.max(0, Math.floor(ms / SECOND))} s`;
  if (ms < 2 * HOUR) return `${Math.floor(ms / MINUTE)} min`;
  if (ms < 2 * DAY) return `${Math.floor(ms / HOUR)} h`;
  return `${Math.floor(ms / DAY)} d`;
}

/** Formats a size by the rules of api/src/size.rs. */
export function bytes(value: number): string {
  const units = ["B", "kB", "MB", "GB", "TB", "PB", "EB"];
  let index = 0;
  let rest = value;
  while (rest >= 999.5 && index < units.length - 1) {
    rest /= 1000;
    index++;
  }
  return `${rest < 99.95 && index > 0 ? +rest.toFixed(1) : Math.round(rest)} ${units[index]}`;
}

export const percent = (share: number): string => `${Math.round(share * 100)} %`;

/** Formats a time as 03:14:22. */
export const clock = (unixMs: number): string => new Date(unixMs).toISOString().slice(11, 19);

/** Formats a time as 03:14. */
export const minute = (unixMs: number): string => clock(unixMs).slice(0, 5);

/** Formats a date as 14 Dec, with a non-breaking space. */
export function day(unixMs: number): string {
  const date = new Date(unixMs);
  return `${date.getUTCDate()}\u00a0${MONTHS[date.getUTCMonth()]}`;
}

const isSameDay = (one: number, other: number): boolean => Math.floor(one / DAY) === Math.floor(other / DAY);

/** Formats a time as 03:14:22 if it is today, and otherwise as 14 Dec 03:14. */
export const formatTimestamp = (unixMs: number, now: number): string =>
  isSameDay(unixMs, now) ? clock(unixMs) : `${day(unixMs)} ${minute(unixMs)}`;
