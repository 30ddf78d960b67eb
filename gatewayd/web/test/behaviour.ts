// Tests live updates, staleness, polling, keyboard use, copying and escaping against a fake node.
import assert from "node:assert/strict";
import { after, before, describe, type TestContext, test } from "node:test";
import type { Browser, Page } from "playwright-core";
import type { Overview } from "../src/api.ts";
import { axeViolations, errorsOf, launch, withAxe } from "./browser.ts";
import { type FakeNode, serve } from "./fake-node.ts";
import { chain, chainReplica, consistentChains } from "./fixtures/chains.ts";
import { node as nodeOverview, thread } from "./fixtures/overview.ts";
import { STATES, type State } from "./fixtures/states.ts";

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

const NEW_CLUSTER: State = { ...STATES.healthy, scenario: { ...STATES.healthy.scenario, age: 8000, events: [], marks: [] } };

describe("console behaviour", { concurrency: 4 }, () => {
  test("the leader track is empty when there are no samples, as after a full restart", async (t) => {
    const { overview, scenario } = STATES.healthy;
    const { page, errors } = await open(t, { overview, scenario: { ...scenario, leaders: [], isUnknown: true } });
    await page.locator("#timeline svg").getByText("and node events").waitFor();
    assert.equal(await page.locator("#timeline rect.leads").count(), 0);
    assert.deepEqual(errors, []);
  });

  test("a cluster that is seconds old fills its charts, and the window grows with the history", async (t) => {
    const { node, page, errors } = await open(t, NEW_CLUSTER);
    await heading(page, "Last 10 minutes").waitFor();
    const line = await page.locator("#timeline .writes").boundingBox();
    assert.ok(line && line.width > 500, `the throughput line is ${line?.width} px wide`);
    assert.equal(await page.locator(".load .big").textContent(), "38 %");
    node.publish(STATES.healthy);
    await heading(page, "Last hour").waitFor();
    assert.deepEqual(errors, []);
  });

  test("a time window that the user selected does not change automatically", async (t) => {
    const { node, page } = await open(t, NEW_CLUSTER);
    await heading(page, "Last 10 minutes").waitFor();
    const hour = page.getByRole("button", { name: "1 h" });
    await hour.click();
    node.publish(changed(NEW_CLUSTER, { headline: "Updated" }));
    await heading(page, "Updated").waitFor();
    assert.equal(await hour.getAttribute("aria-pressed"), "true");
  });

  test("a quarantined replica is shown with its cause, and the meta group only after an incident", async (t) => {
    const { node, page, errors } = await open(t, STATES.mismatch);
    const integrity = page.locator("#integrity");
    const row = (name: RegExp) => integrity.getByRole("row", { name });
    await row(/^node3 quarantined.*03:12:06.*leaf 88371002.*from node2.*88,371,019$/).waitFor();
    assert.equal(await integrity.getByRole("table").count(), 1);
    const last_rebuild = { at_unix_ms: 0, cause: "damaged", cause_text: "<b>rot</b>", from: null, old_files: "state/suspect-1" };
    const chains = [chain(0, [chainReplica("node2", { last_rebuild })]), ...consistentChains(["node2"]).slice(1)];
    node.publish(changed(STATES.healthy, { chains }));
    await row(/^node2 consistent Rebuilt.*<b>rot<\/b>/).waitFor();
    assert.equal(await integrity.getByRole("table").count(), 2);
    node.publish(changed(STATES.healthy, { chains: [1, 2, 3].map((group) => chain(group, [chainReplica("node2")])) }));
    await integrity.getByRole("rowheader", { name: "3", exact: true }).waitFor();
    assert.deepEqual(errors, []);
  });

  test("a new verdict appears automatically, is announced once and does not move the focus", async (t) => {
    const { node, page, errors } = await open(t, STATES.healthy);
    const announced: string[] = [];
    await page.exposeFunction("announced", (text: string) => announced.push(text));
    await page.evaluate(() => {
      const status = document.querySelector("[role=status]");
      const publish = (window as unknown as { announced(text: string): void }).announced;
      if (status)
        new MutationObserver(() => publish(status.textContent ?? "")).observe(status, {
          subtree: true,
          characterData: true,
          childList: true,
        });
    });
    const link = page.getByRole("link", { name: "node3" });
    await link.focus();
    node.publish(STATES["node-down"]);
    await heading(page, "Available, but node1 is down").waitFor();
    // A new summary for the same verdict is not announced.
    node.publish(changed(STATES["node-down"], { summary: "Another summary." }));
    await page.locator("main").getByText("Another summary.").waitFor();
    assert.deepEqual(announced.length, 1);
    assert.match(announced[0] ?? "", /^Available, but node1 is down and quorum is at risk\. Reads and writes are being served/);
    assert.ok(await link.evaluate((element) => element === document.activeElement));
    assert.deepEqual(errors, []);
  });

  test("the page is marked stale and links to other nodes while its node is unresponsive", async (t) => {
    const { node, page } = await open(t, STATES.healthy);
    node.pause();
    await heading(page, "No response from node1 for").waitFor();
    assert.match(await page.title(), /^\? payments-prod/);
    assert.match((await page.locator(".live").textContent()) ?? "", /node1, \d+ s old/);
    assert.equal(await page.getByRole("link", { name: "http://192.168.1.11:8080/cluster" }).count(), 1);
    assert.equal(await page.locator("main > .stale").count(), 1);
    node.resume();
    await heading(page, "The cluster is healthy").waitFor();
    assert.equal(await page.locator(".stale").count(), 0);
  });

  test("the page is marked stale when its node is killed", async (t) => {
    const { node, page } = await open(t, STATES.healthy);
    node.kill();
    await heading(page, "No response from node1 for").waitFor();
  });

  test("without a stream, the page polls the overview and the history every 5 s", async (t) => {
    const { node, page } = await open(t, STATES.healthy, (page) => page.clock.install());
    const requests = (path: string) => node.requests.filter((each) => each.startsWith(path)).length;
    node.rejectStreams();
    const first = page.waitForResponse("**/v1/cluster/history?window=1h");
    // The page tries to reopen the stream, and the node rejects it.
    await page.waitForFunction(() => true);
    await page.clock.runFor(1100);
    await first;
    await page.getByText("node1, every 5 s").waitFor();
    const before = requests("/v1/cluster/overview");
    node.publish(STATES["no-quorum"]);
    const both = Promise.all([page.waitForResponse("**/v1/cluster/overview"), page.waitForResponse("**/v1/cluster/history?window=1h")]);
    await page.clock.runFor(5100);
    await both;
    await heading(page, "No quorum").waitFor();
    assert.equal(requests("/v1/cluster/overview"), before + 1);
  });

  test("a hidden tab polls every 15 s and resumes streaming when it becomes visible", async (t) => {
    const { node, page, errors } = await open(t, STATES.healthy, (page) => page.clock.install());
    const setHidden = (hidden: boolean) =>
      page.evaluate((hidden) => {
        Object.defineProperty(document, "hidden", { configurable: true, value: hidden });
        document.dispatchEvent(new Event("visibilitychange"));
      }, hidden);
    const first = page.waitForResponse("**/v1/cluster/overview");
    await setHidden(true);
    await first;
    await node.streamsClosed();
    node.publish(STATES["no-quorum"]);
    const second = page.waitForResponse("**/v1/cluster/overview");
    await page.clock.runFor(15_100);
    await second;
    await page.waitForFunction(() => document.title.startsWith("✕"));
    node.publish(STATES.healthy);
    await setHidden(false);
    await heading(page, "The cluster is healthy").waitFor();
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

  test("the keyboard moves the timeline cursor and selects a time window and a request", async (t) => {
    const { node, page, errors } = await open(t, STATES["node-down"]);
    const timeline = page.getByRole("slider", { name: "Timeline" });
    const valueText = () => timeline.getAttribute("aria-valuetext");
    await timeline.focus();
    await page.keyboard.press("Home");
    assert.match((await valueText()) ?? "", /^02:14:22: [\d.]+k reads, [\d,]+ writes per second; p50 [\d.]+ ms, p99 [\d.]+ ms$/);
    await page.keyboard.press("ArrowRight");
    assert.match((await valueText()) ?? "", /^02:14:42: /);
    await page.getByText("02:14:42: ").waitFor();
    for (const [name, title] of [
      ["10 min", "Last 10 minutes"],
      ["7 d", "Last 7 days"],
      ["1 h", "Last hour"],
    ] as const) {
      await page.getByRole("button", { name, exact: true }).press("Enter");
      await heading(page, title).waitFor();
    }
    assert.ok(node.requests.includes("/v1/cluster/history?window=7d"));
    await page.getByRole("button", { name: /112 ms/ }).press("Space");
    await page.getByRole("img", { name: /node3, disk write: 109 ms/ }).waitFor();
    assert.deepEqual(errors, []);
  });

  test("text from nodes is escaped and causes no scripts or external requests", async (t) => {
    const markup = `<img src="http://127.0.0.9/x" onerror="alert(1)">`;
    const replaced = JSON.stringify(STATES["node-down"].overview).replaceAll("node3", JSON.stringify(markup).slice(1, -1));
    const overview: Overview = JSON.parse(replaced);
    const [first] = overview.findings;
    if (first) first.steps = [{ text: "Look:", command: "", link: "javascript:alert(1)" }];
    const hosts: string[] = [];
    const { node, page, errors } = await open(t, { ...STATES["node-down"], overview }, async (page) => {
      page.on("request", (request) => new URL(request.url()).protocol !== "data:" && hosts.push(new URL(request.url()).host));
      page.on("dialog", (dialog) => assert.fail(dialog.message()));
    });
    await page.getByText(markup).first().waitFor();
    assert.equal(await page.locator("img, a[href^=javascript]").count(), 0);
    assert.deepEqual([...new Set(hosts)], [new URL(node.url).host]);
    assert.deepEqual(errors, []);
    // Even if markup were injected, the Content Security Policy would block its scripts.
    const runs = await page.evaluate(() => {
      document.body.insertAdjacentHTML("beforeend", `<button id="evil" onclick="document.title = 'ran'"></button>`);
      document.getElementById("evil")?.click();
      return document.title === "ran";
    });
    assert.equal(runs, false);
  });

  test("unknown values are omitted or labelled unknown, never shown as 0", async (t) => {
    const unknowns = {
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
    const { overview, scenario } = STATES.healthy;
    const nodes = overview.nodes.map((node) => ({
      ...node,
      ...unknowns,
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
      scenario: { ...scenario, isUnknown: true },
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
    assert.match((await page.getByRole("slider").getAttribute("aria-valuetext")) ?? "", /no data$/);
    assert.deepEqual(errors, []);
  });

  test("threads are listed by node and daemon, and a saturated one is marked", async (t) => {
    const threads = [thread("gatewayd", "worker-1", 970), thread("gatewayd", "worker-0", 410), thread("storaged", "apply", 20)];
    const nodes = [nodeOverview(1, { threads }), nodeOverview(2, { threads: [] })];
    const { node, page, errors } = await open(t, changed(STATES.healthy, { nodes }));
    const panel = page.locator("#threads");
    assert.deepEqual(await panel.locator("tbody th").allTextContents(), ["node1"]);
    assert.deepEqual(await panel.locator("[data-label=gatewayd] li").allTextContents(), ["worker-1 ▲ 97 %", "worker-0 41 %"]);
    assert.deepEqual((await panel.locator("td").allTextContents()).slice(1), ["unknown", "apply 2 %"]);
    node.publish(changed(STATES.healthy, { nodes: nodes.slice(1) }));
    await panel.waitFor({ state: "detached" });
    assert.deepEqual(errors, []);
  });

  test("a large cluster shows the threads of its busiest nodes first", async (t) => {
    const numbers = Array.from({ length: 12 }, (_, index) => index + 1);
    const nodes = numbers.map((n) => nodeOverview(n, { threads: [thread("gatewayd", "worker-0", n * 10)] }));
    const { page, errors } = await open(t, changed(STATES.healthy, { nodes }));
    const names = page.locator("#threads tbody th");
    const all = nodes.map((node) => node.name);
    assert.deepEqual(await names.allTextContents(), all.slice(2));
    await page.getByRole("button", { name: "Show 2 less busy nodes" }).click();
    await names.nth(11).waitFor();
    assert.deepEqual(await names.allTextContents(), all);
    assert.deepEqual(errors, []);
  });

  test("long host names fit on a phone", async (t) => {
    const long = (n: number) => `payments-database-frankfurt-${n}.internal.example.com`;
    const replaced = JSON.stringify(STATES["node-down"].overview).replace(/node(\d)/g, (_, n) => long(n));
    const { page, errors } = await open(t, { ...STATES["node-down"], overview: JSON.parse(replaced) }, withAxe);
    await page.setViewportSize({ width: 390, height: 844 });
    await page.waitForFunction(() => (document.querySelector(".chart svg")?.clientWidth ?? innerWidth) < innerWidth);
    assert.equal(await page.evaluate("document.documentElement.scrollWidth - innerWidth"), 0);
    assert.deepEqual(await axeViolations(page), []);
    assert.deepEqual(errors, []);
  });

  test("the keyboard navigates the partition grid", async (t) => {
    const { page, errors } = await open(t, STATES.large);
    const slider = page.getByRole("slider", { name: "Partitions" });
    await slider.focus();
    await page.keyboard.press("Home");
    await page.getByText("0: first key to feed/01, leader node1, 310 MB, ").waitFor();
    for (const key of ["ArrowRight", "ArrowDown", "ArrowUp"]) await page.keyboard.press(key);
    assert.match((await slider.getAttribute("aria-valuetext")) ?? "", /^1: feed\/01 to feed\/02, leader node2/);
    await page.keyboard.press("End");
    assert.equal(await slider.getAttribute("aria-valuenow"), await slider.getAttribute("aria-valuemax"));
    await page.getByRole("button", { name: "Show the other 22 nodes" }).press("Enter");
    assert.equal(await page.locator("#nodes tbody tr").count(), 25);
    assert.deepEqual(errors, []);
  });

  test("an address with the id of a panel scrolls to that panel", async (t) => {
    const { node, page } = await open(t, STATES.healthy);
    await page.goto("about:blank");
    await page.goto(`${node.url}#partitions`);
    await page.waitForFunction(() => {
      const top = document.getElementById("partitions")?.getBoundingClientRect().top ?? -1;
      return scrollY > 0 && top >= 0 && top < innerHeight / 2;
    });
  });

  test("a button that reveals more rows keeps the keyboard focus", async (t) => {
    const { overview, scenario } = STATES.large;
    const [request] = STATES.healthy.scenario.slow.items;
    assert.ok(request);
    const items = Array.from({ length: 10 }, (_, index) => ({ ...request, key: `orders/${index}` }));
    const { page } = await open(t, { overview, scenario: { ...scenario, slow: { text: "", items } } });
    for (const name of ["Show 5 more requests", "Show the other 22 nodes", "less busy nodes"]) {
      await page.getByRole("button", { name }).press("Enter");
      await page.locator(":focus").getByText("Show fewer").waitFor();
    }
    assert.equal(await page.locator("#requests [aria-pressed]").count(), 10);
  });

  test("a phone shows the node of each step of a slow request, and does not ask to hover", async (t) => {
    const { page } = await open(t, STATES["node-down"], (page) => page.setViewportSize({ width: 390, height: 844 }));
    await page.locator(".waterfall").getByText("node3 disk write").waitFor();
    assert.doesNotMatch(await page.locator("#timeline").innerText(), /hover/i);
  });

  test("the page reloads after its node is upgraded", async (t) => {
    const { node, page } = await open(t, STATES.healthy);
    const loaded = page.waitForEvent("load");
    node.publish(changed(STATES.healthy, { version: "1.1.0" }));
    await loaded;
    await page.getByText("node1 runs Maree-DB 1.1.0.").waitFor();
    assert.equal(node.requests.filter((path) => path === "/cluster").length, 2);
  });

  test("an error response is shown with its message and remedy", async (t) => {
    const { node, page } = await open(t, STATES.healthy);
    node.rejectAll("The node is overloaded.", "Retry in a second.");
    await page.reload();
    await heading(page, "The cluster status is unavailable").waitFor();
    await page.locator("main").getByText("The node is overloaded. Retry in a second.").waitFor();
  });
});
