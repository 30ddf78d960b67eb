// Draws many partitions as a grid with one cell each, in key order.
import { useMemo, useState } from "preact/hooks";
import type { Partition } from "../api.ts";
import { bytes, count, percent } from "../format.ts";
import { ChartCursor } from "../ui/chart-cursor.tsx";
import { useWidth } from "../ui/width.ts";
import { keyRange } from "./rows.tsx";

const LEVELS = [0.16, 0.32, 0.5, 0.72, 1];

const isUnderReplicated = (item: Partition) => item.copies.some((replica) => replica.state === "down" || replica.state === "joining");

export function Grid({ items }: { items: Partition[] }) {
  const [box, width] = useWidth();
  const [at, select] = useState<number | null>(null);
  const cell = width > 700 ? 13 : 11;
  const perRow = Math.max(1, Math.floor(width / cell));
  const busiest = items.reduce((max, item, index) => ((item.writes_per_s ?? 0) > (items[max]?.writes_per_s ?? 0) ? index : max), 0);
  const all = items.reduce((sum, item) => sum + (item.writes_per_s ?? 0), 0);
  const top = items[busiest];
  const selected = items[at ?? busiest];
  // Hovering redraws only the selection frame.
  const cells = useMemo(() => <Cells items={items} perRow={perRow} cell={cell} />, [items, perRow, cell]);
  const find = (x: number, y: number) => {
    const index = Math.floor(y / cell) * perRow + Math.floor(x / cell);
    return x < perRow * cell && index < items.length ? index : null;
  };
  const frame = (index: number, variant: string) => (
    <rect x={(index % perRow) * cell - 2} y={Math.floor(index / perRow) * cell - 2} width={cell + 2} height={cell + 2} class={variant} />
  );
  return (
    <>
      <div ref={box}>
        {width > 0 && (
          <ChartCursor
            label="Partitions in key order"
            size={items.length}
            at={at}
            select={select}
            valueText={selected ? describe(selected) : ""}
            steps={[1, perRow]}
            find={find}
          >
            <svg class="cells" width={width} height={Math.ceil(items.length / perRow) * cell + 2} aria-hidden="true">
              {cells}
              {all > 0 && frame(busiest, "busiest")}
              {at !== null && frame(at, "selected")}
            </svg>
          </ChartCursor>
        )}
      </div>
      <p class="readout">
        {at !== null && selected ? describe(selected) : "Partitions are in key order. Hover over a cell, or use the arrow keys."}
      </p>
      <p class="legend">
        <span class="few">few writes</span>
        <span class="leads">many writes</span>
        {items.some(isUnderReplicated) && <span class="under-replicated">under-replicated</span>}
        {items.some((item) => item.leader === null) && <span class="leaderless">no leader</span>}
        {top && all > 0 && (
          <span class="busiest">
            {top.id}, the busiest: {percent((top.writes_per_s ?? 0) / all)} of all writes
          </span>
        )}
      </p>
    </>
  );
}

function describe(item: Partition): string {
  const parts = [`${item.id}: ${keyRange(item)}`, item.leader === null ? "no leader" : `leader ${item.leader}`];
  if (item.bytes !== null) parts.push(bytes(item.bytes));
  if (item.writes_per_s !== null) parts.push(`${count(item.writes_per_s)} writes/s`);
  return [
    ...parts,
    ...item.copies
      .filter((replica) => replica.state !== "leads" && replica.state !== "follows")
      .map((replica) => `${replica.node}: ${replica.text || replica.state}`),
  ].join(", ");
}

function Cells({ items, perRow, cell }: { items: Partition[]; perRow: number; cell: number }) {
  const paths = LEVELS.map(() => "");
  let underReplicated = "";
  let leaderless = "";
  const size = cell - 2;
  // Scale colours to the 98th percentile, so that a few hot partitions do not flatten the rest.
  const rates = items.map((item) => item.writes_per_s ?? 0).toSorted((one, other) => one - other);
  const max = Math.max(rates[Math.floor(rates.length * 0.98)] ?? 0, 1);
  items.forEach((item, at) => {
    const [x, y] = [(at % perRow) * cell, Math.floor(at / perRow) * cell];
    const square = `M${x} ${y}h${size}v${size}h${-size}z`;
    if (item.leader === null) leaderless += square;
    else if (isUnderReplicated(item)) underReplicated += `${square}M${x} ${y + size}L${x + size} ${y}`;
    else {
      const level = Math.min(LEVELS.length - 1, Math.floor(Math.sqrt((item.writes_per_s ?? 0) / max) * LEVELS.length));
      paths[level] += square;
    }
  });
  return (
    <>
      {paths.map((d, level) => (
        // biome-ignore lint/suspicious/noArrayIndexKey: a level is identified by its index.
        <path key={level} d={d} class="leads" opacity={LEVELS[level]} />
      ))}
      <path d={underReplicated} class="under-replicated" />
      <path d={leaderless} class="leaderless" />
    </>
  );
}
