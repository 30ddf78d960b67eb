// Derives the page's headline: the node's verdict, or a notice that the node is not responding.
import type { Overview, Reason, Step } from "../api.ts";
import type { FeedState } from "../feed/feed.ts";
import { clock, formatDuration } from "../format.ts";
import { consoleUrl } from "../ui/address.ts";

export interface HealthStatus {
  /** ok, warn, bad or unknown. */
  level: string;
  headline: string;
  summary: string;
  since: number | null;
  findings: Reason[];
}

const SYMBOLS: Record<string, string> = { ok: "✓", warn: "▲", bad: "✕" };

export function healthStatus(feedState: FeedState): HealthStatus {
  const { overview, staleMs, overviewError } = feedState;
  if (overview && staleMs === 0) return { ...overview, since: overview.since_unix_ms };
  const base = { level: "unknown", since: null, findings: [] };
  if (!overview) {
    if (staleMs === 0 && !overviewError) return { ...base, headline: "Connecting", summary: "Loading the cluster status." };
    const summary = overviewError || "The node has not responded yet. This page retries automatically.";
    return { ...base, headline: "The cluster status is unavailable", summary };
  }
  const node = overview.observed_by;
  return {
    ...base,
    headline: `No response from ${node} for ${formatDuration(staleMs)}`,
    summary: `The data below is from ${clock(overview.at_unix_ms)} and may be out of date.`,
    findings: [reconnectNotice(overview)],
  };
}

// Links to the other nodes' consoles, because the browser allows this page to query only its own node.
function reconnectNotice({ observed_by: node, nodes }: Overview): Reason {
  const steps = nodes.flatMap((other): Step[] => {
    const link = other.name !== node && other.state !== "down" && other.state !== "silent" && consoleUrl(other.rest_addr);
    return link ? [{ text: `Open the console on ${other.name}:`, command: "", link }] : [];
  });
  const means = `Updates resume automatically when ${node} responds.${steps.length > 0 ? " In the meantime, use the console of another node." : ""}`;
  const headline = `Reconnecting to ${node}`;
  return { code: "", message: "", level: "info", node, since_unix_ms: null, headline, means, steps: steps.slice(0, 4), runbook: "" };
}

/** Returns the tab title. The status symbol comes first because tabs truncate their titles. */
export function tabTitle({ level, headline }: HealthStatus, overview: Overview | null): string {
  return `${SYMBOLS[level] ?? "?"} ${overview?.title || "Maree-DB"} – ${headline}`;
}
