// States of a small cluster in which something is wrong.
import type { Mark } from "../src/api";
import { chain, chainCopy, soundChains } from "./chains";
import { change, event, mark, slow } from "./history";
import { addressOf, copy, daemon, gone, links, nameOf, node, nodeSteps, partition, reason } from "./overview";
import type { State } from "./states";
import { overview as healthy, story as quiet } from "./three";
import { at, NOW } from "./time";
import { votes } from "./votes";

const NAMES = ["node1", "node2", "node3"];
const path = healthy.write_path ?? { text: "", steps: [], nodes: [] };

export const restarting: State = {
  overview: {
    ...healthy,
    verdict: "degraded",
    level: "warn",
    headline: "Works, but storaged on node2 keeps dying",
    summary: "Reads and writes work, and no request has failed. Until it stays up, no other node may fail.",
    since_unix_ms: at("03:08:31"),
    findings: [
      reason(
        "CRASH_LOOP",
        "Killed 9 times since 03:08:31, last 2 s ago (signal 9)",
        "Nothing in Maree-DB sent that signal. It had 7.1 GB of memory at its last look, of 7.8 GB that the machine has: most likely the kernel ended it for want of memory.",
        [
          ["See whether it was the kernel, on node2:", "journalctl -k --since -15min | grep -i 'out of memory'"],
          ["See what else uses the memory there:", "ps -eo rss,comm --sort=-rss | head"],
        ],
        { node: "node2", runbook: "docs/runbooks/crash-loop.md" },
      ),
    ],
    spare: { nodes: 0, headline: "No node", text: "2 of 3 are needed, and node2 comes and goes", marks: ["needed", "needed", "unsteady"] },
    load: { share: 0.41, text: "Busiest part now: storaged on node1" },
    write_path: {
      ...path,
      text: "node2 takes 2.1 s to write to disk, because its storaged keeps dying. Writes do not wait for it: node1 and node3 are enough.",
      nodes: nodeSteps(
        NAMES,
        [
          [0.2, 0.2, 0.2],
          [null, 0.9, 0.9],
          [0.8, null, null],
          [1.1, [2140, 1.3], 1.3],
          [0.4, [2150, 0.5], 0.5],
        ],
        [9.8, 10.4, 10.1],
        [2.8, 2.4, 2.3],
      ),
    },
    nodes: [
      node(1, { write_us: 9800 }),
      node(2, {
        state: "unsteady",
        state_text: "unsteady",
        lag_ms: 2140,
        disk_us: 2_140_000,
        ring_share: 0.34,
        stands_out: ["lag_ms", "disk_us", "ring_share"],
        write_us: 10_400,
        daemons: [
          daemon("gatewayd"),
          daemon("consensusd"),
          daemon("storaged", 0, { state: "restarting", restarts: 9, last_exit: "killed by signal 9", last_exit_unix_ms: NOW - 2000 }),
        ],
      }),
      node(3, { write_us: 10_100 }),
    ],
    partitions: {
      text: "All keys are in one partition. node2's copy is 2.1 s behind.",
      items: [
        partition([
          copy("node1", "leads", "leads it, 12.4 GB"),
          copy("node2", "behind", "copy, 2.1 s behind"),
          copy("node3", "follows", "copy, 12.4 GB"),
        ]),
      ],
    },
  },
  story: {
    ...quiet,
    durations: (time) => [
      [0.6, 1.9, 0.28],
      [0.37, 2.9, 0.32],
      [0.02, time > at("03:08:31") ? 8.6 : 7, 0.3],
    ],
    marks: Array.from({ length: 9 }, (_, n): Mark => {
      const time = at("03:08:31") + n * 43_000;
      return { node: "node2", kind: "restart", from_unix_ms: time, until_unix_ms: time };
    }),
    events: [
      event(
        "03:08:31",
        "storaged on node2 was killed, and 8 times more since (signal 9). What it was told waits in memory and is done once it is back.",
      ),
    ],
    slow: slow(
      "Nothing in common: no step and no node stands out among the 10 slowest.",
      "No step stands out. A write of 12 keys is simply more work.",
      [
        ["03:10:44", "txn, 12 keys", "carts/…", "node3", 24.1, "disk of node3", 0.48],
        ["03:12:02", "put", "orders/…", "node1", 21.7, "disk of node1", 0.44],
        ["03:09:30", "put", "orders/…", "node2", 19.9, "way to the leader", 0.38],
        ["03:13:51", "put", "sessions/…", "node1", 18.2, "disk of node1", 0.41],
        ["03:11:17", "put", "orders/…", "node3", 18, "applying on node1", 0.36],
      ],
      [
        ["node3", "taken in", 0, 1.1],
        ["node3 to node1", "sent to the leader", 1.1, 2.2],
        ["node1", "put in order", 3.3, 1.5],
        ["node1", "written to disk", 4.8, 7.9],
        ["node3", "written to disk", 5.6, 11.6, true],
        ["node2", "written to disk", 5.5, 0],
        ["node1", "applied", 17.2, 4.4],
        ["node1 to node3", "answered", 21.6, 2.5],
      ],
    ),
    load: [0.41, 0.61],
  },
};

