// Lists a small number of partitions and their replicas.
import type { Copy, Partition } from "../api.ts";
import { bytes, count } from "../format.ts";
import { Scroll } from "../ui/scroll.tsx";

const replicaClass = (state: string) =>
  state === "leads" ? "leads" : state === "follows" ? "follower" : state === "down" ? "" : "lagging";

/** Lists the replicas of a cluster that has one partition. */
export function Replicas({ replicas }: { replicas: Copy[] }) {
  const hasLagging = replicas.some((replica) => replicaClass(replica.state) === "lagging");
  return (
    <>
      <dl class="replicas">
        {replicas.map((replica) => (
          <div key={replica.node}>
            <dt title={replica.node}>{replica.node}</dt>
            <dd>
              <i aria-hidden="true" class={replicaClass(replica.state)} />
              {replica.text}
            </dd>
          </div>
        ))}
      </dl>
      <p class="legend">
        {replicas.some((replica) => replica.state === "leads") && <span class="leads">leader</span>}
        <span class="follower">replica</span>
        {hasLagging && <span class="lagging">not up to date</span>}
      </p>
    </>
  );
}

/** Formats a partition's key range. */
export const keyRange = ({ start, end }: Partition): string =>
  start || end ? `${start || "first key"} to ${end || "last key"}` : "all keys";

export function Rows({ items }: { items: Partition[] }) {
  return (
    <Scroll label="Partitions">
      <table>
        <thead>
          <tr>
            <th scope="col" class="num">
              ID
            </th>
            <th scope="col">Key range</th>
            <th scope="col">Leader</th>
            <th scope="col">Other replicas</th>
            <th scope="col" class="num">
              Size
            </th>
            <th scope="col" class="num">
              Writes/s
            </th>
          </tr>
        </thead>
        <tbody>
          {items.map((item) => (
            <tr key={item.id}>
              <th scope="row" class="num">
                {item.id}
              </th>
              <td class="key-range">{keyRange(item)}</td>
              <td>{item.leader ?? <b class="bad">✕ none</b>}</td>
              <td>
                {item.copies
                  .filter((replica) => replica.state !== "leads")
                  .map((replica) => (
                    <span key={replica.node} class={replica.state === "follows" ? "replica" : "replica warn"}>
                      {replica.node}
                      {replica.state !== "follows" && ` ▲ ${replica.text || replica.state}`}
                    </span>
                  ))}
              </td>
              <td class="num">{item.bytes === null ? "" : bytes(item.bytes)}</td>
              <td class="num">{item.writes_per_s === null ? "" : count(item.writes_per_s)}</td>
            </tr>
          ))}
        </tbody>
      </table>
    </Scroll>
  );
}
