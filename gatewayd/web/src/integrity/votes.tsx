// Shows each validator's state and vote counts in BFT mode.
import type { BftStatus, Validator } from "../api.ts";
import { Icon } from "../ui/icon.tsx";
import { Panel } from "../ui/panel.tsx";
import { Scroll } from "../ui/scroll.tsx";

const ICONS = new Map([
  ["voting", "ok"],
  ["silent", "down"],
  ["abstains", "warn"],
  ["faulty", "bad"],
  ["lied", "bad"],
]);
// The number of recent heights for which a node retains votes.
const HEIGHTS = 100;

const number = (value: number) => value.toLocaleString("en");
const counted = (value: number, noun: string) => `${number(value)} ${noun}${value === 1 ? "" : "s"}`;

export function Votes({ votes, names }: { votes: BftStatus; names: Map<string, string> }) {
  const name = (node: string) => names.get(node) ?? node;
  const now = votes.round === null ? "No block is pending." : `Now in round ${votes.round}.`;
  return (
    <Panel id="votes" title="BFT consensus votes">
      <p class="summary">
        Block {number(votes.height)} was decided in round {votes.block_round}. {now}
        {votes.proposer && ` The proposer is ${name(votes.proposer)}.`}
      </p>
      <div class="chain">
        <Scroll label="Validators">
          <table>
            <thead>
              <tr>
                <th scope="col">Validator</th>
                <th scope="col">State</th>
                <th scope="col">Votes in recent blocks</th>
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
          A block needs {votes.quorum} of {votes.validators.length} votes. Since consensusd on {name(votes.observed_by)} started:{" "}
          {counted(votes.blocks, "block")}, {counted(votes.rounds_failed, "failed round")}.
        </p>
        {votes.pending.map(({ text, approved_by: approvers }) => (
          <p key={text}>
            Awaiting approval ({approvers.length} of {votes.quorum}): {text}.
          </p>
        ))}
      </div>
    </Panel>
  );
}

function Row({ validator, name }: { validator: Validator; name: string }) {
  const step = validator.has_precommitted ? "Has precommitted." : validator.has_prevoted ? "Has prevoted." : "";
  return (
    <tr>
      <th scope="row">{name}</th>
      <td title={step}>
        <span class="state">
          <Icon of={ICONS.get(validator.state) ?? "unknown"} />
          {validator.state_text}
        </span>
        {validator.is_passed_over && <small>Skipped as proposer.</small>}
      </td>
      <td>
        <span class="votes">
          {validator.last_heights.filter(Boolean).length} of {validator.last_heights.length}
          <Heights voted={validator.last_heights} />
        </span>
      </td>
      <td class="num">{number(validator.votes_missed)}</td>
    </tr>
  );
}

// The newest block is on the right. A missed vote has a shorter bar, so that colour is not the only cue.
function Heights({ voted }: { voted: boolean[] }) {
  const bars = (wanted: boolean, top: number) =>
    voted.map((has, age) => (has === wanted ? `M${HEIGHTS - age} ${top}h-1V14h1z` : "")).join("");
  return (
    <svg class="heights" viewBox={`0 0 ${HEIGHTS} 14`} preserveAspectRatio="none" aria-hidden="true">
      <path d={bars(true, 0)} />
      <path d={bars(false, 11)} class="missed" />
    </svg>
  );
}
