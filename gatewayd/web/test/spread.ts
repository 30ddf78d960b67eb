// Tests the console on five real nodes, of which three hold each partition.
import assert from "node:assert/strict";
import { test } from "node:test";
import { setTimeout as wait } from "node:timers/promises";
import { screenshot } from "./browser.ts";
import { assertNear, eventually, scenario, shownEvent } from "./scenario.ts";

test("with spread placement, events stay apart and the advice restores all keys", async (t) => {
  const cluster = await scenario(t, { size: 5, settings: ['placement = "spread"'] });
  const [first, second] = [cluster.node(1), cluster.node(2)];
  await first.cli("--timeout 60s partition split c f i l o r u");
  const layout = async () => {
    const response = await fetch(`${first.rest}/v1/cluster`);
    const { groups }: { groups: { id: number; replicas: { node: string }[] }[] } = await response.json();
    return groups.filter(({ id }) => id > 0).map(({ id, replicas }) => ({ id, nodes: replicas.map((replica) => replica.node) }));
  };
  await eventually(async () => {
    assert.deepEqual(
      (await layout()).map(({ nodes }) => nodes.length),
      Array(8).fill(3),
    );
    assert.doesNotMatch(await first.cli("partition list"), /[+-]node|sweeping/);
  });
  const page = await cluster.open(first);

  await t.test("a move is not reported as the result of a later crash", async () => {
    const partition = (await layout()).find(({ nodes }) => nodes.includes("node2"));
    const target = cluster.nodes.find(({ name }) => !partition?.nodes.includes(name));
    assert.ok(partition && target);
    await first.cli(`partition move ${partition.id} --leader node2`);
    const moved = Date.now();
    await first.cli(`partition move ${partition.id} --from node2 --to ${target.name}`);
    const arrived = Date.now();
    await wait(21_000);
    const killed = Date.now();
    await second.kill();
    assertNear((await shownEvent(page, /^node2 went down\.$/)).at, killed, 1000);
    for (const text of [
      `^Partition ${partition.id} started to move from node2`,
      `leader of partition ${partition.id}: node2 handed over`,
    ]) {
      const { at } = await shownEvent(page, new RegExp(text));
      assert.ok(at >= moved && at <= arrived, `${text}: ${at} is not between ${moved} and ${arrived}`);
    }
    second.start();
    await cluster.waitUntilHealthy();
  });

  await t.test("starting the nodes that the page names restores all keys", async () => {
    // Without these nodes, one partition has no replica at all.
    const dead = (await layout()).find(({ nodes }) => !nodes.includes("node1"))?.nodes ?? [];
    await Promise.all(cluster.nodes.filter(({ name }) => dead.includes(name)).map((node) => node.kill()));
    await page.getByRole("heading", { name: "No quorum: 3 of 5 nodes are down" }).waitFor();
    const advice = await page.locator(".verdict").innerText();
    const [, names = ""] = advice.match(/Start (.*) to restore all keys\. .* the keys (before|from) \w/) ?? assert.fail(advice);
    await screenshot(page, "real-spread");
    const [one, ...others] = cluster.nodes.filter(({ name }) => names.includes(name));
    one?.start();
    await page.getByRole("heading", { level: 1, name: /^Reads and writes are blocked for the keys (before|from) \w/ }).waitFor();
    await screenshot(page, "real-spread-partial");
    for (const node of others) node.start();
    for (const key of "acfiloru") await eventually(() => first.cli(`put ${key} restored`));
  });
});
