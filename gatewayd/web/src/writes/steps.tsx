// A table of write latency by step and node. A large cluster shows its slowest nodes and the maximum of the rest.
import type { NodeSteps, StepTime, WritePath } from "../api.ts";
import { formatLatency, formatMs } from "../format.ts";
import { shortNames, tinyNames } from "../names.ts";
import { Scroll } from "../ui/scroll.tsx";

const MAX_NODES = 7;
// With this many nodes, the unit moves to the header to save space.
const COMPACT_NODES = 5;

export function Steps({ path: { steps, nodes }, leaders }: { path: WritePath; leaders: string[] }) {
  const shown = selectNodes(nodes);
  const isCompact = shown.length >= COMPACT_NODES;
  const all = nodes.map((node) => node.node);
  const names = isCompact ? tinyNames(all, 6) : shortNames(all, shown.length > 2 ? 8 : 14);
  const text = isCompact ? formatMs : formatLatency;
  const totals: [string, (node: NodeSteps) => number | null][] = [
    ["Write total", (node) => node.write_us],
    ["Read total", (node) => node.read_us],
  ];
  return (
    <Scroll label="Steps of a write">
      <table class={`step-latency ${isCompact ? "compact" : ""}`}>
        <thead>
          <tr>
            <th scope="col">{isCompact ? "in ms" : <span class="sr">Step</span>}</th>
            {shown.map(({ node }) => (
              <th key={node} scope="col" title={node}>
                {leaders.length === 1 && leaders[0] === node && (
                  <span class="star" title="leader">
                    ★{" "}
                  </span>
                )}
                {names.get(node) ?? node}
              </th>
            ))}
          </tr>
        </thead>
        <tbody>
          {steps.map((step, index) => (
            <tr key={step.name}>
              <th scope="row">
                {step.title}
                <small>{step.place}</small>
              </th>
              {shown.map((node) => (
                <Time key={node.node} time={node.steps[index]} isCompact={isCompact} />
              ))}
            </tr>
          ))}
        </tbody>
        <tfoot>
          {totals.map(([title, of]) => (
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

function Time({ time, isCompact }: { time: StepTime | undefined; isCompact: boolean }) {
  const text = isCompact ? formatMs : formatLatency;
  if (!time || (time.us === null && !time.stands_out))
    return (
      <td class="none">
        <span class="sr">no data</span>
      </td>
    );
  const baseline = time.usual_us === null ? "" : `usually ${text(time.usual_us)}`;
  return (
    <td class={time.stands_out ? "hot" : ""} title={baseline}>
      {time.us !== null ? text(time.us) : isCompact ? "▲" : "stalled"}
      {time.us === null && isCompact && <span class="sr">stalled</span>}
      {time.stands_out && baseline && <small class={isCompact ? "sr" : ""}>{baseline}</small>}
    </td>
  );
}

function selectNodes(nodes: NodeSteps[]): NodeSteps[] {
  if (nodes.length <= MAX_NODES) return nodes;
  const isOutlier = (node: NodeSteps) => (node.steps.some((step) => step.stands_out) ? 1 : 0);
  const slowest = nodes.toSorted((one, other) => isOutlier(other) - isOutlier(one) || (other.write_us ?? 0) - (one.write_us ?? 0));
  return [...slowest.slice(0, 4), others(slowest.slice(4))];
}

// Percentiles cannot be merged, but their maximum is a valid upper bound.
function others(nodes: NodeSteps[]): NodeSteps {
  const largest = (values: (number | null | undefined)[]) => {
    const known = values.filter((value) => value !== null && value !== undefined);
    return known.length > 0 ? Math.max(...known) : null;
  };
  return {
    node: "others",
    steps: (nodes[0]?.steps ?? []).map((_, index) => ({
      us: largest(nodes.map((node) => node.steps[index]?.us)),
      usual_us: null,
      stands_out: false,
    })),
    write_us: largest(nodes.map((node) => node.write_us)),
    read_us: largest(nodes.map((node) => node.read_us)),
  };
}
