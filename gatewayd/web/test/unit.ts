// Unit tests of formatting and chart calculations. They need no browser.
import assert from "node:assert/strict";
import { test } from "node:test";
import type { History } from "../src/api.ts";
import { bytes, count, formatDuration, formatLatency, formatTimestamp } from "../src/format.ts";
import { bucketPosition, latencyAt, quantile } from "../src/latency.ts";
import { shortNames, tinyNames, truncate } from "../src/names.ts";
import { columns } from "../src/timeline/columns.ts";
import { defaultWindow, fitToData } from "../src/timeline/zoom.ts";
import { types } from "../tools/types.ts";
import { at, NOW } from "./fixtures/time.ts";

test("numbers are rounded and formatted with a unit", () => {
  assert.deepEqual([0, 0.4, 4347, 12_700, 99_999, 368_000, 2_300_000].map(count), ["0", "0.4", "4,347", "12.7k", "100k", "368k", "2.3M"]);
  assert.deepEqual([50, 300, 71_000, 999_700, 2_140_000, 1_624_000_000].map(formatLatency), [
    "50 µs",
    "0.3 ms",
    "71 ms",
    "1 s",
    "2.1 s",
    "27 min",
  ]);
  assert.deepEqual([999, 1500, 12.4e9, 367e9, 999.7e9].map(bytes), ["999 B", "1.5 kB", "12.4 GB", "367 GB", "1 TB"]);
  assert.deepEqual([-5, 40_000, 300_000, 4 * 86_400_000].map(formatDuration), ["0 s", "40 s", "5 min", "4 d"]);
});

test("a timestamp includes the date unless it is today", () => {
  assert.equal(formatTimestamp(at("03:09:12"), NOW), "03:09:12");
  assert.equal(formatTimestamp(at("03:09:12") - 86_400_000, NOW), "17\u00a0Dec 03:09");
});

test("percentiles are interpolated within their bucket", () => {
  // 100 writes in bucket 4, which begins at 84 us and ends at 100 us.
  const p50 = quantile([0, 0, 0, 0, 100], 0.5);
  assert.equal(p50, 3.5);
  assert.ok(latencyAt(p50 ?? 0) > 84 && latencyAt(p50 ?? 0) < 100);
  assert.equal(quantile([0, 0], 0.5), null);
  assert.equal(latencyAt(bucketPosition(1234)).toFixed(3), "1234.000");
});

const point = (at_unix_ms: number, failed_per_s: number, first_bucket: number, write_counts: number[]) => ({
  at_unix_ms,
  reads_per_s: 10,
  writes_per_s: failed_per_s * 2,
  failed_per_s,
  first_bucket,
  write_counts,
  unreported: failed_per_s > 0 ? ["node3"] : [],
});

test("columns sum counts, average rates, keep the peak failure rate and leave gaps without data", () => {
  const points = [point(0, 0, 2, [5]), point(10, 8, 1, [1, 1]), point(50, 0, 0, [])];
  const history = { from_unix_ms: 0, until_unix_ms: 60, step_ms: 10, points } as unknown as History;
  const [first, gap, last, ...overrides] = columns(history, 3);
  assert.deepEqual(first?.counts, [0, 1, 6]);
  assert.deepEqual([first?.failed, first?.writes, first?.unreported], [8, 8, ["node3"]]);
  assert.equal(gap, null);
  assert.equal(last?.p99, null);
  assert.equal(overrides.length, 0);
});

test("a short history selects the 10-minute window and shortens the time axis", () => {
  const hour = (times: number[], events: number[] = []) =>
    ({
      from_unix_ms: 0,
      until_unix_ms: 3_600_000,
      step_ms: 20_000,
      points: times.map((time) => point(time, 0, 0, [])),
      events: events.map((at_unix_ms) => ({ at_unix_ms })),
    }) as unknown as History;
  const histories = [hour([]), hour([3_580_000]), hour([3_200_000]), hour([3_580_000], [2_010_000]), hour([100_000])];
  assert.deepEqual(histories.map(defaultWindow), ["10m", "10m", "10m", "1h", "1h"]);
  assert.deepEqual(
    histories.map((history) => fitToData(history).from_unix_ms),
    [3_500_000, 3_500_000, 3_200_000, 2_000_000, 0],
  );
});

test("names lose their shared domain and are truncated in the middle", () => {
  assert.deepEqual([...shortNames(["a1.db.example", "a2.db.example"], 9).values()], ["a1", "a2"]);
  assert.deepEqual([...shortNames(["127.0.0.1", "127.0.0.2"], 9).values()], ["127.0.0.1", "127.0.0.2"]);
  assert.equal(truncate("payments-frankfurt-1", 9), "paym…rt-1");
  assert.deepEqual([...tinyNames(["node1", "node12"], 9).values()], ["n1", "n12"]);
});

test("types are generated from a proto, and unsupported syntax is an error", () => {
  const proto = "message A {\n  // One.\n  optional uint64 b = 1;\n  repeated C c = 2;\n  C d = 3;\n  bool e = 4;\n}\nmessage F {}";
  assert.equal(
    types(proto),
    "export interface A {\n  /** One. */\n  b: number | null;\n  c: C[];\n  d: C | null;\n  e: boolean;\n}\nexport type F = Record<string, never>;",
  );
  assert.throws(() => types("message A {\n  map<string, string> b = 1;\n}"), /cannot parse this proto line: map/);
});
