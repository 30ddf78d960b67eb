// Regenerates the screenshots in docs/console: node test/docs-screenshots.ts
// Compress them afterwards: pngquant --ext .png --force 128 ../../docs/console/*.png
import { launch } from "./browser.ts";
import { serve } from "./fake-node.ts";
import { type Name, STATES } from "./fixtures/states.ts";

const SCREENSHOTS: [name: Name, width: number, height: number, colorScheme: "light" | "dark"][] = [
  ["healthy", 1440, 915, "light"],
  ["node-down", 1440, 1225, "light"],
  ["no-quorum", 390, 844, "dark"],
];

const browser = await launch();
for (const [name, width, height, colorScheme] of SCREENSHOTS) {
  const node = await serve(STATES[name]);
  const page = await browser.newPage({ viewport: { width, height }, colorScheme });
  await page.goto(node.url);
  await page.locator(".chart svg").waitFor();
  await page.screenshot({ path: `${import.meta.dirname}/../../../docs/console/${name}.png`, caret: "initial" });
  await node.close();
}
await browser.close();
