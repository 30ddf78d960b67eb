// Checks the six dashboard features that the clustering guide lists. Usage: guide.ts ADDRESS raft|bft NODE...
// scripts/guide runs this. With TLS, CA holds the CA certificate and PASSWORD holds anna's password.
import assert from "node:assert/strict";
import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { errorsOf, launch, trust, visit } from "./browser.ts";

const [address = "", mode, ...nodes] = process.argv.slice(2);
const { CA, PASSWORD = "" } = process.env;
const home = mkdtempSync(join(tmpdir(), "mareedb-browser-"));
if (CA) {
  writeFileSync(join(home, "ca.pem"), CA);
  trust(home);
}
const browser = await launch(home);
try {
  const page = await browser.newPage({ viewport: { width: 1440, height: 900 } });
  const errors = errorsOf(page);
  await visit(page, address);
  if (PASSWORD) {
    await page.getByLabel("User name").fill("anna");
    await page.getByLabel("Password or token").fill(PASSWORD);
    await page.getByRole("button", { name: "Sign in" }).click();
  }
  const shows = async (what: string, part: string, text: string | RegExp) => {
    const found = page.locator(part).filter({ hasText: text }).first();
    await found.waitFor();
    console.log(`${what}: ${(await found.innerText()).replace(/\s+/g, " ").slice(0, 150)}`);
  };
  await shows("health, lag, throughput and latency", "#nodes thead", /Health.*Replication lag.*Throughput.*Write p99/s);
  for (const node of nodes) await shows(node, "#nodes tbody tr", new RegExp(`^${node}.*\\d.ms`, "s"));
  await shows("partitions", "#partitions", nodes[0] ?? "");
  await shows("TamperLock", "#integrity", `All ${nodes.length} replicas have the same history.`);
  if (mode === "bft") await shows("votes", "#votes", /Block [\d,]+ was decided/);
  else await shows("elections", "#leaders", nodes[0] ?? "");
  assert.deepEqual(
    errors.filter((error) => !(PASSWORD && error.includes("status of 401"))),
    [],
  );
} finally {
  await browser.close();
  rmSync(home, { recursive: true });
}
