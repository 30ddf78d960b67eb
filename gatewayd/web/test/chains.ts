// Made-up chains.
import type { Chain, ChainCopy } from "../src/api";
import { at } from "./time";

const SIZE = 88_371_440;
const ROOT = "q83vEjRWeJCrze8SNFZ4kKvN7xI0VniQq83vEjRWeJA=";

export const chainCopy = (node: string, more: Partial<ChainCopy> = {}): ChainCopy => ({
  node,
  is_voter: true,
  agreement: "equal",
  size: SIZE,
  root: ROOT,
  key: "",
  signed_head: "",
  signed_seal: "",
  seal_size: SIZE - 900_000,
  is_sealing: false,
  is_unconfirmed: false,
  quarantine: null,
  last_rebuild: null,
  ...more,
});

export const chain = (group: number, nodes: ChainCopy[]): Chain => ({
  group,
  kind: group === 0 ? "meta" : "data",
  origin: `maree-db/payments/${group}`,
  size: SIZE,
  root: ROOT,
  since_revision: "468000000000000000",
  oldest_leaf: 87_029_248,
  seal: { size: SIZE - 900_000, revision: "471219000000000000", at_unix_ms: at("01:00:03"), root: ROOT, agreeing: nodes.length },
  mismatch: null,
  nodes,
  agreeing: nodes.filter((copy) => copy.agreement === "equal").length,
});

/** The chains of a cluster whose copies agree. */
export const soundChains = (names: string[]): Chain[] => {
  const copies = names.map((name) => chainCopy(name));
  return [chain(0, copies), chain(1, copies)];
};
