// Made-up votes.
import type { BftStatus, Validator } from "../src/api";
import { NOW } from "./time";

const HEIGHT = 1_206_944;

const validator = (name: string, votes: boolean): Validator => ({
  name,
  key: name,
  state: votes ? "voting" : "abstains",
  state_text: votes ? "votes" : "does not vote: its disk takes no more blocks",
  height: votes ? HEIGHT : HEIGHT - 31_208,
  has_prevoted: votes,
  has_precommitted: false,
  last_heights: Array.from({ length: 100 }, () => votes),
  votes_missed: votes ? 0 : 31_208,
  faults: 0,
  is_passed_over: !votes,
  evidence: null,
});

/** The votes of these validators, of which one abstains. */
export const votes = (names: string[], abstains: string): BftStatus => ({
  schema_version: 1,
  state: "on",
  text: "",
  observed_by: "node1",
  cluster_id: null,
  genesis: "",
  quorum: 5,
  tolerance: 2,
  has_quorum: true,
  is_safe: true,
  height: HEIGHT,
  block: "",
  block_unix_ms: NOW,
  block_round: 0,
  round: 0,
  proposer: "node3",
  rounds_failed: 33,
  blocks: 880_412,
  commands: 91_000_000,
  validators: names.map((name) => validator(name, name !== abstains)),
  guards: [],
  pending: [{ text: "add node8 at 10.0.0.8:7001 in the place of node6", approved_by: ["node1", "node2"] }],
});
