// Makes up what happened: rates and durations with a little noise, in the buckets of the API.
import type { Event, History, LeaderChange, Leadership, LoadCurve, Mark, Point, SlowRequest, SlowStep } from "../src/api";
import { at, chance, NOW } from "./time";

/** A share of the writes, the middle of their durations in milliseconds, and how far they spread. */
export type Part = [share: number, ms: number, spread: number];

export interface Story {
  reads(time: number): number;
  writes(time: number): number;
  failed(time: number): number;
  durations(time: number): Part[];
  /** Leaders with the times from which they led. */
  leaders: [string, string][];
  marks: Mark[];
  events: Event[];
  changes: LeaderChange[];
  failures: NonNullable<History["failures"]>;
  slow: NonNullable<History["slow"]>;
  /** Load now, and at its highest. */
  load: [number, number];
  /** Whether no node has told how it was. */
  isUnknown?: boolean;
}

const BUCKETS = 60;
const SPANS: Record<string, [length: number, step: number]> = {
  "10m": [600_000, 1000],
  "1h": [3_600_000, 20_000],
  "6h": [21_600_000, 60_000],
  "7d": [604_800_000, 3_600_000],
};

export function history(story: Story, window: string): History {
  const [length, step] = SPANS[window] ?? [3_600_000, 20_000];
  const from = NOW - length;
  const points = Array.from({ length: story.isUnknown ? 0 : length / step }, (_, n) => point(story, from + n * step, step));
  const leaders = story.leaders.map(([clock, node], n): Leadership => {
    const next = story.leaders[n + 1];
    return { from_unix_ms: n === 0 ? from : at(clock), until_unix_ms: next ? at(next[0]) : NOW, node };
  });
  const { marks, events, changes: leader_changes, failures, slow } = story;
  const times = { from_unix_ms: from, until_unix_ms: NOW, step_ms: step };
  return {
    window,
    ...times,
    points,
    leaders,
    marks,
    events,
    leader_changes,
    failures,
    slow,
    day: story.isUnknown ? { from_unix_ms: from, step_ms: 900_000, shares: Array(97).fill(-1) } : day(story.load),
  };
}

function point(story: Story, time: number, step: number): Point {
  const random = chance(time / 1000);
  const wave = 1 + 0.05 * Math.sin(time / 380_000) + 0.03 * Math.sin(time / 106_000) + 0.035 * (random() - 0.5);
  const writes = story.writes(time) * wave;
  const sway = 1 + 3 * (wave - 1) + 0.1 * (random() - 0.5);
  const counts = Array.from({ length: BUCKETS }, (_, n) => {
    const until = (bucket: number) =>
      story
        .durations(time)
        .reduce(
          (sum, [share, ms, spread]) => sum + share / (1 + Math.exp((-1.702 * Math.log((0.05 * 2 ** (bucket / 4)) / ms / sway)) / spread)),
          0,
        );
    return Math.round((until(n) - until(n - 1)) * writes * (step / 1000));
  });
  const first = Math.max(
    0,
    counts.findIndex((count) => count > 0),
  );
  return {
    at_unix_ms: time,
    reads_per_s: story.reads(time) * (2 - wave),
    writes_per_s: writes,
    failed_per_s: story.failed(time) * wave,
    first_bucket: first,
    write_counts: counts.slice(first, counts.findLastIndex((count) => count > 0) + 1),
  };
}

function day([now, high]: [number, number]): LoadCurve {
  const step_ms = 900_000;
  const from_unix_ms = NOW - 96 * step_ms;
  const shares = Array.from({ length: 97 }, (_, n) => {
    const hour = (n / 4 + 3.2) % 24;
    const busy = Math.exp(-(((hour - 14) / 5.2) ** 2)) + 0.45 * Math.exp(-(((hour - 20.5) / 1.8) ** 2));
    return Math.min(high, 0.36 + (high - 0.37) * Math.min(1, busy) + 0.008 * Math.sin(n * 1.7));
  });
  shares[96] = now;
  return { from_unix_ms, step_ms, shares };
}

export const event = (clock: string, text: string): Event => ({ at_unix_ms: at(clock), text });

/** Something that happened to a node; without an end it goes on. */
export const mark = (node: string, kind: string, from: string, until?: string): Mark => ({
  node,
  kind,
  from_unix_ms: at(from),
  until_unix_ms: until === undefined ? (kind === "restart" ? at(from) : null) : at(until),
});

export const change = (at_unix_ms: number, from: string, to: string, reason: string, pause_ms: number | null, group = 1): LeaderChange => ({
  at_unix_ms,
  group,
  from,
  to,
  reason,
  pause_ms,
});

type Step = [node: string, step: string, from: number, took: number, isCause?: boolean];

/** Steps of a request, in milliseconds. */
export const steps = (list: Step[], factor = 1): SlowStep[] =>
  list.map(([node, step, from, took, is_cause = false]) => ({
    node,
    step,
    from_us: Math.round(from * factor * 1000),
    took_us: Math.round(took * factor * 1000),
    is_cause,
  }));

type Slow = [clock: string, operation: string, key: string, node: string, ms: number, cause: string, share: number];

/** Slow requests that took their time in the same way as the first of them. */
export const slow = (text: string, about: string, list: Slow[], first: Step[]): NonNullable<History["slow"]> => ({
  text,
  items: list.map(
    ([clock, operation, key, node, ms, cause, cause_share], n): SlowRequest => ({
      at_unix_ms: at(clock),
      operation,
      key,
      group: 1,
      node,
      took_us: ms * 1000,
      cause,
      cause_share,
      text: n === 0 ? about : "",
      steps: steps(first, ms / (list[0]?.[4] ?? ms)),
    }),
  ),
});