export const nodeDown: State = {
  overview: {
    ...healthy,
    observed_by: "node2",
    verdict: "degraded",
    level: "warn",
    headline: "Works, but node1 is down and nothing is to spare",
    summary: "Reads and writes work; writes are slow. If node2 or node3 fails as well, both stop.",
    since_unix_ms: at("03:09:12"),
    findings: [
      reason(
        "MEMBER_DOWN",
        "Maree-DB does not run on node1",
        "Its machine answers and refuses connections. node2 took over the lead in 0.4 s; no request failed. Once it is started, node1 catches up by itself.",
        [
          ["See why it ended, on node1:", "systemctl status mareedb; journalctl -u mareedb -n 50"],
          ["Start it again, on node1:", "systemctl start mareedb"],
        ],
        { node: "node1", runbook: "docs/runbooks/lost-node.md" },
      ),
      reason(
        "DISK_SLOW",
        "The disk of node3 is slow, and every write waits for it",
        "It takes 64 ms where it usually takes 1.3. Once node1 is back, writes are quick again, whatever this disk does.",
        [["See what keeps it busy, on node3:", "iostat -x 1 3; dmesg | tail -20"]],
        { node: "node3" },
      ),
    ],
    spare: { nodes: 0, headline: "No node", text: "2 of 3 are needed, and 2 are online", marks: ["down", "needed", "needed"] },
    load: { share: 0.47, text: "Busiest part now: storaged on node2" },
    write_path: {
      ...path,
      text: "The disk of node3 takes 49 times what it usually takes. With node1 down, every write has to wait for it.",
      nodes: nodeSteps(
        NAMES,
        [
          [null, 0.3, 0.3],
          [null, null, 0.9],
          [null, 0.8, null],
          [null, 1.3, [64, 1.3]],
          [null, 0.5, 0.5],
        ],
        [null, 71, 71],
        [null, 2.2, 2.2],
      ),
    },
    nodes: [
      gone(1, "down", "down for 5 min", "03:09:12"),
      node(2, { leads: true, state_text: "ok, leads", lag_ms: null, requests_per_s: 8110, write_us: 71_000, stands_out: ["write_us"] }),
      node(3, {
        state: "unsteady",
        state_text: "slow disk",
        lag_ms: 3,
        requests_per_s: 7930,
        write_us: 71_000,
        disk_us: 64_000,
        stands_out: ["write_us", "disk_us"],
      }),
    ],
    partitions: {
      text: "All keys are in one partition. 2 of its 3 copies are online.",
      items: [
        partition([
          copy("node1", "down", "down, 12.4 GB"),
          copy("node2", "leads", "leads it, 12.4 GB"),
          copy("node3", "follows", "copy, 12.4 GB"),
        ]),
      ],
    },
    links: links(NAMES, (from, to) => (from === "node1" ? "unknown" : to === "node1" ? "silent" : "ok")),
  },
  story: {
    ...quiet,
    durations: (time) =>
      Math.abs(time - at("03:09:20")) < 15_000
        ? [
            [0.5, 2, 0.3],
            [0.4, 3, 0.3],
            [0.1, 300, 0.4],
          ]
        : time > at("03:09:20")
          ? [
              [0.56, 2.3, 0.3],
              [0.38, 3.4, 0.33],
              [0.06, 52, 0.32],
            ]
          : quiet.durations(time),
    leaders: [
      ["02:00", "node1"],
      ["03:09:12", "node2"],
    ],
    marks: [mark("node1", "down", "03:09:12"), mark("node3", "slow_disk", "03:05:00"), mark("node1", "slow_disk", "02:58:00", "02:58:50")],
    events: [
      event("03:09:12", "node1 went down. node2 leads since then; writes waited 0.4 s, and none failed."),
      event(
        "03:05:00",
        "The disk of node3 is slow since then: 6 of 100 writes to it take more than 40 ms. While node1 was up, nobody felt it.",
      ),
    ],
    slow: slow(
      "10 of the 10 slowest waited for the disk of node3.",
      "Two nodes must have a write on disk before it is answered. With node1 down these are node2 and node3, and node3 took 115 ms.",
      [
        ["03:13:40", "put", "orders/…", "node2", 118.4, "disk of node3", 0.97],
        ["03:12:58", "put", "carts/…", "node3", 112, "disk of node3", 0.96],
        ["03:14:03", "txn, 3 keys", "carts/…", "node2", 109.7, "disk of node3", 0.95],
        ["03:11:21", "put", "sessions/…", "node2", 101.2, "disk of node3", 0.97],
        ["03:10:49", "put", "orders/…", "node3", 97.5, "disk of node3", 0.96],
      ],
      [
        ["node2", "taken in", 0, 0.3],
        ["node2", "put in order", 0.3, 0.8],
        ["node2", "written to disk", 1.1, 1.2],
        ["node3", "written to disk", 1.5, 115.1, true],
        ["node2", "applied", 116.9, 0.6],
        ["node2", "answered", 117.5, 0.9],
      ],
    ),
    changes: [change(at("03:09:12"), "node1", "node2", "node1 refused connections", 400), ...quiet.changes.slice(0, 2)],
    load: [0.47, 0.61],
  },
};

