// The first line of the page: the node's own words, or that there are none.
import type { Overview, Reason, Step } from "../api";
import type { Seen } from "../feed/feed";
import { clock, lasted } from "../format";
import { pageOf } from "../ui/address";

export interface Says {
  /** ok, warn, bad or unknown. */
  level: string;
  headline: string;
  summary: string;
  since: number | null;
  findings: Reason[];
}

const SIGNS: Record<string, string> = { ok: "✓", warn: "▲", bad: "✕" };

export function says(seen: Seen): Says {
  const { overview, silentFor, problem } = seen;
  if (overview && silentFor === 0) return { ...overview, since: overview.since_unix_ms };
  const nothing = { level: "unknown", since: null, findings: [] };
  if (!overview) {
    if (silentFor === 0 && !problem)
      return { ...nothing, headline: "Asking this node", summary: "The state of the cluster comes in a moment." };
    const summary = problem || "Nothing has come from it yet. This page keeps asking.";
    return { ...nothing, headline: "This node does not tell how the cluster is", summary };
  }
  const node = overview.observed_by;
  return {
    ...nothing,
    headline: `No word from ${node} for ${lasted(silentFor)}`,
    summary: `What you see below was true at ${clock(overview.at_unix_ms)}. Whether it still is, nobody knows here.`,
    findings: [lookElsewhere(overview)],
  };
}

// The page cannot ask other nodes itself: a browser lets it talk to its own node only.
function lookElsewhere({ observed_by: node, nodes }: Overview): Reason {
  const steps = nodes.flatMap((other): Step[] => {
    const link = other.name !== node && other.state !== "down" && other.state !== "silent" && pageOf(other.rest_addr);
    return link ? [{ text: `Look from ${other.name}:`, command: "", link }] : [];
  });
  const means = `It goes on by itself as soon as ${node} answers.${steps.length > 0 ? " Until then another node tells how the cluster is." : ""}`;
  const headline = `This page keeps asking ${node}`;
  return { code: "", message: "", level: "info", node, since_unix_ms: null, headline, means, steps: steps.slice(0, 4), runbook: "" };
}

/** What the browser's tab shows: the sign first, since there is room for little more. */
export function tabTitle({ level, headline }: Says, overview: Overview | null): string {
  return `${SIGNS[level] ?? "?"} ${overview?.title || "Maree-DB"} – ${headline}`;
}
