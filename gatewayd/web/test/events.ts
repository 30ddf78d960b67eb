// Tests that the console of real nodes shows brief faults at their times, and the figures that the guide lists.
import assert from "node:assert/strict";
import { test } from "node:test";
import { screenshot } from "./browser.ts";
import { assertNear, eventually, history, isRecording, scenario, shownEvent } from "./scenario.ts";

test("rates and lag are shown per node, and brief faults remain in the history", async (t) => {
  const cluster = await scenario(t);
  const [leader, observer, victim] = await cluster.byRole();
  for (const number of [1, 2, 3]) cluster.write(cluster.node(number), number * 10);
  const page = await cluster.open(observer, 390);

  await t.test("a phone shows the replication lag", async () => {
    const lag = page.locator("#nodes tr", { hasText: victim.name }).locator("[data-label='Replication lag']");
    await lag.filter({ hasText: /\d m?s/, visible: true }).waitFor();
  });

  await t.test("the page explains why its write rates differ from those of the monitor", async () => {
    await eventually(async () => {
      const cells = await page.locator("#nodes").getByText("writes received").allInnerTexts();
      for (const number of [1, 2, 3]) assertNear(Number.parseFloat(cells[number - 1] ?? ""), number * 10, 3);
    });
    await eventually(async () => {
      const table = await observer.cli("cluster monitor --count 1");
      assertNear(Number(table.match(/★ +│ leader +│ — +│ (\d+)/)?.[1]), 60, 15);
    });
    await page.getByText("cluster monitor counts a write at the leader that commits it").waitFor();
  });

  await t.test("the restart of a daemon names it", async () => {
    await isRecording(observer);
    const killed = Date.now();
    victim.signal("SIGKILL", "storaged");
    assertNear((await shownEvent(page, new RegExp(`^storaged on ${victim.name} restarted\\.$`))).at, killed, 1000);
  });

  await t.test("a dead node has no load, and its outage remains after its return", async () => {
    const killed = Date.now();
    await victim.kill();
    await page.locator("#nodes tr.offline").waitFor();
    assert.doesNotMatch(await page.locator(".load").innerText(), new RegExp(victim.name));
    assertNear((await shownEvent(page, new RegExp(`^${victim.name} went down\\.$`))).at, killed, 1000);
    assert.doesNotMatch(await page.locator("main").innerText(), /No requests failed/);
    await page.getByText(`Requests that did not reach ${victim.name} while it was down are unknown.`).waitFor();
    await screenshot(page, "real-down-phone");
    victim.start();
    await shownEvent(page, new RegExp(`^${victim.name} was down for`));
    await page.locator("#timeline .period.bad").waitFor();
    for (const node of [leader, victim])
      await eventually(async () => {
        const marks = (await history(node)).marks.filter((mark) => mark.kind === "down");
        assert.deepEqual(
          marks.map((mark) => [mark.node, mark.until_unix_ms !== null]),
          [[victim.name, true]],
        );
        assertNear(marks[0]?.from_unix_ms, killed, 1000);
      });
  });

  await t.test("without a quorum, the page says that reads and writes are blocked", async () => {
    await Promise.all([leader.kill(), victim.kill()]);
    await page.locator(".verdict").getByText("Reads and writes are blocked. Start").waitFor();
    await page.getByText("All keys are in one partition. It has no leader. 1 of its 3 replicas is online.").waitFor();
  });
});
