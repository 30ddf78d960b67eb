// What the page does: live, stale, without streams, hidden; with the keyboard, without a clipboard, and with names that are markup.
import assert from "node:assert/strict";
import { after, before, describe, type TestContext, test } from "node:test";
import type { Browser, Page } from "playwright-core";
import type { Overview } from "../src/api";
import { errorsOf, findings, launch, withAxe } from "./browser";
import { chain, chainCopy, soundChains } from "./fixtures/chains";
import { type FakeNode, serve } from "./fake-node";
import { STATES, type State } from "./fixtures/states";

let browser: Browser;
before(async () => {
  browser = await launch();
});
after(() => browser.close());

interface Opened {
  node: FakeNode;
  page: Page;
  errors: string[];
}

async function open(t: TestContext, state: State, prepare: (page: Page) => Promise<unknown> = async () => {}): Promise<Opened> {
  const node = await serve(state);
  const page = await browser.newPage({ viewport: { width: 1280, height: 900 } });
  t.after(async () => {
    await page.close();
    await node.close();
  });
  const errors = errorsOf(page);
  await prepare(page);
  await page.goto(node.url);
  await heading(page, state.overview.headline).waitFor();
  return { node, page, errors };
}

const heading = (page: Page, name: string) => page.getByRole("heading", { name });
const changed = (state: State, overview: Partial<Overview>): State => ({ ...state, overview: { ...state.overview, ...overview } });

