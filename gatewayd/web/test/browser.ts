// Chromium as the tests use it: from MAREEDB_CHROMIUM or PATH.
import { execFileSync } from "node:child_process";
import { accessSync, constants, mkdirSync } from "node:fs";
import { createRequire } from "node:module";
import { delimiter, join } from "node:path";
import type axe from "axe-core";
import { type Browser, chromium, type Page, type Response } from "playwright-core";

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

/** Makes the browser of `home` trust the authority in its ca.pem. */
export function trust(home: string): void {
  const store = join(home, ".pki/nssdb");
  mkdirSync(store, { recursive: true });
  execFileSync("certutil", ["-d", `sql:${store}`, "-A", "-t", "C,,", "-n", "mareedb", "-i", join(home, "ca.pem")]);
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

/** Chromium ends its requests when it takes new settings for the network or for TLS, as it may soon after its start. The page has no part in that. */
const SETTINGS_CHANGED = /net::ERR_(NETWORK|CERT_VERIFIER|CERT_DATABASE)_CHANGED/;

/** Goes to an address, and again if the browser itself has ended the request. */
export async function visit(page: Page, address: string, tries = 3): Promise<Response | null> {
  try {
    return await page.goto(address);
  } catch (error) {
    if (tries <= 1 || !SETTINGS_CHANGED.test(String(error))) throw error;
    return visit(page, address, tries - 1);
  }
}

/** Everything that the browser's console calls an error, and what the page throws. */
export function errorsOf(page: Page): string[] {
  const errors: string[] = [];
  page.on("console", (message) => {
    if (["error", "warning"].includes(message.type()) && !SETTINGS_CHANGED.test(message.text())) errors.push(message.text());
  });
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
