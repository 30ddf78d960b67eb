// Charts the number of replicas and leaders on each node.
import type { Partition } from "../api.ts";
import { tinyNames } from "../names.ts";
import { useWidth } from "../ui/width.ts";

const HEIGHT = 66;
const LEFT = 96;
const BOTTOM = HEIGHT + 18;

export function ByNode({ items, nodes }: { items: Partition[]; nodes: string[] }) {
  const [box, width] = useWidth();
  const replicas = new Map<string, number>();
  const leaders = new Map<string, number>();
  for (const { leader, copies: held } of items) {
    if (leader !== null) leaders.set(leader, (leaders.get(leader) ?? 0) + 1);
    for (const { node, state } of held) if (state !== "joining") replicas.set(node, (replicas.get(node) ?? 0) + 1);
  }
  const max = Math.max(1, ...replicas.values());
  const barWidth = (width - LEFT) / nodes.length;
  const barHeight = (count: number) => (count / max) * HEIGHT;
  const names = tinyNames(nodes, Math.max(3, Math.floor(barWidth / 7)));
  const label = `Partitions by node. ${nodes.map((name) => `${name}: ${replicas.get(name) ?? 0}, leads ${leaders.get(name) ?? 0}`).join("; ")}`;
  return (
    <div ref={box} class="by-node">
      {width > 0 && (
        <svg width={width} height={BOTTOM + 22} role="img" aria-label={label}>
          <text x="0" y="16" class="strong bold">
            By node
          </text>
          <text x="0" y="32">
            replicas and
          </text>
          <text x="0" y="46">
            leaders
          </text>
          {nodes.map((name, index) => {
            const [x, held, led] = [LEFT + index * barWidth, replicas.get(name) ?? 0, leaders.get(name) ?? 0];
            const showLabel = barWidth > 22 || index % 5 === 0;
            return (
              <g key={name}>
                <title>{`${name}: ${held} replicas, leads ${led}`}</title>
                <rect x={x} y={BOTTOM - barHeight(held)} width={barWidth - 4} height={barHeight(held)} class="follower" />
                <rect x={x} y={BOTTOM - barHeight(led)} width={barWidth - 4} height={barHeight(led)} class="leads" />
                {barWidth > 30 && held > 0 && (
                  <text x={x + barWidth / 2 - 2} y={BOTTOM - 5 - barHeight(held)} text-anchor="middle">
                    {held}
                  </text>
                )}
                {showLabel && (
                  <text x={x + barWidth / 2 - 2} y={BOTTOM + 16} text-anchor="middle">
                    {names.get(name)}
                  </text>
                )}
              </g>
            );
          })}
        </svg>
      )}
    </div>
  );
}
