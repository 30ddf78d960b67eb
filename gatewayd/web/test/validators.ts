// Tests the console on seven real validators.
import assert from "node:assert/strict";
import { test } from "node:test";
import { screenshot } from "./browser.ts";
import { eventually, scenario, shownEvent } from "./scenario.ts";

test("each validator has a vote count", async (t) => {
  const cluster = await scenario(t, { size: 7, settings: ["bft_mode = true"] });
  cluster.write(cluster.node(1), 5);
  const page = await cluster.open(cluster.node(1));
  const counts = async () => (await page.locator("#votes .votes").allInnerTexts()).map((text) => text.split(" of ").map(Number));
  await eventually(async () => assert.equal((await counts()).filter(([votes = 0]) => votes >= 10).length, 7));
  await cluster.node(7).kill();
  await eventually(async () => {
    const [[most = 0] = [], , , , , , [votes = 0, blocks = 0] = []] = await counts();
    assert.ok(votes <= blocks - 10 && votes < most, `${votes} of ${blocks}`);
  });
  assert.match(
    await page.locator("#votes").innerText(),
    /Since consensusd on node1 started: \d+ blocks, (1 failed round|(0|[2-9]|\d\d+) failed rounds)\./,
  );
  await shownEvent(page, /^node7 went down\.$/);
  await screenshot(page, "real-bft");
  await page.setViewportSize({ width: 390, height: 844 });
  await screenshot(page, "real-bft-phone");
});
