// Takes the pictures of docs/console.md anew: tools/run test/pictures.ts. After that, to make them small: pngquant --ext .png --force 128 ../../docs/console/*.png
import { launch } from "./browser";
import { serve } from "./fake-node";
import { type Name, STATES } from "./fixtures/states";

const PICTURES: [name: Name, width: number, height: number, colorScheme: "light" | "dark"][] = [
  ["node-down", 1440, 1225, "light"],
  ["no-quorum", 390, 844, "dark"],
];

const browser = await launch();
for (const [name, width, height, colorScheme] of PICTURES) {
  const node = await serve(STATES[name]);
  const page = await browser.newPage({ viewport: { width, height }, colorScheme });
  await page.goto(node.url);
  await page.locator(".chart svg").waitFor();
  await page.screenshot({ path: `../../docs/console/${name}.png`, caret: "initial" });
  await node.close();
}
await browser.close();
