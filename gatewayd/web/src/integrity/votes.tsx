// BFT mode: who votes, who has missed votes, and what is known against whom.
import type { BftStatus, Validator } from "../api";
import { Icon } from "../ui/icon";
import { Scroll } from "../ui/scroll";
import { Sheet } from "../ui/panel";

const SIGNS = new Map([
  ["voting", "ok"],
  ["silent", "down"],
  ["abstains", "warn"],
  ["faulty", "bad"],
  ["lied", "bad"],
]);
// The heights that a node remembers.
const HEIGHTS = 100;

const number = (value: number) => value.toLocaleString("en");

export function Votes({ votes, names }: { votes: BftStatus; names: Map<string, string> }) {
  const name = (node: string) => names.get(node) ?? node;
  const now = votes.round === null ? "Nothing is to be decided now." : `Now in round ${votes.round}.`;
  return (
    <Sheet id="votes" title="Votes">
      <p class="answer">
        Block {number(votes.height)} was decided in round {votes.block_round}. {now}
        {votes.proposer && ` It is the turn of ${name(votes.proposer)}.`}
      </p>
      <div class="chain">
        <Scroll label="Validators">
          <table>
            <thead>
              <tr>
                <th scope="col">Validator</th>
                <th scope="col">State</th>
                <th scope="col">Last blocks</th>
                <th scope="col" class="num">
                  Missed
                </th>
              </tr>
            </thead>
            <tbody>
              {votes.validators.map((validator) => (
                <Row key={validator.key} validator={validator} name={name(validator.name)} />
              ))}
            </tbody>
          </table>
        </Scroll>
        <p class="soft">
          As {name(votes.observed_by)} has seen it: {number(votes.blocks)} blocks, {number(votes.rounds_failed)} failed rounds.
        </p>
        {votes.pending.map(({ text, approved_by: by }) => (
          <p key={text}>
            Waits for approvals, {by.length} of {votes.quorum}: {text}.
          </p>
        ))}
      </div>
    </Sheet>
  );
}

function Row({ validator, name }: { validator: Validator; name: string }) {
  const step = validator.has_precommitted ? "Has precommitted." : validator.has_prevoted ? "Has prevoted." : "";
  return (
    <tr>
      <th scope="row">{name}</th>
      <td title={step}>
        <span class="state">
          <Icon of={SIGNS.get(validator.state) ?? "unknown"} />
          {validator.state_text}
        </span>
        {validator.is_passed_over && <small>Passed over as proposer.</small>}
      </td>
      <td>
        <Heights voted={validator.last_heights} />
      </td>
      <td class="num">{number(validator.votes_missed)}</td>
    </tr>
  );
}

// The newest block is on the right. A missed vote is a stub, so that colour only repeats it.
function Heights({ voted }: { voted: boolean[] }) {
  const bars = (wanted: boolean, top: number) =>
    voted.map((has, age) => (has === wanted ? `M${HEIGHTS - age} ${top}h-1V14h1z` : "")).join("");
  const label = `Voted for ${voted.filter(Boolean).length} of the last ${voted.length} blocks`;
  return (
    <svg class="heights" viewBox={`0 0 ${HEIGHTS} 14`} preserveAspectRatio="none" role="img" aria-label={label}>
      <path d={bars(true, 0)} />
      <path d={bars(false, 11)} class="missed" />
    </svg>
  );
}
