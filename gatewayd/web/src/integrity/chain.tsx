// Shows a group's TamperLock chain: each replica's progress, and any quarantine or rebuild.
import type { Chain, ChainCopy } from "../api.ts";
import { ETCD_GROUP } from "../etcd/group.ts";
import { formatTimestamp } from "../format.ts";
import { Icon } from "../ui/icon.tsx";
import { Scroll } from "../ui/scroll.tsx";

// The icon and label of each agreement state.
const AGREEMENTS = new Map([
  ["equal", ["ok", "consistent"]],
  ["behind", ["ok", "consistent, lagging"]],
  ["differs", ["bad", "diverged"]],
  ["quarantined", ["warn", "quarantined"]],
]);
const UNKNOWN = ["unknown", "not compared recently"];

interface Props {
  chain: Chain;
  /** Short names of the nodes. */
  names: Map<string, string>;
  now: number;
}

/** Returns whether a chain has a mismatch, a quarantined replica or a past rebuild. */
export const hasIncident = (chain: Chain) =>
  chain.mismatch !== null || chain.nodes.some((replica) => replica.quarantine || replica.last_rebuild);

export function ChainReplicas({ chain, names, now }: Props) {
  const dataGroup = chain.group === ETCD_GROUP ? "the etcd group" : `partition ${chain.group}`;
  const title = `Replicas of ${chain.kind === "meta" ? "the meta group" : dataGroup}`;
  return (
    <div class="chain">
      <Scroll label={title}>
        <table>
          <thead>
            <tr>
              <th scope="col">{title}</th>
              <th scope="col">History</th>
              <th scope="col" class="num">
                Entries
              </th>
            </tr>
          </thead>
          <tbody>
            {chain.nodes.map((replica) => (
              <Row key={replica.node} replica={replica} name={names.get(replica.node) ?? replica.node} now={now} />
            ))}
          </tbody>
        </table>
      </Scroll>
      <p class="soft">{describeSeal(chain, now)}</p>
    </div>
  );
}

function Row({ replica, name, now }: { replica: ChainCopy; name: string; now: number }) {
  const [icon = "", label] = AGREEMENTS.get(replica.agreement) ?? UNKNOWN;
  const incident = describeIncident(replica, now);
  return (
    <tr>
      <th scope="row">{name}</th>
      <td>
        <span class="state">
          <Icon of={icon} />
          {label}
        </span>
        {incident && <small>{incident}</small>}
      </td>
      <td class="num">{replica.size > 0 ? replica.size.toLocaleString("en") : <span class="soft">unknown</span>}</td>
    </tr>
  );
}

function describeIncident({ quarantine, last_rebuild: rebuilt }: ChainCopy, now: number): string {
  if (quarantine) return `Since ${formatTimestamp(quarantine.since_unix_ms, now)}: ${quarantine.cause_text}; ${quarantine.healing_text}.`;
  return rebuilt ? `Rebuilt ${formatTimestamp(rebuilt.at_unix_ms, now)}: ${rebuilt.cause_text}.` : "";
}

function describeSeal({ seal, nodes }: Chain, now: number): string {
  if (!seal) return "The data has not been sealed yet.";
  const progress = nodes.some((replica) => replica.is_sealing) ? " Some nodes are still computing it." : "";
  return `Last seal: ${formatTimestamp(seal.at_unix_ms, now)}, matching on ${seal.agreeing} of ${nodes.length} replicas.${progress}`;
}
