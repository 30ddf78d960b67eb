// One row for each node; what differs is marked.
import { useState } from "preact/hooks";
import type { NodeOverview } from "../api";
import { Scroll } from "../ui/scroll";
import { Sheet } from "../ui/panel";
import { Row } from "./row";

const HEADINGS = ["Behind by", "Requests a second", "99 % of writes", "99 % of disk writes", "Free on disk"];
const DAEMONS = ["gatewayd", "consensusd", "storaged"];
// More than that are read only if they have something to tell.
const MOST = 10;

export function Nodes({ nodes, now }: { nodes: NodeOverview[]; now: number }) {
  const [all, setAll] = useState(false);
  const shown = all || nodes.length <= MOST ? nodes : nodes.filter(tells);
  const rest = nodes.length - shown.length;
  // With many partitions nearly every node leads some.
  const leaders = nodes.filter((node) => node.leads);
  return (
    <Sheet id="nodes" title="Nodes" about={versions(nodes)}>
      <Scroll label="Nodes">
        <table class="nodes">
          <thead>
            <tr>
              <th scope="col">Node</th>
              <th scope="col">State</th>
              {HEADINGS.map((heading) => (
                <th key={heading} scope="col" class="num">
                  {heading}
                </th>
              ))}
              {DAEMONS.map((daemon) => (
                <th key={daemon} scope="col">
                  {daemon} up
                </th>
              ))}
              <th scope="col" class="num">
                Fullest ring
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
      {rest > 0 && (
        <button type="button" class="plain" onClick={() => setAll(true)}>
          Show the other {rest} nodes, all ok
        </button>
      )}
    </Sheet>
  );
}

const tells = (node: NodeOverview) =>
  node.state !== "ok" || node.stands_out.length > 0 || node.daemons.some((daemon) => daemon.state !== "running");

function versions(nodes: NodeOverview[]): string {
  const by = new Map<string, string[]>();
  for (const { name, version } of nodes) if (version) by.set(version, [...(by.get(version) ?? []), name]);
  const most = [...by].toSorted(([, one], [, other]) => other.length - one.length);
  if (most.length === 0) return "";
  if (most.length === 1) return `${nodes.length > 1 ? "All run" : "It runs"} version ${most[0]?.[0]}.`;
  return `${most.map(([version, names], at) => `${at > 0 && names.length < 4 ? names.join(", ") : names.length} ${names.length === 1 ? "runs" : "run"} version ${version}`).join(", ")}.`;
}
