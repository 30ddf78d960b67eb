// A few partitions in words.
import type { Copy, Partition } from "../api";
import { bytes, count } from "../format";
import { Scroll } from "../ui/scroll";

const holds = (state: string) => (state === "leads" ? "leads" : state === "follows" ? "holds" : state === "down" ? "" : "partly");

/** The copies of the only partition. */
export function Copies({ copies }: { copies: Copy[] }) {
  const isPartly = copies.some((copy) => holds(copy.state) === "partly");
  return (
    <>
      <dl class="copies">
        {copies.map((copy) => (
          <div key={copy.node}>
            <dt title={copy.node}>{copy.node}</dt>
            <dd>
              <i aria-hidden="true" class={holds(copy.state)} />
              {copy.text}
            </dd>
          </div>
        ))}
      </dl>
      <p class="key">
        {copies.some((copy) => copy.state === "leads") && <span class="leads">leads</span>}
        <span class="holds">has a copy</span>
        {isPartly && <span class="partly">not up to date</span>}
      </p>
    </>
  );
}

/** From which key to which one. */
export const keys = ({ start, end }: Partition): string => (start || end ? `${start || "first key"} to ${end || "last key"}` : "all keys");

export function Rows({ items }: { items: Partition[] }) {
  return (
    <Scroll label="Partitions">
      <table>
        <thead>
          <tr>
            <th scope="col" class="num">
              Number
            </th>
            <th scope="col">Keys</th>
            <th scope="col">Leader</th>
            <th scope="col">Other copies</th>
            <th scope="col" class="num">
              Size
            </th>
            <th scope="col" class="num">
              Writes a second
            </th>
          </tr>
        </thead>
        <tbody>
          {items.map((item) => (
            <tr key={item.id}>
              <th scope="row" class="num">
                {item.id}
              </th>
              <td>{keys(item)}</td>
              <td>{item.leader ?? <b class="bad">✕ nobody</b>}</td>
              <td>
                {item.copies
                  .filter((copy) => copy.state !== "leads")
                  .map((copy) => (
                    <span key={copy.node} class={copy.state === "follows" ? "copy" : "copy warn"}>
                      {copy.node}
                      {copy.state !== "follows" && ` ▲ ${copy.text || copy.state}`}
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
