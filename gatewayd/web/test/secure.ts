// Tests the console on a cluster that requires TLS and authentication. MAREEDB_BIN is the directory of both executables.
import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { test } from "node:test";
import { errorsOf, launch, trust, visit } from "./browser.ts";
import { bin, start } from "./cluster.ts";

const PASSWORD = "correct horse battery";

test("the console requires a trusted CA and valid credentials", async (t) => {
  const home = mkdtempSync(join(tmpdir(), "mareedb-browser-"));
  t.after(() => rmSync(home, { recursive: true }));
  const cli = (...args: string[]) => execFileSync(bin("maree-db-cli"), args, { cwd: home, input: PASSWORD, env: {} });
  const cluster = await start({
    before(nodes) {
      cli("cert", "init");
      cli("cert", "issue", ...nodes.map((node) => `${node.name}=${node.host}`));
      for (const node of nodes) cli("cert", "install", `${node.name}.pem`, "--mode", "required", "--config", node.config);
    },
  });
  t.after(() => cluster.close());
  const [first] = cluster.nodes;
  assert.ok(first);
  const admin = (line: string) => cli("--config", first.config, "--timeout", "30s", ...line.split(" "));
  // Connect over TCP, because the local socket does not exist immediately.
  admin(`cluster wait --limit 1m --endpoint ${first.host}`);
  admin("user add anna --power monitor");
  admin("user add bob --read shop/");
  admin("auth close");

  const address = `${first.rest.replace("http:", "https:")}/cluster`;
  const withoutCa = await launch(home);
  t.after(() => withoutCa.close());
  await assert.rejects(visit(await withoutCa.newPage(), address), /ERR_CERT_AUTHORITY_INVALID/);
  await withoutCa.close();

  trust(home);
  const browser = await launch(home);
  t.after(() => browser.close());
  const page = await browser.newPage();
  const errors = errorsOf(page);
  await visit(page, address);
  const says = (text: string) => page.getByRole("alert").getByText(text).waitFor();
  const signIn = async (user: string, password: string) => {
    await page.getByLabel("User name").fill(user);
    await page.getByLabel("Password or token").fill(password);
    await page.getByRole("button", { name: "Sign in" }).click();
  };
  const data = page.locator("#integrity").getByText("All 3 replicas have the same history.");
  await says("only to users");
  await signIn("anna", "a wrong guess");
  await says("is wrong");
  await signIn("bob", PASSWORD);
  await says("bob may not see the status");
  await signIn("anna", PASSWORD);
  await data.waitFor();
  await page.getByRole("button", { name: "Sign out" }).click();
  await says("only to users");
  await signIn("anna", PASSWORD);
  await page.locator(".chart svg").waitFor();
  admin("user revoke anna --power monitor");
  await says("anna may not see the status");
  assert.equal(await data.count(), 0);
  assert.deepEqual(
    errors.filter((error) => !/status of 40[13]/.test(error)),
    [],
  );
});
