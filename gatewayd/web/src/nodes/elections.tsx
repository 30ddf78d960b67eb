// When leadership changed, and why.
import type { LeaderChange } from "../api";
import { moment, took } from "../format";
import { Scroll } from "../ui/scroll";
import { Sheet } from "../ui/panel";

const MOST = 8;

interface Props {
  changes: LeaderChange[];
  /** Short names of the nodes. */
  names: Map<string, string>;
  now: number;
  /** Whether there are several partitions. */
  hasGroups: boolean;
}

export function LeaderChanges({ changes, names, now, hasGroups }: Props) {
  return (
    <Sheet id="leaders" title="Changes of leader">
      {changes.length === 0 ? (
        <p>None that this node knows of.</p>
      ) : (
        <Scroll label="Changes of leader">
          <table>
            <thead>
              <tr>
                <th scope="col">When</th>
                {hasGroups && (
                  <th scope="col" class="num">
                    Partition
                  </th>
                )}
                <th scope="col">From, to</th>
                <th scope="col">Why</th>
                <th scope="col" class="num">
                  Writes waited
                </th>
              </tr>
            </thead>
            <tbody>
              {changes.slice(0, MOST).map((change) => (
                <tr key={`${change.at_unix_ms} ${change.group}`}>
                  <td>{moment(change.at_unix_ms, now)}</td>
                  {hasGroups && <td class="num">{change.group}</td>}
                  <td class="whole">
                    {names.get(change.from) ?? (change.from || "?")} → {names.get(change.to) ?? (change.to || "nobody")}
                  </td>
                  <td>{change.reason}</td>
                  <td class="num">{change.pause_ms === null ? <span class="soft">unknown</span> : took(change.pause_ms * 1000)}</td>
                </tr>
              ))}
            </tbody>
          </table>
        </Scroll>
      )}
    </Sheet>
  );
}
