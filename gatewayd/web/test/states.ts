// Ten states of a cluster, as the documents that a node would answer. All of it is made up.
import type { History, Overview } from "../src/api";
import { history, type Story } from "./history";
import { crowd } from "./many";
import { addressOf, reason } from "./overview";
import { overview as healthy, story as quiet } from "./three";
import { bft, mismatch, nodeDown, noQuorum, restarting } from "./trouble";

export interface State {
  overview: Overview;
  story: Story;
}

export type Name = "healthy" | "restarting" | "node-down" | "no-quorum" | "bft" | "large" | "forming" | "cut-off" | "stale" | "mismatch";

// What a node answers that knows nothing of the others.
const bare = {
  has_details: false,
  spare: null,
  load: null,
  disk: null,
  write_path: null,
  nodes: [],
  partitions: null,
  links: [],
  tamperlock: null,
  chains: [],
  bft: null,
  licence: "",
};

export const STATES: Record<Name, State> = {
  healthy: { overview: healthy, story: quiet },
  restarting,
  "node-down": nodeDown,
  "no-quorum": noQuorum,
  bft,
  large: crowd,
  forming: {
    story: quiet,
    overview: {
      ...healthy,
      ...bare,
      cluster_id: null,
      verdict: "forming",
      level: "unknown",
      headline: "The cluster is forming: node3 is awaited",
      summary: "node1 and node2 have found each other. Reads and writes begin once all 3 have agreed.",
      findings: [
        reason(
          "",
          `node3 (${addressOf(3)}:7001) has not answered yet`,
          "Start it, or correct cluster.peers on node1 and node2 if that is not its address.",
          [["On node3:", "systemctl start mareedb"]],
        ),
      ],
    },
  },
  "cut-off": {
    story: quiet,
    overview: {
      ...healthy,
      ...bare,
      observed_by: "node3",
      verdict: "no_quorum",
      level: "bad",
      headline: "You look through node3, and it is cut off",
      summary: "It has heard nobody for 40 s. The others may well work without it: look from one of them.",
      findings: [
        reason(
          "NO_QUORUM",
          "Neither node1 nor node2 can be reached from here",
          "When both fall silent in one moment, it is nearly always the network of the node that says so.",
          [
            ["See it from node1:", `http://${addressOf(1)}:8080/cluster`],
            ["On node3:", `ip -br addr; ping -c 3 ${addressOf(1)}`],
          ],
        ),
      ],
    },
  },
  // What the node told before it fell silent: the page finds the rest out by itself.
  stale: { overview: healthy, story: quiet },
  mismatch,
};

export const historyOf = (state: State, window: string): History => history(state.story, window);
