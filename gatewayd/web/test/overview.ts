// Makes up parts of an overview.
import type { Copy, DaemonOverview, Hearing, NodeOverview, NodeSteps, Partition, Reason, WriteStep } from "../src/api";
import { at, NOW } from "./time";

const DAY = 86_400_000;

export const nameOf = (n: number): string => `node${n}`;
export const addressOf = (n: number): string => `192.168.1.${9 + n}`;

export const daemon = (name: string, uptime_ms = 4 * DAY, more: Partial<DaemonOverview> = {}): DaemonOverview => ({
  name,
  state: "running",
  uptime_ms,
  restarts: 0,
  last_exit: "",
  last_exit_unix_ms: 0,
  rss_bytes: 400e6,
  ...more,
});

export const node = (n: number, more: Partial<NodeOverview> = {}): NodeOverview => ({
  name: nameOf(n),
  addr: `${addressOf(n)}:7001`,
  rest_addr: `${addressOf(n)}:8080`,
  version: "1.0.0",
  leads: n === 1,
  state: "ok",
  state_text: n === 1 ? "ok, leads" : "ok",
  lag_ms: n === 1 ? null : n - 1,
  requests_per_s: 5300 + 37 * ((n * 5) % 7),
  writes_per_s: 1400 + 11 * ((n * 5) % 7),
  write_us: 6900 + (n % 3) * 300,
  disk_us: 1100 + (n % 2) * 200,
  free_bytes: (430 - 21 * (n % 20)) * 1e9,
  data_bytes: 12.4e9,
  told_unix_ms: NOW,
  daemons: [daemon("gatewayd"), daemon("consensusd"), daemon("storaged")],
  ring_share: 0.01 + (n % 2) / 100,
  stands_out: [],
  ...more,
});

/** A node that tells nothing any more. */
export const gone = (n: number, state: string, state_text: string, since: string): NodeOverview =>
  node(n, {
    state,
    state_text,
    leads: false,
    lag_ms: null,
    requests_per_s: null,
    write_us: null,
    disk_us: null,
    ring_share: null,
    told_unix_ms: at(since),
  });

export const STEPS: WriteStep[] = [
  { name: "admit", title: "Taken in", place: "gatewayd" },
  { name: "forward", title: "Way to the leader", place: "network, both ways" },
  { name: "order", title: "Put in order", place: "consensusd" },
  { name: "disk", title: "Written to disk", place: "storaged" },
  { name: "apply", title: "Applied", place: "storaged" },
];

/** A time in milliseconds; null where nothing took the step; a pair where it stands out beside the usual one. */
type Time = number | null | [number | null, number];

/** The steps by node: a row for each step, as on the page. */
export function nodeSteps(names: string[], rows: Time[][], writes: (number | null)[], reads: (number | null)[]): NodeSteps[] {
  const us = (ms: number | null | undefined) => (ms === null || ms === undefined ? null : Math.round(ms * 1000));
  return names.map((node, k) => ({
    node,
    steps: rows.map((row) => {
      const time = row[k] ?? null;
      return Array.isArray(time)
        ? { us: us(time[0]), usual_us: us(time[1]), stands_out: true }
        : { us: us(time), usual_us: us(time), stands_out: false };
    }),
    write_us: us(writes[k]),
    read_us: us(reads[k]),
  }));
}

/** Links between nodes that hear each other, but for those that a function calls otherwise. */
export function links(names: string[], state: (from: string, to: string) => string = () => "ok"): Hearing[] {
  return names.flatMap((from, a) =>
    names.flatMap((to, b) => {
      const is = state(from, to);
      return from === to ? [] : [{ from, to, state: is, round_trip_us: is === "ok" ? 300 + ((a + b) % 3) * 100 : null }];
    }),
  );
}

export const copy = (node: string, state: string, text: string): Copy => ({ node, state, text });

export const partition = (copies: Copy[], more: Partial<Partition> = {}): Partition => ({
  id: 1,
  start: "",
  end: "",
  leader: copies.find((copy) => copy.state === "leads")?.node ?? null,
  bytes: 12.4e9,
  writes_per_s: 4210,
  copies,
  ...more,
});

/** A finding with its commands as pairs: what for, and the command or the link. */
export const reason = (code: string, headline: string, means: string, todo: [string, string][], more: Partial<Reason> = {}): Reason => ({
  code,
  message: `${headline}. ${means}`,
  level: "warn",
  node: null,
  since_unix_ms: null,
  headline,
  means,
  steps: todo.map(([text, what]) => (what.startsWith("http") ? { text, command: "", link: what } : { text, command: what, link: "" })),
  runbook: "",
  ...more,
});
