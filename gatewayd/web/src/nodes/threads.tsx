// The CPU usage of each node's threads, by daemon.
import { useState } from "preact/hooks";
import type { NodeOverview, ThreadOverview } from "../api.ts";
import { percent } from "../format.ts";
import { Panel } from "../ui/panel.tsx";
import { Scroll } from "../ui/scroll.tsx";
import { ShowMore } from "../ui/show-more.tsx";
import { DAEMONS, MAX_ROWS } from "./panel.tsx";

// A thread cannot use more than one core, so from here on it is about to limit its node.
const SATURATED_PERMILLE = 900;

const busiest = (node: NodeOverview) => Math.max(0, ...node.threads.map((thread) => thread.cpu_permille));

export function Threads({ nodes }: { nodes: NodeOverview[] }) {
  const [showAll, setShowAll] = useState(false);
  const reporting = nodes.filter((node) => node.threads.length > 0);
  if (reporting.length === 0) return null;
  // The rows keep the order of the node table, so that they do not jump with each update.
  const top = reporting.toSorted((one, other) => busiest(other) - busiest(one)).slice(0, MAX_ROWS);
  const shown = showAll ? reporting : reporting.filter((node) => top.includes(node));
  const rest = reporting.length - shown.length;
  return (
    <Panel id="threads" title="Thread utilisation" subtitle="100 % is one core. Idle threads are omitted.">
      <Scroll label="Thread utilisation">
        <table class="nodes threads">
          <thead>
            <tr>
              <th scope="col">Node</th>
              {DAEMONS.map((daemon) => (
                <th key={daemon} scope="col">
                  {daemon}
                </th>
              ))}
            </tr>
          </thead>
          <tbody>
            {shown.map((node) => (
              <tr key={node.name}>
                <th scope="row" class="wide">
                  <b>{node.name}</b>
                </th>
                {DAEMONS.map((daemon) => (
                  <Daemon key={daemon} name={daemon} threads={node.threads.filter((thread) => thread.daemon === daemon)} />
                ))}
              </tr>
            ))}
          </tbody>
        </table>
      </Scroll>
      {(showAll || rest > 0) && (
        <ShowMore isExpanded={showAll} expand={setShowAll}>
          Show {rest} less busy {rest === 1 ? "node" : "nodes"}
        </ShowMore>
      )}
    </Panel>
  );
}

function Daemon({ name, threads }: { name: string; threads: ThreadOverview[] }) {
  if (threads.length === 0) return <td class="secondary soft">unknown</td>;
  return (
    <td class="wide" data-label={name}>
      <ul>
        {threads.map(({ name, cpu_permille }) => {
          const usage = percent(cpu_permille / 1000);
          return (
            <li key={name}>
              {name} {cpu_permille >= SATURATED_PERMILLE ? <b class="warn">▲ {usage}</b> : <b>{usage}</b>}
            </li>
          );
        })}
      </ul>
    </td>
  );
}
