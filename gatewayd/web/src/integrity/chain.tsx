// A group's chain: how far each copy has come, and what became of one that was wrong.
import type { Chain, ChainCopy } from "../api";
import { moment } from "../format";
import { Icon } from "../ui/icon";
import { Scroll } from "../ui/scroll";

// The sign of each agreement, and its word.
const SAYS = new Map([
  ["equal", ["ok", "the same"]],
  ["behind", ["ok", "the same, but behind"]],
  ["differs", ["bad", "differs"]],
  ["quarantined", ["warn", "in quarantine"]],
]);
const UNKNOWN = ["unknown", "not compared lately"];

interface Props {
  chain: Chain;
  /** Short names of the nodes. */
  names: Map<string, string>;
  now: number;
}

/** Whether a chain has more to tell than that all is well. */
export const tells = (chain: Chain) => chain.mismatch !== null || chain.nodes.some((copy) => copy.quarantine || copy.last_rebuild);

export function ChainCopies({ chain, names, now }: Props) {
  const title = chain.kind === "meta" ? "Copies of the meta group" : `Copies of partition ${chain.group}`;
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
            {chain.nodes.map((copy) => (
              <Row key={copy.node} copy={copy} name={names.get(copy.node) ?? copy.node} now={now} />
            ))}
          </tbody>
        </table>
      </Scroll>
      <p class="soft">{sealed(chain, now)}</p>
    </div>
  );
}

function Row({ copy, name, now }: { copy: ChainCopy; name: string; now: number }) {
  const [sign = "", word] = SAYS.get(copy.agreement) ?? UNKNOWN;
  const story = storyOf(copy, now);
  return (
    <tr>
      <th scope="row">{name}</th>
      <td>
        <span class="state">
          <Icon of={sign} />
          {word}
        </span>
        {story && <small>{story}</small>}
      </td>
      <td class="num">{copy.size > 0 ? copy.size.toLocaleString("en") : <span class="soft">unknown</span>}</td>
    </tr>
  );
}

function storyOf({ quarantine, last_rebuild: rebuilt }: ChainCopy, now: number): string {
  if (quarantine) return `Since ${moment(quarantine.since_unix_ms, now)}: ${quarantine.cause_text}; ${quarantine.healing_text}.`;
  return rebuilt ? `Rebuilt ${moment(rebuilt.at_unix_ms, now)}: ${rebuilt.cause_text}.` : "";
}

function sealed({ seal, nodes }: Chain, now: number): string {
  if (!seal) return "No seal of all data yet.";
  const goesOn = nodes.some((copy) => copy.is_sealing) ? " Nodes still compute it." : "";
  return `Last seal of all data: ${moment(seal.at_unix_ms, now)}, equal on ${seal.agreeing} of ${nodes.length}.${goesOn}`;
}
