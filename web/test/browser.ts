// Chromium as the tests use it: from MAREEDB_CHROMIUM or PATH.
import { accessSync, constants } from "node:fs";
import { createRequire } from "node:module";
import { delimiter, join } from "node:path";
import type axe from "axe-core";
import { type Browser, chromium, type Page } from "playwright-core";

const require = createRequire(import.meta.url);

function executable(): string {
  const named = process.env.MAREEDB_CHROMIUM;
  const places = (process.env.PATH ?? "")
    .split(delimiter)
    .flatMap((folder) => ["chromium", "chromium-browser", "google-chrome"].map((name) => join(folder, name)));
  const found = [named, ...places].find((path) => {
    try {
      accessSync(path ?? "", constants.X_OK);
      return true;
    } catch {
      return false;
    }
  });
  if (!found) throw new Error("there is no chromium: install it, or name one in MAREEDB_CHROMIUM");
  return found;
}

/** `home` has the authorities that it trusts. */
export const launch = (home?: string): Promise<Browser> =>
  chromium.launch({
    ...(home && { env: { HOME: home } }),
    executablePath: executable(),
    args: [
      "--disable-gpu",
      "--disable-quic",
      "--no-first-run",
      "--disable-background-networking",
      "--disable-component-update",
      "--disable-sync",
    ],
  });

/** Everything that the browser's console calls an error, and what the page throws. */
export function errorsOf(page: Page): string[] {
  const errors: string[] = [];
  page.on("console", (message) => ["error", "warning"].includes(message.type()) && errors.push(message.text()));
  page.on("pageerror", (error) => errors.push(String(error)));
  return errors;
}

export async function withAxe(page: Page): Promise<void> {
  await page.addInitScript({ path: require.resolve("axe-core") });
}

/** What axe finds wrong, a line each. Only contrast depends on the colours. */
export async function findings(page: Page, only?: string[]): Promise<string[]> {
  const options: axe.RunOptions = { resultTypes: ["violations"], ...(only && { runOnly: { type: "rule", values: only } }) };
  const results = await page.evaluate((options) => (window as unknown as { axe: typeof axe }).axe.run(document, options), options);
  return results.violations.flatMap(({ id, nodes }) => nodes.map((node) => `${id}: ${node.target.join(" ")}: ${node.failureSummary}`));
}
