// Takes screenshots of the fixtures for manual review: node test/screenshots.ts FOLDER [STATE ...]
import { mkdirSync } from "node:fs";
import { launch } from "./browser.ts";
import { serve } from "./fake-node.ts";
import { type Name, STATES } from "./fixtures/states.ts";

const SIZES = { wide: { width: 1440, height: 900 }, phone: { width: 390, height: 844 } };

const [folder = `${import.meta.dirname}/../built/shots`, ...names] = process.argv.slice(2);
mkdirSync(folder, { recursive: true });
const browser = await launch();
for (const name of (names.length > 0 ? names : Object.keys(STATES)) as Name[]) {
  const node = await serve(STATES[name]);
  for (const [size, viewport] of Object.entries(SIZES)) {
    const page = await browser.newPage({ viewport });
    await page.goto(node.url);
    await page.getByRole("heading", { name: STATES[name].overview.headline }).waitFor();
    if (STATES[name].overview.has_details) await page.locator(".chart svg").waitFor();
    if (name === "stale") {
      node.pause();
      await page.getByRole("heading", { name: "No response from" }).waitFor();
    }
    for (const colorScheme of ["light", "dark"] as const) {
      await page.emulateMedia({ colorScheme });
      await page.screenshot({ path: `${folder}/${name}-${size}-${colorScheme}.png`, fullPage: true, caret: "initial" });
    }
    node.resume();
    await page.close();
  }
  await node.close();
}
await browser.close();