const works = (time: number) => time < at("03:11:40");

export const noQuorum: State = {
  overview: {
    ...healthy,
    verdict: "no_quorum",
    level: "bad",
    headline: "Reads and writes wait: 2 of 3 nodes are down",
    summary: "Start node2 or node3: one of them is enough. No acknowledged write is lost meanwhile.",
    since_unix_ms: at("03:11:40"),
    findings: [
      reason(
        "MEMBER_DOWN",
        "node3 does not run, since 02:51:30",
        "Its machine answers and refuses connections. So this is the quicker one to bring back.",
        [
          ["On node3:", "systemctl start mareedb"],
          ["If it does not stay up:", "journalctl -u mareedb -n 50"],
        ],
        { level: "bad", node: "node3" },
      ),
      reason(
        "NO_QUORUM",
        "node2 is silent, since 03:11:40",
        "Nothing answers: the machine is off, or the network to it is cut. Do not empty its data directory, and do not start it on an older copy: acknowledged writes can be lost by that.",
        [["Reads that may be old work on this node all the same:", `maree-db-cli --endpoint ${addressOf(1)} get KEY --stale`]],
        { level: "bad", node: "node2", runbook: "docs/runbooks/lost-majority.md" },
      ),
    ],
    spare: { nodes: 0, headline: "One too few", text: "2 of 3 are needed, and 1 is online", marks: ["needed", "down", "down"] },
    load: { share: 0.04, text: "Next to nothing is served" },
    write_path: {
      ...path,
      text: "No write gets through, so there is nothing to measure. The last one was answered at 03:11:40.",
      nodes: nodeSteps(NAMES, [[0.3, null, null], [], [], [1.1, null, null], []], [null, null, null], [null, null, null]),
    },
    nodes: [
      node(1, { leads: false, state: "unsteady", state_text: "cannot lead alone", requests_per_s: 610, writes_per_s: 0, write_us: null }),
      gone(2, "silent", "silent for 3 min", "03:11:40"),
      gone(3, "down", "down for 23 min", "02:51:30"),
    ],
    partitions: {
      text: "The only partition has no leader: 1 of its 3 copies is online.",
      items: [
        partition([
          copy("node1", "follows", "copy, 12.4 GB"),
          copy("node2", "down", "silent, 12.4 GB"),
          copy("node3", "down", "down, 12.4 GB"),
        ]),
      ],
    },
    links: links(NAMES, (from) => (from === "node1" ? "silent" : "unknown")),
  },
  story: {
    ...quiet,
    writes: (time) => (works(time) ? 4210 : 0),
    reads: (time) => (works(time) ? 11_830 : 610),
    failed: (time) => (time > at("03:11:50") ? 2300 : 0),
    durations: (time) =>
      time > at("02:51:30")
        ? [
            [0.58, 2, 0.28],
            [0.39, 3, 0.3],
            [0.03, 14, 0.4],
          ]
        : quiet.durations(time),
    leaders: [
      ["02:00", "node1"],
      ["03:11:40", ""],
    ],
    marks: [mark("node3", "down", "02:51:30"), mark("node2", "down", "03:11:40"), mark("node2", "restart", "02:41:07")],
    events: [
      event("03:11:40", "node2 fell silent. Since then some 2,300 requests a second end with NO_QUORUM, after 5 s each."),
      event("02:51:30", "node3 went down. From then on nothing was to spare."),
    ],
    failures: {
      text: "",
      items: [
        { code: "NO_QUORUM", count: 368_000, means: "Nothing was done. Clients may simply ask again." },
        {
          code: "OUTCOME_UNKNOWN",
          count: 212,
          means: "Written or not: the clients find out by repeating it with the same idempotency key.",
        },
      ],
    },
    slow: slow(
      "Since 03:11:40 nothing is answered but stale reads. Before that, 8 of the 10 slowest waited for the disk of node2.",
      "Two nodes must have a write on disk before it is answered. With node3 down these were node1 and node2, and node2 took 43 ms.",
      [
        ["03:04:51", "put", "orders/…", "node1", 44.8, "disk of node2", 0.95],
        ["03:07:12", "txn, 3 keys", "carts/…", "node2", 41.3, "disk of node2", 0.93],
        ["02:59:36", "put", "orders/…", "node1", 39, "disk of node2", 0.94],
        ["03:10:02", "put", "sessions/…", "node1", 37.7, "disk of node2", 0.95],
        ["02:53:20", "put", "orders/…", "node2", 31.2, "disk of node1", 0.9],
      ],
      [
        ["node1", "taken in", 0, 0.2],
        ["node1", "put in order", 0.2, 0.3],
        ["node1", "written to disk", 0.5, 1.2],
        ["node2", "written to disk", 0.9, 42.7, true],
        ["node1", "applied", 43.8, 0.4],
        ["node1", "answered", 44.2, 0.6],
      ],
    ),
    changes: [change(at("03:11:40"), "node1", "", "fewer than 2 nodes are online", null), ...quiet.changes.slice(0, 2)],
    load: [0.04, 0.61],
  },
};

