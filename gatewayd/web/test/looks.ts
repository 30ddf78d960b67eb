// Renders every fixture at desktop and phone width, in light and dark mode, and checks for errors and accessibility.
import assert from "node:assert/strict";
import { after, before, describe, test } from "node:test";
import type { Browser, Page } from "playwright-core";
import { axeViolations, errorsOf, launch, withAxe } from "./browser.ts";
import { type FakeNode, serve } from "./fake-node.ts";
import { type Name, STATES } from "./fixtures/states.ts";

const SYMBOLS: Record<string, string> = { ok: "✓", warn: "▲", bad: "✕", unknown: "?" };

async function checkState(page: Page, node: FakeNode, name: Name): Promise<void> {
  const { overview } = STATES[name];
  node.publish(STATES[name]);
  await page.getByRole("heading", { name: overview.headline, exact: true }).waitFor();
  assert.equal(await page.title(), `${SYMBOLS[overview.level]} payments-prod – ${overview.headline}`);
  for (const finding of overview.findings) await page.getByRole("heading", { name: finding.headline, exact: true }).waitFor();
  for (const step of overview.findings.flatMap((finding) => finding.steps))
    await page
      .getByText(step.command || step.link, { exact: true })
      .first()
      .waitFor();
  assert.equal(await page.getByRole("heading", { name: "Nodes", exact: true }).count(), overview.has_details ? 1 : 0);
  assert.equal(await page.evaluate("document.documentElement.scrollWidth - innerWidth"), 0, "the page must not scroll horizontally");
}

describe("rendering", { concurrency: 2 }, () => {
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
      // One page goes through all states, as it would on a changing cluster.
      for (const name of Object.keys(STATES) as Name[])
        await t.test(name, async () => {
          await page.emulateMedia({ colorScheme: "light" });
          await checkState(page, node, name);
          assert.deepEqual(await axeViolations(page), []);
          await page.emulateMedia({ colorScheme: "dark" });
          assert.deepEqual(await axeViolations(page, ["color-contrast"]), []);
          assert.deepEqual(errors, []);
        });
      await page.close();
    });
});
