// The console of three real nodes, of which one is killed. MAREEDB_BIN: the folder of maree-db-server; MAREEDB_SHOTS: where pictures go, if anywhere.
import assert from "node:assert/strict";
import { join } from "node:path";
import { test } from "node:test";
import type { Page } from "playwright-core";
import { errorsOf, findings, launch, withAxe } from "./browser";
import { start } from "./cluster";

// From the signal to the words on the page.
const SEEN_MS = 2000;
const WRITES = 300;

// On a busy machine a disk may well be called slow: that is no failure of the page.
const showsAll = (page: Page) =>
  page.waitForFunction(() => /^[✓▲]/.test(document.title) && document.querySelectorAll("#nodes tbody tr:not(.gone)").length === 3);

const shoot = async (page: Page, name: string) => {
  const folder = process.env.MAREEDB_SHOTS;
  if (folder) await page.screenshot({ path: join(folder, `${name}.png`), fullPage: true, caret: "initial" });
};

test("a node that is killed is seen on the page of another one", async (t) => {
  const cluster = await start(join(process.env.MAREEDB_BIN ?? "", "maree-db-server"));
  t.after(() => cluster.close());
  await cluster.isWell();
  const [first, , third] = cluster.nodes;
  assert.ok(first && third);
  const { status } = await fetch(`${first.rest}/v1/cluster/overview`);
  assert.equal(status, 200, "this maree-db-server has no endpoints of the console");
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
  await showsAll(page);
  await page.locator(".chart svg").waitFor();
  await page.locator("#trust").getByText("All 3 copies have the same history.").waitFor();
  assert.deepEqual(await findings(page), []);
  await shoot(page, "real-well");

  // The page of the node that dies says so, and leads to the others.
  const other = await browser.newPage();
  await other.goto(`${third.rest}/cluster`);
  await showsAll(other);

  const seen = page.waitForFunction(() => document.title.startsWith("▲") && document.querySelector("#nodes tr.gone"), null, {
    polling: 20,
  });
  const killed = performance.now();
  await third.kill();
  await seen;
  const took = performance.now() - killed;
  t.diagnostic(`seen after ${Math.round(took)} ms`);
  assert.ok(took < SEEN_MS, `seen after ${Math.round(took)} ms`);
  assert.match((await page.locator("#nodes tr.gone").textContent()) ?? "", new RegExp(`^${third.name}`));
  assert.deepEqual(await findings(page), []);
  await shoot(page, "real-down");

  await other.getByRole("heading", { name: `No word from ${third.name}` }).waitFor();
  assert.equal(await other.getByRole("link", { name: `${first.rest}/cluster` }).count(), 1);

  third.start();
  await showsAll(page);
  assert.deepEqual(errors, []);
});