describe("what the page does", { concurrency: 4 }, () => {
  test("who led is left out while no node knows, as after a restart of all", async (t) => {
    const { overview, story } = STATES.healthy;
    const { page, errors } = await open(t, { overview, story: { ...story, leaders: [], isUnknown: true } });
    await page.locator("#hour svg").getByText("Who leads").waitFor();
    assert.equal(await page.getByText("each partition has its own leader").count(), 0);
    assert.deepEqual(errors, []);
  });

  test("a copy in quarantine is shown with its cause, and the meta group only when it has something to tell", async (t) => {
    const { node, page, errors } = await open(t, STATES.mismatch);
    const trust = page.locator("#trust");
    const row = (name: RegExp) => trust.getByRole("row", { name });
    await row(/^node3 in quarantine.*03:12:06.*leaf 88371002.*from node2.*88,371,019$/).waitFor();
    assert.equal(await trust.getByRole("table").count(), 1);
    const last_rebuild = { at_unix_ms: 0, cause: "damaged", cause_text: "<b>rot</b>", from: null, old_files: "state/suspect-1" };
    const chains = [chain(0, [chainCopy("node2", { last_rebuild })]), ...soundChains(["node2"]).slice(1)];
    node.tell(changed(STATES.healthy, { chains }));
    await row(/^node2 the same Rebuilt.*<b>rot<\/b>/).waitFor();
    assert.equal(await trust.getByRole("table").count(), 2);
    assert.deepEqual(errors, []);
  });

  test("a new verdict comes by itself, is announced once, and leaves the focus where it is", async (t) => {
    const { node, page, errors } = await open(t, STATES.healthy);
    const said: string[] = [];
    await page.exposeFunction("said", (text: string) => said.push(text));
    await page.evaluate(() => {
      const status = document.querySelector("[role=status]");
      const tell = (window as unknown as { said(text: string): void }).said;
      if (status)
        new MutationObserver(() => tell(status.textContent ?? "")).observe(status, { subtree: true, characterData: true, childList: true });
    });
    const link = page.getByRole("link", { name: "node3" });
    await link.focus();
    node.tell(STATES["node-down"]);
    await heading(page, "Works, but node1 is down").waitFor();
    // The same verdict with other words around it is no news.
    node.tell(changed(STATES["node-down"], { summary: "Still so." }));
    await page.locator("main").getByText("Still so.").waitFor();
    assert.deepEqual(said.length, 1);
    assert.match(said[0] ?? "", /^Works, but node1 is down and nothing is to spare\. Reads and writes work/);
    assert.ok(await link.evaluate((element) => element === document.activeElement));
    assert.deepEqual(errors, []);
  });

  test("a node that falls silent makes the page old, with links to the others, until it speaks again", async (t) => {
    const { node, page } = await open(t, STATES.healthy);
    node.fallSilent();
    await heading(page, "No word from node1 for").waitFor();
    assert.match(await page.title(), /^\? payments-prod/);
    assert.match((await page.locator(".live").textContent()) ?? "", /node1, \d+ s old/);
    assert.equal(await page.getByRole("link", { name: "http://192.168.1.11:8080/cluster" }).count(), 1);
    assert.equal(await page.locator("main > .stale").count(), 1);
    node.speak();
    await heading(page, "All is well").waitFor();
    assert.equal(await page.locator(".stale").count(), 0);
  });

  test("a node that is killed is missed as well", async (t) => {
    const { node, page } = await open(t, STATES.healthy);
    node.die();
    await heading(page, "No word from node1 for").waitFor();
  });

  test("without a stream the page asks for both documents every 5 s", async (t) => {
    const { node, page } = await open(t, STATES.healthy, (page) => page.clock.install());
    const asked = (path: string) => node.asked.filter((each) => each.startsWith(path)).length;
    node.refuseStreams();
    const first = page.waitForResponse("**/v1/cluster/history?window=1h");
    // It tries to get its stream back, and is refused.
    await page.waitForFunction(() => true);
    await page.clock.runFor(1100);
    await first;
    await page.getByText("node1, every 5 s").waitFor();
    const before = asked("/v1/cluster/overview");
    node.tell(STATES["no-quorum"]);
    const both = Promise.all([page.waitForResponse("**/v1/cluster/overview"), page.waitForResponse("**/v1/cluster/history?window=1h")]);
    await page.clock.runFor(5100);
    await both;
    await heading(page, "Reads and writes wait").waitFor();
    assert.equal(asked("/v1/cluster/overview"), before + 1);
  });

  test("a hidden tab closes its stream and asks every 15 s; looked at again, it is live at once", async (t) => {
    const { node, page, errors } = await open(t, STATES.healthy, (page) => page.clock.install());
    const turn = (hidden: boolean) =>
      page.evaluate((hidden) => {
        Object.defineProperty(document, "hidden", { configurable: true, value: hidden });
        document.dispatchEvent(new Event("visibilitychange"));
      }, hidden);
    const first = page.waitForResponse("**/v1/cluster/overview");
    await turn(true);
    await first;
    await node.noStreams();
    node.tell(STATES["no-quorum"]);
    const second = page.waitForResponse("**/v1/cluster/overview");
    await page.clock.runFor(15_100);
    await second;
    await page.waitForFunction(() => document.title.startsWith("✕"));
    node.tell(STATES.healthy);
    await turn(false);
    await heading(page, "All is well").waitFor();
    await page.getByText("node1, live").waitFor();
    assert.deepEqual(errors, []);
  });

  test("commands are copied without navigator.clipboard, as on a page without TLS", async (t) => {
    const { page, errors } = await open(t, STATES["node-down"], (page) =>
      page.addInitScript(() => Object.defineProperty(navigator, "clipboard", { value: undefined })),
    );
    const button = page.getByRole("button", { name: "Copy : systemctl start mareedb" });
    await button.click();
    await page.getByRole("button", { name: "Copied" }).waitFor();
    await page.evaluate(() => document.body.append(Object.assign(document.createElement("textarea"), { id: "paste" })));
    await page.locator("#paste").focus();
    await page.keyboard.press("Control+V");
    assert.equal(await page.locator("#paste").inputValue(), "systemctl start mareedb");
    assert.deepEqual(errors, []);
  });

  test("the keyboard moves through the hour, and chooses another time and another request", async (t) => {
    const { node, page, errors } = await open(t, STATES["node-down"]);
    const hour = page.getByRole("slider", { name: "Moments" });
    const says = () => hour.getAttribute("aria-valuetext");
    await hour.focus();
    await page.keyboard.press("Home");
    assert.match((await says()) ?? "", /^02:14:22: [\d.]+k reads, [\d,]+ writes a second; half ≤ [\d.]+ ms, 99 % ≤ [\d.]+ ms$/);
    await page.keyboard.press("ArrowRight");
    assert.match((await says()) ?? "", /^02:14:42: /);
    await page.getByText("02:14:42: ").waitFor();
    for (const [name, title] of [
      ["10 min", "The last 10 minutes"],
      ["7 d", "The last 7 days"],
      ["1 h", "The last hour"],
    ] as const) {
      await page.getByRole("button", { name, exact: true }).press("Enter");
      await heading(page, title).waitFor();
    }
    assert.ok(node.asked.includes("/v1/cluster/history?window=7d"));
    await page.getByRole("button", { name: /112 ms/ }).press("Space");
    await page.getByRole("img", { name: /node3, written to disk: 109 ms/ }).waitFor();
    assert.deepEqual(errors, []);
  });

  test("what nodes tell is text: no markup, no script, no request to elsewhere", async (t) => {
    const evil = `<img src="http://127.0.0.9/x" onerror="alert(1)">`;
    const replaced = JSON.stringify(STATES["node-down"].overview).replaceAll("node3", JSON.stringify(evil).slice(1, -1));
    const overview: Overview = JSON.parse(replaced);
    const [first] = overview.findings;
    if (first) first.steps = [{ text: "Look:", command: "", link: "javascript:alert(1)" }];
    const foreign: string[] = [];
    const { node, page, errors } = await open(t, { ...STATES["node-down"], overview }, async (page) => {
      page.on("request", (request) => new URL(request.url()).protocol !== "data:" && foreign.push(new URL(request.url()).host));
      page.on("dialog", (dialog) => assert.fail(dialog.message()));
    });
    await page.getByText(evil).first().waitFor();
    assert.equal(await page.locator("img, a[href^=javascript]").count(), 0);
    assert.deepEqual([...new Set(foreign)], [new URL(node.url).host]);
    assert.deepEqual(errors, []);
    // Should markup ever get in, the page's policy stops what it would run.
    const runs = await page.evaluate(() => {
      document.body.insertAdjacentHTML("beforeend", `<button id="evil" onclick="document.title = 'ran'"></button>`);
      document.getElementById("evil")?.click();
      return document.title === "ran";
    });
    assert.equal(runs, false);
  });

  test("what is not known is left out or called unknown, never 0", async (t) => {
    const nothing = {
      lag_ms: null,
      requests_per_s: null,
      writes_per_s: null,
      write_us: null,
      disk_us: null,
      free_bytes: null,
      data_bytes: null,
      told_unix_ms: null,
      ring_share: null,
    };
    const { overview, story } = STATES.healthy;
    const nodes = overview.nodes.map((node) => ({
      ...node,
      ...nothing,
      leads: false,
      daemons: [],
      state: "unknown",
      state_text: "unknown",
    }));
    const partitions = overview.partitions && {
      ...overview.partitions,
      items: overview.partitions.items.map((item) => ({ ...item, bytes: null, writes_per_s: null, leader: null })),
    };
    const state = {
      overview: { ...overview, nodes, partitions, load: { share: null, text: "" }, cluster_id: null },
      story: { ...story, isUnknown: true },
    };
    const { page, errors } = await open(t, state);
    assert.equal(await page.locator(".load").getByText("unknown", { exact: true }).count(), 1);
    assert.deepEqual(await page.locator("#nodes tbody tr").first().locator("td").allTextContents(), [
      "unknown",
      "",
      "",
      "",
      "",
      "",
      "unknown",
      "unknown",
      "unknown",
      "",
    ]);
    assert.match((await page.getByRole("slider").getAttribute("aria-valuetext")) ?? "", /nobody knows$/);
    assert.deepEqual(errors, []);
  });

  test("long host names fit on a phone", async (t) => {
    const long = (n: number) => `payments-database-frankfurt-${n}.internal.example.com`;
    const replaced = JSON.stringify(STATES["node-down"].overview).replace(/node(\d)/g, (_, n) => long(n));
    const { page, errors } = await open(t, { ...STATES["node-down"], overview: JSON.parse(replaced) }, withAxe);
    await page.setViewportSize({ width: 390, height: 844 });
    await page.waitForFunction(() => (document.querySelector(".chart svg")?.clientWidth ?? innerWidth) < innerWidth);
    assert.equal(await page.evaluate("document.documentElement.scrollWidth - innerWidth"), 0);
    assert.deepEqual(await findings(page), []);
    assert.deepEqual(errors, []);
  });

  test("the keyboard goes through many partitions", async (t) => {
    const { page, errors } = await open(t, STATES.large);
    const slider = page.getByRole("slider", { name: "Partitions" });
    await slider.focus();
    await page.keyboard.press("Home");
    await page.getByText("0: first key to feed/01, node1 leads, 310 MB, ").waitFor();
    for (const key of ["ArrowRight", "ArrowDown", "ArrowUp"]) await page.keyboard.press(key);
    assert.match((await slider.getAttribute("aria-valuetext")) ?? "", /^1: feed\/01 to feed\/02, node2 leads/);
    await page.getByRole("button", { name: "Show the other 22 nodes" }).press("Enter");
    assert.equal(await page.locator("#nodes tbody tr").count(), 25);
    assert.deepEqual(errors, []);
  });

  test("the page of an updated node loads itself anew", async (t) => {
    const { node, page } = await open(t, STATES.healthy);
    const loaded = page.waitForEvent("load");
    node.tell(changed(STATES.healthy, { version: "1.1.0" }));
    await loaded;
    await page.getByText("node1 runs Maree-DB 1.1.0.").waitFor();
    assert.equal(node.asked.filter((path) => path === "/cluster").length, 2);
  });

  test("a node that refuses to tell is quoted", async (t) => {
    const { node, page } = await open(t, STATES.healthy);
    node.refuseAll("The gateway has no room for another request.", "Ask again in a second.");
    await page.reload();
    await heading(page, "This node does not tell how the cluster is").waitFor();
    await page.locator("main").getByText("The gateway has no room for another request. Ask again in a second.").waitFor();
  });
});
