// Shows write latency by step, and failed requests.
import type { Failures, NodeOverview, WritePath } from "../api.ts";
import { count } from "../format.ts";
import { Panel } from "../ui/panel.tsx";
import { Steps } from "./steps.tsx";

interface Props {
  path: WritePath | null;
  failures: Failures | null;
  nodes: NodeOverview[];
}

export function WritePathPanel({ path, failures, nodes }: Props) {
  return (
    <Panel id="writes" title="Write latency by step" subtitle="p99, last minute">
      {path && <p class="summary">{path.text}</p>}
      {path && path.nodes.length > 0 && <Steps path={path} leaders={nodes.filter((node) => node.leads).map((node) => node.name)} />}
      {failures && (
        <>
          <h3>Failed requests</h3>
          {failures.text && <p>{failures.text}</p>}
          {failures.items.length > 0 && (
            <dl class="failures">
              {failures.items.map((failure) => (
                <div key={failure.code}>
                  <dt>
                    <b>{count(failure.count)}</b> <code>{failure.code}</code>
                  </dt>
                  <dd>{failure.means}</dd>
                </div>
              ))}
            </dl>
          )}
        </>
      )}
    </Panel>
  );
}
