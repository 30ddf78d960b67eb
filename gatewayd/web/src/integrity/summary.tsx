// Shows the TamperLock chains of all partitions, one per row, starting with those that have the fewest confirmed replicas.
import { useState } from "preact/hooks";
import type { Chain } from "../api.ts";
import { ETCD_GROUP } from "../etcd/group.ts";
import { formatTimestamp } from "../format.ts";
import { Icon } from "../ui/icon.tsx";
import { Scroll } from "../ui/scroll.tsx";
import { ShowMore } from "../ui/show-more.tsx";

const MAX_ROWS = 8;

const unconfirmed = (chain: Chain) => chain.nodes.length - chain.agreeing;

export function ChainSummary({ chains, now }: { chains: Chain[]; now: number }) {
  const [showAll, setShowAll] = useState(false);
  const rows = [...chains].sort((a, b) => unconfirmed(b) - unconfirmed(a)).slice(0, showAll ? undefined : MAX_ROWS);
  return (
    <div class="chain">
      <Scroll label="Chains of the partitions">
        <table>
          <thead>
            <tr>
              <th scope="col">Partition</th>
              <th scope="col">Consistent replicas</th>
              <th scope="col">Last seal</th>
            </tr>
          </thead>
          <tbody>
            {rows.map((chain) => (
              <tr key={chain.group}>
                <th scope="row">{chain.group === ETCD_GROUP ? "etcd" : chain.group}</th>
                <td>
                  <span class="state">
                    <Icon of={chain.mismatch ? "bad" : unconfirmed(chain) > 0 ? "unknown" : "ok"} />
                    {chain.agreeing} of {chain.nodes.length}
                  </span>
                </td>
                <td>{chain.seal ? formatTimestamp(chain.seal.at_unix_ms, now) : <span class="soft">none</span>}</td>
              </tr>
            ))}
          </tbody>
        </table>
      </Scroll>
      {(showAll || rows.length < chains.length) && (
        <ShowMore isExpanded={showAll} expand={setShowAll}>
          Show {chains.length - rows.length} more
        </ShowMore>
      )}
    </div>
  );
}
