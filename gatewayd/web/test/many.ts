// 25 nodes with 1,000 partitions.
import type { Copy, Partition } from "../src/api";
import { change, event, mark, slow } from "./history";
import { copy, daemon, links, nameOf, node, nodeSteps, reason } from "./overview";
import type { State } from "./states";
import { overview as healthy, story as quiet } from "./three";
import { at, chance, NOW } from "./time";

const NODES = Array.from({ length: 25 }, (_, n) => n + 1);
const HOT = 318;
const THIN = [104, 105, 106, 571, 572, 573];

const random = chance(11);
const partitions = Array.from({ length: 1000 }, (_, id): Partition => {
  const holders = [0, 7, 15].map((step) => ((id + step) % 24) + 1);
  const leader = holders.find((n) => n !== 17) ?? 1;
  const isThin = THIN.includes(id);
  const copies = holders.map((n): Copy => {
    if (n === leader) return copy(nameOf(n), "leads", "leads it, 310 MB");
    return isThin && n === holders[2] ? copy(nameOf(25), "joining", "being copied") : copy(nameOf(n), "follows", "copy, 310 MB");
  });
  const near = Math.exp(-(((id - HOT) / 34) ** 2));
  const start = id === 0 ? "" : `feed/${id.toString(36).padStart(2, "0")}`;
  return {
    id,
    start,
    end: id === 999 ? "" : `feed/${(id + 1).toString(36).padStart(2, "0")}`,
    leader: nameOf(leader),
    bytes: 310e6,
    writes_per_s: id === HOT ? 4200 : 10 + 300 * near + 60 * random() ** 5,
    copies,
  };
});

export const crowd: State = {
  overview: {
    ...healthy,
    headline: "All is well, and two nodes are on the move",
    summary: "Reads and writes work on all 1,000 partitions. No request has failed in the last hour.",
    notices: [
      reason(
        "NODE_WAITS",
        "node26 waits to be added",
        "It runs on 192.168.1.35 and belongs to no cluster yet.",
        [["Add it:", "maree-db-cli cluster add-node 192.168.1.35:7001"]],
        {
          level: "info",
          node: "node26",
        },
      ),
    ],
    jobs: [
      { headline: "node25 is joining", text: "7.6 of 12.4 GB copied, about 3 min left.", share: 0.61 },
      {
        headline: "node17 is being emptied for its update",
        text: "41 of 43 partitions have another leader. Then it may be stopped.",
        share: 0.95,
      },
    ],
    spare: {
      nodes: 1,
      headline: "1 node",
      text: "any one of 24. Each partition needs 2 of its 3 copies",
      marks: ["needed", "needed", "spare"],
    },
    load: { share: 0.44, text: "Busiest part now: storaged on node9" },
    disk: {
      headline: "5 weeks",
      text: "until node9 is full, at the growth of the last 7 days. 96 GB are free there.",
      node: "node9",
      free_bytes: 96e9,
      full_in_s: 3_024_000,
    },
    write_path: {
      text: "Nothing stands out. node9 is the slowest, since it leads the 3 busiest partitions.",
      steps: healthy.write_path?.steps ?? [],
      nodes: nodeSteps(
        NODES.slice(0, 24).map(nameOf),
        [0.2, 0.9, 0.7, 1.2, 0.4].map((ms, step) =>
          NODES.slice(0, 24).map((n) => (n === 9 ? ms * (step === 1 ? 1.2 : 2.4) : +(ms * (1 + (n % 5) / 10)).toFixed(1))),
        ),
        NODES.slice(0, 24).map((n) => (n === 9 ? 14.9 : 7.4 + (n % 5) / 3)),
        NODES.slice(0, 24).map((n) => 2.3 + (n % 3) / 10),
      ),
    },
    nodes: NODES.map((n) => {
      const common = { leads: n < 25, state_text: "ok", lag_ms: 2 + (n % 3), version: "1.1.0" };
      if (n === 9)
        return node(n, {
          ...common,
          write_us: 14_900,
          disk_us: 2900,
          free_bytes: 96e9,
          requests_per_s: 6120,
          stands_out: ["write_us", "free_bytes"],
        });
      if (n === 17)
        return node(n, {
          ...common,
          state: "draining",
          state_text: "being emptied",
          requests_per_s: 310,
          version: "1.0.0",
          stands_out: ["version"],
        });
      if (n < 25) return node(n, common);
      const young = NOW - at("03:05:02");
      const daemons = [daemon("gatewayd", young), daemon("consensusd", young), daemon("storaged", young)];
      return node(n, {
        ...common,
        state: "joining",
        state_text: "joining, 61 %",
        lag_ms: null,
        requests_per_s: 0,
        writes_per_s: 0,
        write_us: null,
        free_bytes: 488e9,
        daemons,
      });
    }),
    partitions: { text: "All 1,000 partitions work. 6 have only 2 of their 3 copies until node25 has joined.", items: partitions },
    links: links(NODES.map(nameOf)),
    bft: { state: "off", text: "Off. It is chosen when a cluster is formed." },
  },
  story: {
    ...quiet,
    reads: () => 94_100,
    writes: () => 38_200,
    durations: () => [
      [0.5, 1.8, 0.3],
      [0.48, 2.9, 0.32],
      [0.02, 11, 0.4],
    ],
    leaders: [],
    marks: [mark("node17", "draining", "03:06:10"), mark("node25", "joining", "03:05:02"), mark("node4", "restart", "02:33:48")],
    events: [
      event("03:06:10", "node17 began to hand over its 43 partitions. Each waited 8 to 14 ms."),
      event("03:05:02", "node25 was added by an operator."),
      event("02:33:48", "consensusd on node4 was killed (signal 9) and was back in 29 ms. No request failed."),
    ],
    slow: slow(
      "7 of the 10 slowest wrote to partition 318 (feed/a… to feed/f…), which node9 leads.",
      "The write waited in line: partition 318 gets 11 % of all writes. Splitting it would spread them.",
      [
        ["03:12:31", "put", "feed/…", "node9", 88, "its turn on node9", 0.86],
        ["03:11:04", "put", "feed/…", "node14", 85, "its turn on node9", 0.84],
        ["03:07:46", "txn, 4 keys", "feed/…", "node2", 79, "its turn on node9", 0.81],
        ["02:59:13", "put", "feed/…", "node20", 71, "its turn on node9", 0.83],
        ["02:48:55", "put", "carts/…", "node7", 42, "disk of node3", 0.66],
      ],
      [
        ["node9", "taken in", 0, 0.4],
        ["node9", "waited in line", 0.4, 75.7, true],
        ["node9", "written to disk", 76.1, 2.9],
        ["node3", "written to disk", 76.6, 1.7],
        ["node9", "applied", 79, 6.1],
        ["node9", "answered", 85.1, 2.9],
      ],
    ),
    changes: [
      change(at("03:06:12"), "node17", "node9", "node17 is being emptied", 8, 412),
      change(at("03:06:11"), "node17", "node3", "node17 is being emptied", 14, 388),
      change(at("01:12:00"), "node9", "node3", "spreading the load", 10, 77),
      change(at("01:12:00") - 9_120_000, "node11", "node4", "nothing was heard of node11", 500, 40),
    ],
    load: [0.44, 0.72],
  },
};
