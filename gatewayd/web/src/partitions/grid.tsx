// Many partitions: a cell each, in the order of their keys.
import { useMemo, useState } from "preact/hooks";
import type { Partition } from "../api";
import { bytes, count, percent } from "../format";
import { Explore } from "../ui/chart-cursor";
import { useWidth } from "../ui/width";
import { keys } from "./rows";

const LEVELS = [0.16, 0.32, 0.5, 0.72, 1];

const lacks = (item: Partition) => item.copies.some((copy) => copy.state === "down" || copy.state === "joining");

export function Grid({ items }: { items: Partition[] }) {
  const [box, width] = useWidth();
  const [at, choose] = useState<number | null>(null);
  const cell = width > 700 ? 13 : 11;
  const across = Math.max(1, Math.floor(width / cell));
  const busiest = items.reduce((most, item, place) => ((item.writes_per_s ?? 0) > (items[most]?.writes_per_s ?? 0) ? place : most), 0);
  const all = items.reduce((sum, item) => sum + (item.writes_per_s ?? 0), 0);
  const top = items[busiest];
  const chosen = items[at ?? busiest];
  // Pointing at cells draws only the frame anew.
  const cells = useMemo(() => <Cells items={items} across={across} cell={cell} />, [items, across, cell]);
  const find = (x: number, y: number) => {
    const place = Math.floor(y / cell) * across + Math.floor(x / cell);
    return x < across * cell && place < items.length ? place : null;
  };
  const frame = (place: number, look: string) => (
    <rect x={(place % across) * cell - 2} y={Math.floor(place / across) * cell - 2} width={cell + 2} height={cell + 2} class={look} />
  );
  return (
    <>
      <div ref={box}>
        {width > 0 && (
          <Explore
            label="Partitions in the order of their keys"
            size={items.length}
            at={at}
            choose={choose}
            says={chosen ? tell(chosen) : ""}
            steps={[1, across]}
            find={find}
          >
            <svg class="cells" width={width} height={Math.ceil(items.length / across) * cell + 2} aria-hidden="true">
              {cells}
              {all > 0 && frame(busiest, "busiest")}
              {at !== null && frame(at, "chosen")}
            </svg>
          </Explore>
        )}
      </div>
      <p class="told">{at !== null && chosen ? tell(chosen) : "First key to last key. Point at a cell, or use the arrow keys."}</p>
      <p class="key">
        <span class="few">few writes</span>
        <span class="leads">many writes</span>
        {items.some(lacks) && <span class="lacks">lacks a copy</span>}
        {items.some((item) => item.leader === null) && <span class="nobody">no leader</span>}
        {top && all > 0 && (
          <span class="busiest">
            {top.id}, the busiest: {percent((top.writes_per_s ?? 0) / all)} of all writes
          </span>
        )}
      </p>
    </>
  );
}

function tell(item: Partition): string {
  const parts = [`${item.id}: ${keys(item)}`, item.leader === null ? "no leader" : `${item.leader} leads`];
  if (item.bytes !== null) parts.push(bytes(item.bytes));
  if (item.writes_per_s !== null) parts.push(`${count(item.writes_per_s)} writes a second`);
  return [
    ...parts,
    ...item.copies
      .filter((copy) => copy.state !== "leads" && copy.state !== "follows")
      .map((copy) => `${copy.node}: ${copy.text || copy.state}`),
  ].join(", ");
}

function Cells({ items, across, cell }: { items: Partition[]; across: number; cell: number }) {
  const paths = LEVELS.map(() => "");
  let thin = "";
  let dead = "";
  const size = cell - 2;
  // The few busiest ones share the strongest colour, so that the others differ.
  const rates = items.map((item) => item.writes_per_s ?? 0).toSorted((one, other) => one - other);
  const most = Math.max(rates[Math.floor(rates.length * 0.98)] ?? 0, 1);
  items.forEach((item, at) => {
    const [x, y] = [(at % across) * cell, Math.floor(at / across) * cell];
    const square = `M${x} ${y}h${size}v${size}h${-size}z`;
    if (item.leader === null) dead += square;
    else if (lacks(item)) thin += `${square}M${x} ${y + size}L${x + size} ${y}`;
    else {
      const level = Math.min(LEVELS.length - 1, Math.floor(Math.sqrt((item.writes_per_s ?? 0) / most) * LEVELS.length));
      paths[level] += square;
    }
  });
  return (
    <>
      {paths.map((d, level) => (
        // biome-ignore lint/suspicious/noArrayIndexKey: a level is its number.
        <path key={level} d={d} class="leads" opacity={LEVELS[level]} />
      ))}
      <path d={thin} class="lacks" />
      <path d={dead} class="nobody" />
    </>
  );
}
