// Tests the console on three real nodes. MAREEDB_BIN is the server's directory. Screenshots go to MAREEDB_SHOTS, if set.
import assert from "node:assert/strict";
import { test } from "node:test";
import type { Page } from "playwright-core";
import { axeViolations, errorsOf, launch, screenshot, withAxe } from "./browser.ts";
import { start } from "./cluster.ts";

// The time limit from killing a node until the page shows it as down.
const DETECTION_MS = 2000;
const WRITES = 300;

// Accept a warning too, because a busy host can cause a slow-disk finding.
const waitForAllNodes = (page: Page) =>
  page.waitForFunction(() => /^[✓▲]/.test(document.title) && document.querySelectorAll("#nodes tbody tr:not(.offline)").length === 3);

test("the console charts a new cluster's writes and reports a killed node", async (t) => {
  const cluster = await start();
  t.after(() => cluster.close());
  await cluster.waitUntilHealthy();
  const [first, , third] = cluster.nodes;
  assert.ok(first && third);
  const { status } = await fetch(`${first.rest}/v1/cluster/overview`);
  assert.equal(status, 200, "this maree-db-server does not serve the console API");
  for (let n = 0; n < WRITES; n++) {
    const { ok } = await fetch(`${cluster.nodes[n % 3]?.rest}/v1/kv/orders%2F${n}`, { method: "PUT", body: "paid" });
    assert.ok(ok);
  }
  const browser = await launch();
  t.after(() => browser.close());
  const page = await browser.newPage({ viewport: { width: 1440, height: 900 } });
  const errors = errorsOf(page);
  await withAxe(page);
  await page.goto(`${first.rest}/cluster`);
  await waitForAllNodes(page);
  await page.getByRole("heading", { name: "Last 10 minutes" }).waitFor();
  await page.waitForFunction(() => [...document.querySelectorAll(".heat")].some((path) => path.getBoundingClientRect().width > 20));
  assert.doesNotMatch(await page.locator("#partitions").innerText(), /\b0 B/);
  await page.locator("#integrity").getByText("All 3 replicas have the same history.").waitFor();
  assert.deepEqual(await axeViolations(page), []);
  await screenshot(page, "real-healthy");

  // The killed node's own page reports the outage and links to the other nodes.
  const other = await browser.newPage();
  await other.goto(`${third.rest}/cluster`);
  await waitForAllNodes(other);

  const detected = page.waitForFunction(() => document.title.startsWith("▲") && document.querySelector("#nodes tr.offline"), null, {
    polling: 20,
  });
  const killed = performance.now();
  await third.kill();
  await detected;
  const elapsed = performance.now() - killed;
  t.diagnostic(`detected after ${Math.round(elapsed)} ms`);
  assert.ok(elapsed < DETECTION_MS, `detected after ${Math.round(elapsed)} ms`);
  assert.match((await page.locator("#nodes tr.offline").textContent()) ?? "", new RegExp(`^${third.name}`));
  assert.deepEqual(await axeViolations(page), []);
  await screenshot(page, "real-down");

  await other.getByRole("heading", { name: `No response from ${third.name}` }).waitFor();
  assert.equal(await other.getByRole("link", { name: `${first.rest}/cluster` }).count(), 1);

  third.start();
  await waitForAllNodes(page);
  assert.deepEqual(errors, []);
});
