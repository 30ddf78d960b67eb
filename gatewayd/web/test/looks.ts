// Each state is shown as it should be: wide and on a phone, light and dark, without an error, and with nothing that axe finds.
import assert from "node:assert/strict";
import { after, before, describe, test } from "node:test";
import type { Browser, Page } from "playwright-core";
import { errorsOf, findings, launch, withAxe } from "./browser";
import { type FakeNode, serve } from "./fake-node";
import { type Name, STATES } from "./fixtures/states";

const SIGNS: Record<string, string> = { ok: "✓", warn: "▲", bad: "✕", unknown: "?" };

async function look(page: Page, node: FakeNode, name: Name): Promise<void> {
  const { overview } = STATES[name];
  node.tell(STATES[name]);
  await page.getByRole("heading", { name: overview.headline, exact: true }).waitFor();
  assert.equal(await page.title(), `${SIGNS[overview.level]} payments-prod – ${overview.headline}`);
  for (const finding of overview.findings) await page.getByRole("heading", { name: finding.headline }).waitFor();
  for (const step of overview.findings.flatMap((finding) => finding.steps))
    await page
      .getByText(step.command || step.link, { exact: true })
      .first()
      .waitFor();
  assert.equal(await page.getByRole("heading", { name: "Nodes", exact: true }).count(), overview.has_details ? 1 : 0);
  assert.equal(await page.evaluate("document.documentElement.scrollWidth - innerWidth"), 0, "nothing lies beside the page");
}

describe("what is shown", { concurrency: 2 }, () => {
  let browser: Browser;
  before(async () => {
    browser = await launch();
  });
  after(() => browser.close());

  for (const [size, viewport] of Object.entries({ wide: { width: 1440, height: 900 }, phone: { width: 390, height: 844 } }))
    test(`all states, ${size}`, async (t) => {
      const node = await serve(STATES.healthy);
      t.after(() => node.close());
      const page = await browser.newPage({ viewport });
      const errors = errorsOf(page);
      await withAxe(page);
      await page.goto(node.url);
      // One page goes through all of them, as it does when a cluster changes.
      for (const name of Object.keys(STATES) as Name[])
        await t.test(name, async () => {
          await page.emulateMedia({ colorScheme: "light" });
          await look(page, node, name);
          assert.deepEqual(await findings(page), []);
          await page.emulateMedia({ colorScheme: "dark" });
          assert.deepEqual(await findings(page, ["color-contrast"]), []);
          assert.deepEqual(errors, []);
        });
      await page.close();
    });
});
