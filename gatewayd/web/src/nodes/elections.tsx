// The leader election history.
import type { LeaderChange } from "../api.ts";
import { ETCD_GROUP } from "../etcd/group.ts";
import { formatLatency, formatTimestamp } from "../format.ts";
import { Panel } from "../ui/panel.tsx";
import { Scroll } from "../ui/scroll.tsx";

const MAX_ROWS = 8;
const GROUP_NAMES: Record<number, string> = { 0: "meta", [ETCD_GROUP]: "etcd" };

interface Props {
  changes: LeaderChange[];
  /** Short names of the nodes. */
  names: Map<string, string>;
  now: number;
  /** Whether the elections may belong to several groups. */
  hasGroups: boolean;
}

export function Elections({ changes, names, now, hasGroups }: Props) {
  const name = (node: string) => names.get(node) ?? node;
  return (
    <Panel id="leaders" title="Leader elections">
      {changes.length === 0 ? (
        <p>This node has no record of an election.</p>
      ) : (
        <Scroll label="Leader elections">
          <table>
            <thead>
              <tr>
                <th scope="col">Time</th>
                {hasGroups && (
                  <th scope="col" class="num">
                    Partition
                  </th>
                )}
                <th scope="col">Leader</th>
                <th scope="col">Reason</th>
                <th scope="col" class="num">
                  Write pause
                </th>
              </tr>
            </thead>
            <tbody>
              {changes.slice(0, hasGroups ? undefined : MAX_ROWS).map((change) => (
                <tr key={`${change.at_unix_ms} ${change.group}`}>
                  <td>{formatTimestamp(change.at_unix_ms, now)}</td>
                  {hasGroups && <td class="num">{GROUP_NAMES[change.group] ?? change.group}</td>}
                  <td class="nowrap">
                    {change.from === change.to ? `${name(change.to)} again` : `${name(change.from) || "?"} → ${name(change.to) || "none"}`}
                  </td>
                  <td>{change.reason}</td>
                  <td class="num">
                    {change.pause_ms === null ? <span class="soft">unknown</span> : formatLatency(change.pause_ms * 1000)}
                  </td>
                </tr>
              ))}
            </tbody>
          </table>
        </Scroll>
      )}
    </Panel>
  );
}
