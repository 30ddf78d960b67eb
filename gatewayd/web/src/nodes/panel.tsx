// The node table, with outliers highlighted.
import { useState } from "preact/hooks";
import type { NodeOverview } from "../api.ts";
import { Panel } from "../ui/panel.tsx";
import { Scroll } from "../ui/scroll.tsx";
import { ShowMore } from "../ui/show-more.tsx";
import { Row } from "./row.tsx";

const HEADINGS = ["Replication lag", "Throughput (req/s)", "Write p99", "Disk write p99", "Free space"];
export const DAEMONS = ["gatewayd", "consensusd", "storaged"];
// In a larger cluster, only the nodes that need attention are listed at first.
export const MAX_ROWS = 10;

export function Nodes({ nodes, isBft, now }: { nodes: NodeOverview[]; isBft: boolean; now: number }) {
  const [showAll, setShowAll] = useState(false);
  const shown = showAll || nodes.length <= MAX_ROWS ? nodes : nodes.filter(needsAttention);
  const rest = nodes.length - shown.length;
  // With many partitions nearly every node is a leader, so only a sole leader is marked.
  const leaders = nodes.filter((node) => node.leads);
  return (
    <Panel id="nodes" title="Nodes" subtitle={versions(nodes)}>
      <Scroll label="Nodes">
        <table class="nodes">
          <thead>
            <tr>
              <th scope="col">Node</th>
              <th scope="col">Health</th>
              {HEADINGS.map((heading) => (
                <th key={heading} scope="col" class="num">
                  {heading}
                </th>
              ))}
              {DAEMONS.map((daemon) => (
                <th key={daemon} scope="col">
                  {daemon} uptime
                </th>
              ))}
              <th scope="col" class="num">
                IPC ring usage
              </th>
            </tr>
          </thead>
          <tbody>
            {shown.map((node) => (
              <Row key={node.name} node={node} daemons={DAEMONS} isLeader={leaders.length === 1 && leaders[0] === node} now={now} />
            ))}
          </tbody>
        </table>
      </Scroll>
      {(showAll || rest > 0) && (
        <ShowMore isExpanded={showAll} expand={setShowAll}>
          Show the other {rest} nodes, all healthy
        </ShowMore>
      )}
      <p class="note">
        Throughput counts a request at the node that received it from a client. <code>cluster monitor</code> counts a write at{" "}
        {isBft ? "every validator" : "the leader that commits it"}.
      </p>
    </Panel>
  );
}

const needsAttention = (node: NodeOverview) =>
  node.state !== "ok" || node.stands_out.length > 0 || node.daemons.some((daemon) => daemon.state !== "running");

function versions(nodes: NodeOverview[]): string {
  const byVersion = new Map<string, string[]>();
  for (const { name, version } of nodes) if (version) byVersion.set(version, [...(byVersion.get(version) ?? []), name]);
  const ranked = [...byVersion].toSorted(([, one], [, other]) => other.length - one.length);
  if (ranked.length === 0) return "";
  if (ranked.length === 1) return `${nodes.length > 1 ? "All nodes run" : "The node runs"} version ${ranked[0]?.[0]}.`;
  return `${ranked.map(([version, names], index) => `${index > 0 && names.length < 4 ? names.join(", ") : names.length} ${names.length === 1 ? "runs" : "run"} version ${version}`).join(", ")}.`;
}
