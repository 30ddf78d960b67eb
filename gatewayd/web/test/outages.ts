// Tests that long outages of real nodes neither redraw the console's history nor go missing from it.
import assert from "node:assert/strict";
import { test } from "node:test";
import { setTimeout as wait } from "node:timers/promises";
import type { History } from "../src/api.ts";
import { screenshot } from "./browser.ts";
import type { RealNode } from "./cluster.ts";
import { assertNear, eventually, history, isRecording, scenario, shownEvent } from "./scenario.ts";

// The spacing of the points in the 10-minute window.
const STEP_MS = 4000;

/** Keeps nodes stopped for a time, and returns when they were killed. */
async function outage(nodes: RealNode[], ms: number): Promise<number> {
  const killed = Date.now();
  await Promise.all(nodes.map((node) => node.kill()));
  await wait(ms);
  for (const node of nodes) node.start();
  return killed;
}

test("earlier throughput stays when a node dies, when gatewayd restarts and when the node returns", async (t) => {
  const cluster = await scenario(t);
  const [first, third] = [cluster.node(1), cluster.node(3)];
  for (const number of [1, 2, 3]) cluster.write(cluster.node(number), number * 10);
  const started = Date.now();
  // No console is open, so the nodes poll each other only every ten seconds.
  await wait(45_000);
  const killed = Date.now();
  await third.kill();
  await wait(16_000);
  const points = async (node: RealNode, from: number, until: number) =>
    (await history(node)).points.filter((point) => point.at_unix_ms >= from && point.at_unix_ms < until);
  const earlier = (node: RealNode) => points(node, started + STEP_MS, killed - 16_000);
  const assertTrue = (all: History["points"]) => {
    const from = all[0]?.at_unix_ms ?? assert.fail("there are no points");
    const expected = cluster.acknowledged.filter((at) => at >= from && at < from + all.length * STEP_MS).length;
    assertNear(
      all.reduce((sum, point) => sum + (point.writes_per_s * STEP_MS) / 1000, 0),
      expected,
      expected / 5,
    );
  };
  const before = await earlier(first);
  assertTrue(before);
  assertTrue(await points(first, killed, killed + 12_000));

  const page = await cluster.open(first);
  await shownEvent(page, /^node3 went down\.$/);
  const chart = page.getByRole("slider", { name: "Timeline" });
  await chart.press("Home");
  const readouts = [];
  for (let left = Number(await chart.getAttribute("aria-valuemax")); left > 0; left--) {
    await chart.press("ArrowRight");
    readouts.push(await chart.getAttribute("aria-valuetext"));
  }
  assert.match(readouts.join("\n"), /, [56]\d writes.*, [23]\d writes[^\n]*incomplete for node3/s);
  assert.doesNotMatch(await page.locator("main").innerText(), /No requests failed/);
  await screenshot(page, "real-drop");

  first.signal("SIGKILL", "gatewayd");
  await shownEvent(page, /^gatewayd on node1 restarted\.$/);
  assert.deepEqual(await earlier(first), before);
  third.start();
  for (const node of cluster.nodes) await eventually(async () => assert.deepEqual(await earlier(node), before));
  assertNear((await shownEvent(page, /^node3 was down for/)).at, killed, 1000);
});

test("outages keep their times when the leader is suspended", async (t) => {
  const cluster = await scenario(t);
  const [leader, observer, victim] = await cluster.byRole();
  cluster.write(observer, 10);
  await isRecording(observer);
  const page = await cluster.open(observer);
  await outage([victim], 15_000);
  assertNear((await shownEvent(page, new RegExp(`^${victim.name} was down for (1\\d) s`))).number, 15, 3);
  await cluster.waitUntilHealthy();
  // Outages that are less than a second apart are recorded as one.
  await wait(3000);
  await outage([victim], 50_000);
  assertNear((await shownEvent(page, new RegExp(`^${victim.name} was down for ([45]\\d) s`))).number, 50, 3);
  await cluster.waitUntilHealthy();
  await wait(10_000);

  const suspended = Date.now();
  const past = async (node: RealNode) => {
    const { marks, leaders } = await history(node, "1h");
    const isPast = (it: { from_unix_ms: number }) => it.from_unix_ms < suspended - 5000;
    return { marks: marks.filter(isPast), leaders: leaders.filter(isPast).map((it) => [it.node, it.from_unix_ms]) };
  };
  const before = await Promise.all([leader, observer].map(past));
  leader.signal("SIGSTOP");
  await wait(35_000);
  leader.signal("SIGCONT");
  for (const node of cluster.nodes) {
    const page = await cluster.open(node);
    const text = new RegExp(`^${leader.name} was unreachable from \\w+ for (3[4-8]) s`);
    assertNear((await shownEvent(page, text)).at, suspended, 1500);
    const down = (await history(node, "1h")).marks.filter((mark) => mark.kind === "down");
    assert.deepEqual(
      down.map((mark) => mark.node),
      [victim.name, victim.name, leader.name],
    );
    await screenshot(page, `real-suspended-${node === leader ? "leader" : "follower"}`);
    await page.close();
  }
  assert.deepEqual(await Promise.all([leader, observer].map(past)), before);
});

test("a lost quorum is shown with its length and the election that ended it", async (t) => {
  const cluster = await scenario(t);
  const [leader, survivor, follower] = await cluster.byRole();
  cluster.write(survivor, 10);
  await isRecording(survivor);
  const killed = await outage([leader, follower], 50_000);
  for (const node of [survivor, leader]) {
    const page = await cluster.open(node);
    assertNear((await shownEvent(page, /^No leader for 5\d s: reads and writes were blocked/)).at, killed, 1000);
    assert.ok((await shownEvent(page, /became leader.*; writes paused for 5\d s/)).at > killed + 50_000);
    await page
      .locator("#leaders")
      .getByRole("cell", { name: /^5\d s$/ })
      .waitFor();
    assert.ok((await shownEvent(page, /requests failed within/)).at > killed);
    await screenshot(page, "real-quorum");
  }
});
