// Browser helpers for the tests. Chromium is taken from MAREEDB_CHROMIUM or PATH.
import { execFileSync } from "node:child_process";
import { accessSync, constants, mkdirSync } from "node:fs";
import { createRequire } from "node:module";
import { delimiter, join } from "node:path";
import type axe from "axe-core";
import { type Browser, chromium, type Page, type Response } from "playwright-core";

const require = createRequire(import.meta.url);

function executable(): string {
  const configured = process.env.MAREEDB_CHROMIUM;
  const folders = (process.env.PATH ?? "").split(delimiter);
  // The headless shell is preferred, because the full browser also renders its own interface for every page.
  const names = ["chromium-headless-shell", "chromium", "chromium-browser", "google-chrome"];
  const candidates = names.flatMap((name) => folders.map((folder) => join(folder, name)));
  const found = [configured, ...candidates].find((path) => {
    try {
      accessSync(path ?? "", constants.X_OK);
      return true;
    } catch {
      return false;
    }
  });
  if (!found) throw new Error("Chromium was not found: install it, or set MAREEDB_CHROMIUM to its path");
  return found;
}

/** Adds `home`/ca.pem to the certificate store in `home`. */
export function trust(home: string): void {
  const store = join(home, ".pki/nssdb");
  mkdirSync(store, { recursive: true });
  execFileSync("certutil", ["-d", `sql:${store}`, "-A", "-t", "C,,", "-n", "mareedb", "-i", join(home, "ca.pem")]);
}

/** Launches Chromium, optionally with the certificate store in `home`. */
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

/** Chromium aborts requests when it reloads its network or TLS settings, which can happen soon after it starts. */
const SETTINGS_CHANGED = /net::ERR_(NETWORK|CERT_VERIFIER|CERT_DATABASE)_CHANGED/;

/** Navigates to an address, and retries if the browser itself aborted the request. */
export async function visit(page: Page, address: string, tries = 3): Promise<Response | null> {
  try {
    return await page.goto(address);
  } catch (error) {
    if (tries <= 1 || !SETTINGS_CHANGED.test(String(error))) throw error;
    return visit(page, address, tries - 1);
  }
}

/** Collects the page's console errors, warnings and uncaught exceptions. */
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

/** Returns one line for each accessibility violation. `only` restricts the check to the given axe rules. */
export async function axeViolations(page: Page, only?: string[]): Promise<string[]> {
  const options: axe.RunOptions = { resultTypes: ["violations"], ...(only && { runOnly: { type: "rule", values: only } }) };
  const results = await page.evaluate((options) => (window as unknown as { axe: typeof axe }).axe.run(document, options), options);
  return results.violations.flatMap(({ id, nodes }) => nodes.map((node) => `${id}: ${node.target.join(" ")}: ${node.failureSummary}`));
}

/** Saves a screenshot of the whole page in MAREEDB_SHOTS, if that is set. */
export async function screenshot(page: Page, name: string): Promise<void> {
  const folder = process.env.MAREEDB_SHOTS;
  if (folder) await page.screenshot({ path: join(folder, `${name}.png`), fullPage: true, caret: "initial" });
}
