// The steps of a write by nodes. Many nodes: those that stand out or are the slowest, then the most that any other one took.
import type { NodeSteps, StepTime, WritePath } from "../api";
import { inMs, took } from "../format";
import { shortNames, tinyNames } from "../names";
import { Scroll } from "../ui/scroll";

const MOST_NODES = 7;
// From here on a unit in each cell would leave no room for the numbers.
const TIGHT = 5;

export function Steps({ path: { steps, nodes }, leaders }: { path: WritePath; leaders: string[] }) {
  const shown = chosen(nodes);
  const isTight = shown.length >= TIGHT;
  const all = nodes.map((node) => node.node);
  const names = isTight ? tinyNames(all, 6) : shortNames(all, shown.length > 2 ? 8 : 14);
  const text = isTight ? inMs : took;
  const whole: [string, (node: NodeSteps) => number | null][] = [
    ["Whole write", (node) => node.write_us],
    ["Whole read", (node) => node.read_us],
  ];
  return (
    <Scroll label="Steps of a write">
      <table class={`hops ${isTight ? "tight" : ""}`}>
        <thead>
          <tr>
            <th scope="col">{isTight ? "in ms" : <span class="sr">Step</span>}</th>
            {shown.map(({ node }) => (
              <th key={node} scope="col" title={node}>
                {leaders.length === 1 && leaders[0] === node && (
                  <span class="star" title="leads">
                    ★{" "}
                  </span>
                )}
                {names.get(node) ?? node}
              </th>
            ))}
          </tr>
        </thead>
        <tbody>
          {steps.map((step, at) => (
            <tr key={step.name}>
              <th scope="row">
                {step.title}
                <small>{step.place}</small>
              </th>
              {shown.map((node) => (
                <Time key={node.node} time={node.steps[at]} isTight={isTight} />
              ))}
            </tr>
          ))}
        </tbody>
        <tfoot>
          {whole.map(([title, of]) => (
            <tr key={title}>
              <th scope="row">{title}</th>
              {shown.map((node) => {
                const us = of(node);
                return <td key={node.node}>{us === null ? <span class="sr">unknown</span> : text(us)}</td>;
              })}
            </tr>
          ))}
        </tfoot>
      </table>
    </Scroll>
  );
}

function Time({ time, isTight }: { time: StepTime | undefined; isTight: boolean }) {
  const text = isTight ? inMs : took;
  if (!time || (time.us === null && !time.stands_out))
    return (
      <td class="none">
        <span class="sr">nothing took this step</span>
      </td>
    );
  const usually = time.usual_us === null ? "" : `usually ${text(time.usual_us)}`;
  return (
    <td class={time.stands_out ? "hot" : ""} title={usually}>
      {time.us !== null ? text(time.us) : isTight ? "▲" : "stuck"}
      {time.us === null && isTight && <span class="sr">stuck</span>}
      {time.stands_out && usually && <small class={isTight ? "sr" : ""}>{usually}</small>}
    </td>
  );
}

function chosen(nodes: NodeSteps[]): NodeSteps[] {
  if (nodes.length <= MOST_NODES) return nodes;
  const stands = (node: NodeSteps) => (node.steps.some((step) => step.stands_out) ? 1 : 0);
  const slowest = nodes.toSorted((one, other) => stands(other) - stands(one) || (other.write_us ?? 0) - (one.write_us ?? 0));
  return [...slowest.slice(0, 4), others(slowest.slice(4))];
}

// Percentiles cannot be added; that none took longer than the largest of them holds.
function others(nodes: NodeSteps[]): NodeSteps {
  const largest = (values: (number | null | undefined)[]) => {
    const known = values.filter((value) => value !== null && value !== undefined);
    return known.length > 0 ? Math.max(...known) : null;
  };
  return {
    node: "others",
    steps: (nodes[0]?.steps ?? []).map((_, at) => ({
      us: largest(nodes.map((node) => node.steps[at]?.us)),
      usual_us: null,
      stands_out: false,
    })),
    write_us: largest(nodes.map((node) => node.write_us)),
    read_us: largest(nodes.map((node) => node.read_us)),
  };
}
