// Runs real nodes under load, and reads their consoles in a browser.
import assert from "node:assert/strict";
import type { TestContext } from "node:test";
import { setTimeout as wait } from "node:timers/promises";
import type { Page } from "playwright-core";
import type { History, Overview } from "../src/api.ts";
import { launch, visit } from "./browser.ts";
import { type Cluster, type Options, type RealNode, start } from "./cluster.ts";

const LIMIT_MS = 45_000;

export interface Scenario extends Cluster {
  /** Returns the node with this number, starting at 1. */
  node(number: number): RealNode;
  /** Returns the leader, followed by the other nodes. */
  byRole(): Promise<[RealNode, RealNode, RealNode]>;
  /** Sends writes to a node at a fixed rate until the test ends, whether or not they succeed. */
  write(node: RealNode, perSecond: number): void;
  /** The time of each successful write. */
  acknowledged: number[];
  open(node: RealNode, width?: number): Promise<Page>;
}

/** Starts a cluster and a browser for the duration of a test. */
export async function scenario(t: TestContext, options?: Options): Promise<Scenario> {
  const cluster = await start(options);
  t.after(() => cluster.close());
  await cluster.waitUntilHealthy();
  const browser = await launch();
  t.after(() => browser.close());
  const node = (number: number) => cluster.nodes[number - 1] ?? assert.fail(`there is no node${number}`);
  const acknowledged: number[] = [];
  return {
    ...cluster,
    node,
    async byRole() {
      const leader = await eventually(async () => {
        const at = (await get<Overview>(node(1), "overview")).nodes.findIndex((it) => it.leads);
        assert.ok(at >= 0, "there is no leader");
        return at;
      });
      return [node(leader + 1), node(((leader + 1) % 3) + 1), node(((leader + 2) % 3) + 1)];
    },
    acknowledged,
    write(node, perSecond) {
      const started = performance.now();
      let sent = 0;
      const timer = setInterval(() => {
        for (; sent < ((performance.now() - started) * perSecond) / 1000; sent++)
          fetch(`${node.rest}/v1/kv/orders%2F${sent % 100}`, { method: "PUT", body: "paid", signal: AbortSignal.timeout(6000) })
            .then((response) => {
              if (response.ok) acknowledged.push(Date.now());
              return response.arrayBuffer();
            })
            .catch(() => {});
      }, 50);
      t.after(() => clearInterval(timer));
    },
    async open(node, width = 1440) {
      const page = await browser.newPage({ viewport: { width, height: 900 } });
      page.setDefaultTimeout(LIMIT_MS);
      await eventually(() => visit(page, `${node.rest}/cluster`));
      return page;
    },
  };
}

async function get<T>(node: RealNode, path: string): Promise<T> {
  const response = await fetch(`${node.rest}/v1/cluster/${path}`);
  assert.equal(response.status, 200);
  return response.json();
}

export const history = (node: RealNode, window = "10m"): Promise<History> => get(node, `history?window=${window}`);

/** Repeats a check until it passes. A node does not signal when its history changes. */
export async function eventually<T>(check: () => Promise<T>): Promise<T> {
  const deadline = Date.now() + LIMIT_MS;
  for (;;) {
    try {
      return await check();
    } catch (error) {
      if (Date.now() > deadline) throw error;
    }
    await wait(500);
  }
}

/** Resolves once a node has started to record events. */
export const isRecording = (node: RealNode): Promise<void> =>
  eventually(async () => assert.ok((await history(node)).leaders.some((leader) => leader.node !== "")));

export function assertNear(actual: number | null | undefined, expected: number, tolerance: number): void {
  assert.ok(typeof actual === "number" && Math.abs(actual - expected) <= tolerance, `${actual} is not ${expected} ± ${tolerance}`);
}

/** Waits for an event in the page's list. Returns its time and the number that `text` captures. */
export async function shownEvent(page: Page, text: RegExp): Promise<{ at: number; number: number }> {
  return eventually(async () => {
    for (const more of await page.getByRole("button", { name: "older events" }).all()) await more.click();
    const events = await page
      .locator(".events li:has(time)")
      .evaluateAll((all) =>
        all.map((it) => ({ at: Date.parse(it.querySelector("time")?.dateTime ?? ""), text: it.lastElementChild?.textContent ?? "" })),
      );
    const found = events.find((event) => text.test(event.text));
    assert.ok(found, `no event on ${page.url()} matches ${text}: ${events.map((event) => event.text).join(" | ")}`);
    return { at: found.at, number: Number(found.text.match(text)?.[1]) };
  });
}