const VOTERS = Array.from({ length: 7 }, (_, n) => nameOf(n + 1));

export const bft: State = {
  overview: {
    ...healthy,
    verdict: "degraded",
    level: "warn",
    headline: "Works, but node6 does not vote",
    summary: "Reads and writes work. 1 of the 2 faulty nodes that this cluster can bear is used up.",
    since_unix_ms: at("02:47:10"),
    findings: [
      reason(
        "DISK_STALL",
        "The disk of node6 stands still",
        "node6 answers, but its disk has finished no write since 02:47:10. A node votes only for what its disk has. The others pass over its turn to propose.",
        [
          ["Look at the disk, on node6:", "dmesg | tail -30; iostat -x 1 3"],
          ["See what the node says of itself:", `maree-db-cli --endpoint ${addressOf(6)} node status`],
        ],
        { node: "node6", runbook: "docs/runbooks/disk-fault.md" },
      ),
    ],
    spare: {
      nodes: 1,
      headline: "1 node",
      text: "crashed, broken or hostile. 5 of 7 must agree, and 6 do",
      marks: ["needed", "needed", "needed", "needed", "needed", "down", "spare"],
    },
    load: { share: 0.52, text: "Busiest part now: consensusd on node4" },
    disk: {
      headline: "11 months",
      text: "until node7 is full, at the growth of the last 7 days. 283 GB are free there.",
      node: "node7",
      free_bytes: 283e9,
      full_in_s: 28_500_000,
    },
    write_path: {
      text: "The disk of node6 stands still. Writes do not wait for it: the other 6 are enough.",
      steps: [
        { name: "admit", title: "Taken in", place: "gatewayd" },
        { name: "forward", title: "Waits for its turn", place: "consensusd" },
        { name: "order", title: "Voted on, twice", place: "network and disks" },
        { name: "disk", title: "Written to disk", place: "storaged" },
        { name: "apply", title: "Applied", place: "storaged" },
      ],
      nodes: nodeSteps(
        VOTERS,
        [
          [0.3, 0.3, 0.2, 0.3, 0.3, 0.3, 0.2],
          [14, 15, 14, 13, 15, null, 14],
          [38, 39, 37, 41, 38, null, 38],
          [1.2, 1.1, 1.2, 1.1, 1.2, [null, 1.1], 1.2],
          [0.5, 0.5, 0.5, 0.4, 0.5, null, 0.5],
        ],
        [59, 60, 61, 62, 63, null, 65],
        [2.2, 2.2, 2.2, 2.2, 2.2, null, 2.2],
      ),
    },
    nodes: VOTERS.map((_, k) => {
      const n = k + 1;
      const common = {
        leads: false,
        state_text: "ok",
        lag_ms: 4 + (n % 3),
        requests_per_s: 640 + 23 * ((n * 3) % 5),
        write_us: (58 + n) * 1000,
      };
      const stuck = {
        state: "unsteady",
        state_text: "disk stands still",
        lag_ms: 1_624_000,
        write_us: null,
        disk_us: null,
        ring_share: 0.88,
        stands_out: ["lag_ms", "ring_share"],
      };
      return node(n, n === 6 ? { ...common, ...stuck } : common);
    }),
    partitions: {
      text: "All keys are in one partition, as always in this mode. 6 of its 7 copies are up to date.",
      items: [
        partition(
          VOTERS.map((name) =>
            copy(name, name === "node6" ? "behind" : "follows", name === "node6" ? "copy, 27 min behind" : "copy, 3.1 GB"),
          ),
          { bytes: 3.1e9 },
        ),
      ],
    },
    links: links(VOTERS),
    tamperlock: { state: "on", text: "The 6 copies that vote have the same history, up to write 12,004,118, 0.4 s ago." },
    chains: soundChains(VOTERS),
    bft: { state: "on", text: "On: 5 of 7 validators decide each block, and 2 may lie." },
    votes: votes(VOTERS, "node6"),
  },
  story: {
    ...quiet,
    reads: () => 1960,
    writes: () => 2140,
    durations: (time) =>
      Math.abs(time - at("02:47:20")) < 20_000
        ? [
            [0.6, 26, 0.3],
            [0.4, 420, 0.4],
          ]
        : [
            [0.9, 25, 0.26],
            [0.1, 42, 0.25],
          ],
    leaders: [],
    marks: [mark("node6", "stalled_disk", "02:47:10")],
    events: [event("02:47:10", "node6 stopped voting. Three rounds failed while it was its turn, then it was passed over.")],
    slow: slow(
      "8 of the 10 slowest fell into the rounds that failed at 02:47, when it was node6's turn.",
      "It was node6's turn to propose, and it said nothing. The others waited for it, then node7 proposed.",
      [
        ["02:47:12", "put", "ledger/…", "node2", 912, "round of node6 failed", 0.93],
        ["02:47:11", "put", "ledger/…", "node5", 884, "round of node6 failed", 0.93],
        ["02:47:12", "txn, 2 keys", "ledger/…", "node1", 861, "round of node6 failed", 0.92],
        ["02:47:14", "put", "ledger/…", "node7", 640, "round of node6 failed", 0.9],
        ["02:47:14", "put", "accounts/…", "node3", 633, "round of node6 failed", 0.9],
      ],
      [
        ["node2", "taken in", 0, 0.4],
        ["node6", "its turn, silent", 0.4, 848, true],
        ["node7", "proposed", 849, 9],
        ["5 of 7", "first vote", 858, 17],
        ["5 of 7", "second vote", 875, 19],
        ["node2", "applied", 894, 14],
        ["node2", "answered", 908, 4],
      ],
    ),
    changes: [],
    load: [0.52, 0.68],
  },
};

