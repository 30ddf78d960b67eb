// How many copies each node has, and how many of them it leads.
import type { Partition } from "../api";
import { tinyNames } from "../names";
import { useWidth } from "../ui/width";

const HEIGHT = 66;
const LEFT = 96;
const BOTTOM = HEIGHT + 18;

export function ByNode({ items, nodes }: { items: Partition[]; nodes: string[] }) {
  const [box, width] = useWidth();
  const copies = new Map<string, number>();
  const leads = new Map<string, number>();
  for (const { leader, copies: held } of items) {
    if (leader !== null) leads.set(leader, (leads.get(leader) ?? 0) + 1);
    for (const { node, state } of held) if (state !== "joining") copies.set(node, (copies.get(node) ?? 0) + 1);
  }
  const most = Math.max(1, ...copies.values());
  const each = (width - LEFT) / nodes.length;
  const high = (count: number) => (count / most) * HEIGHT;
  const names = tinyNames(nodes, Math.max(3, Math.floor(each / 7)));
  const label = `Partitions by node. ${nodes.map((name) => `${name}: ${copies.get(name) ?? 0}, leads ${leads.get(name) ?? 0}`).join("; ")}`;
  return (
    <div ref={box} class="by-node">
      {width > 0 && (
        <svg width={width} height={BOTTOM + 22} role="img" aria-label={label}>
          <text x="0" y="16" class="strong bold">
            By node
          </text>
          <text x="0" y="32">
            copies, and of
          </text>
          <text x="0" y="46">
            these led
          </text>
          {nodes.map((name, at) => {
            const [x, held, led] = [LEFT + at * each, copies.get(name) ?? 0, leads.get(name) ?? 0];
            const hasRoom = each > 22 || at % 5 === 0;
            return (
              <g key={name}>
                <title>{`${name}: ${held} copies, leads ${led}`}</title>
                <rect x={x} y={BOTTOM - high(held)} width={each - 4} height={high(held)} class="holds" />
                <rect x={x} y={BOTTOM - high(led)} width={each - 4} height={high(led)} class="leads" />
                {each > 30 && held > 0 && (
                  <text x={x + each / 2 - 2} y={BOTTOM - 5 - high(held)} text-anchor="middle">
                    {held}
                  </text>
                )}
                {hasRoom && (
                  <text x={x + each / 2 - 2} y={BOTTOM + 16} text-anchor="middle">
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
