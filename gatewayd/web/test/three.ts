// Three nodes that are well: what the other states change.
import type { Overview } from "../src/api";
import { soundChains } from "./chains";
import { change, event, mark, type Story, slow } from "./history";
import { copy, daemon, links, node, nodeSteps, partition, STEPS } from "./overview";
import { at, NOW } from "./time";

const NAMES = ["node1", "node2", "node3"];

export const overview: Overview = {
  schema_version: 1,
  at_unix_ms: NOW,
  observed_by: "node1",
  version: "1.0.0",
  title: "payments-prod",
  cluster_id: "5f0c1a9e7d3b42f68a11c0de9b7e2f43",
  verdict: "healthy",
  level: "ok",
  headline: "All is well",
  summary: "Reads and writes work. All 3 nodes are online, and no request has failed in the last hour.",
  since_unix_ms: null,
  findings: [],
  notices: [],
  jobs: [],
  has_details: true,
  spare: { nodes: 1, headline: "1 node", text: "2 of 3 are needed", marks: ["needed", "needed", "spare"] },
  load: { share: 0.38, text: "Busiest part now: storaged on node1" },
  disk: {
    headline: "7 months",
    text: "until node3 is full, at the growth of the last 7 days. 367 GB are free there.",
    node: "node3",
    free_bytes: 367e9,
    full_in_s: 18_100_000,
  },
  write_path: {
    text: "Nothing stands out: every step takes what it usually takes.",
    steps: STEPS,
    nodes: nodeSteps(
      NAMES,
      [
        [0.2, 0.2, 0.2],
        [null, 0.8, 0.9],
        [0.7, null, null],
        [1.1, 1.3, 1.2],
        [0.4, 0.5, 0.4],
      ],
      [6.9, 7.4, 7.2],
      [2.6, 2.4, 2.3],
    ),
  },
  nodes: [
    node(1),
    node(2, {
      daemons: [
        daemon("gatewayd", NOW - at("02:41:07"), { restarts: 1, last_exit: "killed by signal 9", last_exit_unix_ms: at("02:41:07") }),
        daemon("consensusd"),
        daemon("storaged"),
      ],
    }),
    node(3),
  ],
  partitions: {
    text: "All keys are in one partition. Each of the 3 nodes has a complete copy.",
    items: [
      partition([
        copy("node1", "leads", "leads it, 12.4 GB"),
        copy("node2", "follows", "copy, 12.4 GB"),
        copy("node3", "follows", "copy, 12.4 GB"),
      ]),
    ],
  },
  links: links(NAMES),
  tamperlock: { state: "on", text: "All 3 copies have the same history." },
  chains: soundChains(NAMES),
  bft: { state: "off", text: "Off. It needs 7 nodes, and this cluster has 3. Crashes are covered without it." },
  votes: null,
  licence: "evaluation",
};

const DAY = 86_400_000;
const wasSlow = (time: number) => time > at("02:57:55") && time < at("02:58:50");

export const story: Story = {
  reads: () => 11_830,
  writes: () => 4210,
  failed: () => 0,
  durations: (time) => [
    [0.61, 1.7, 0.26],
    [0.378, 2.7, 0.3],
    [wasSlow(time) ? 0.05 : 0.012, wasSlow(time) ? 30 : 8, 0.35],
  ],
  leaders: [["02:00", "node1"]],
  marks: [mark("node2", "restart", "02:41:07"), mark("node1", "slow_disk", "02:58:00", "02:58:50")],
  events: [
    event("02:58:00", "The disk of node1 was slow for 50 s. Up to 5 of 100 writes took 20 to 41 ms."),
    event("02:41:07", "gatewayd on node2 was killed (signal 9) and was back in 11 ms. No request failed."),
  ],
  changes: [
    change(NOW - 4 * DAY + 23_200_000, "node2", "node1", "node2 handed over, before its update", 9),
    change(NOW - 4 * DAY + 22_300_000, "node1", "node2", "node1 handed over, before its update", 11),
    change(NOW - 16 * DAY + 49_700_000, "node3", "node1", "node3 refused connections", 400),
  ],
  failures: {
    text: "None that the cluster is to blame for. 310 requests were refused as their clients had asked (If-Match and the like).",
    items: [],
  },
  slow: slow(
    "9 of the 10 slowest waited for the disk of node1, between 02:58:00 and 02:58:50.",
    "The two followers had this write on disk after 2.9 ms. The leader applies nothing that its own disk does not have yet, so the answer waited for that.",
    [
      ["02:58:14", "put", "orders/…", "node2", 41.2, "disk of node1", 0.94],
      ["02:58:21", "txn, 3 keys", "carts/…", "node3", 38.9, "disk of node1", 0.92],
      ["02:58:09", "put", "orders/…", "node1", 36.4, "disk of node1", 0.96],
      ["02:58:33", "put", "sessions/…", "node1", 33, "disk of node1", 0.95],
      ["02:58:41", "put", "orders/…", "node3", 29.8, "disk of node1", 0.93],
      ["02:58:26", "put", "carts/…", "node2", 27.1, "disk of node1", 0.93],
      ["02:41:07", "get", "sessions/…", "node2", 14.8, "gatewayd on node2 restarted", 0.81],
    ],
    [
      ["node2", "taken in", 0, 0.2],
      ["node2 to node1", "sent to the leader", 0.2, 0.4],
      ["node1", "put in order", 0.6, 0.3],
      ["node1", "written to disk", 0.9, 38.7, true],
      ["node2", "written to disk", 1.3, 1.1],
      ["node3", "written to disk", 1.4, 1.5],
      ["node1", "applied", 39.6, 0.5],
      ["node1 to node2", "answered", 40.1, 1.1],
    ],
  ),
  load: [0.38, 0.61],
};