const CAUSE = "it differs from the majority from the write of revision 471221083914305536 on (leaf 88371002, log entry 88371005)";
const HEALING = "it gets a new copy from node2, 4.2 GB so far";
const quarantine = {
  cause: "outvoted",
  cause_text: CAUSE,
  difference: null,
  since_unix_ms: at("03:12:06"),
  healing: "copying",
  healing_text: HEALING,
};

export const mismatch: State = {
  story: quiet,
  overview: {
    ...healthy,
    verdict: "degraded",
    level: "warn",
    headline: "Works, but the copy on node3 is in quarantine",
    summary: "Reads and writes work. No copy is to spare.",
    since_unix_ms: at("03:12:06"),
    findings: [
      reason(
        "CHAIN_MISMATCH",
        "The copy on node3 differs",
        `It answers no read from this copy and leads nothing, since ${CAUSE}; ${HEALING}.`,
        [
          ["See what differs, and since when:", "maree-db-cli tamperlock status"],
          ["Look for faults of disk and memory, and for who was there, on node3:", "dmesg | tail -30; last | head"],
        ],
        { node: "node3" },
      ),
    ],
    spare: { nodes: 0, headline: "No node", text: "2 of 3 are needed", marks: ["needed", "needed", "unsteady"] },
    nodes: [node(1), node(2), node(3, { state: "unsteady", state_text: "in quarantine" })],
    tamperlock: { state: "alarm", text: "The copy on node3 is in quarantine." },
    chains: [
      ...soundChains(NAMES).slice(0, 1),
      chain(1, [chainCopy("node1"), chainCopy("node2"), chainCopy("node3", { agreement: "quarantined", size: 88_371_019, quarantine })]),
    ],
  },
};
