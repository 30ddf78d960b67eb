// Who leads and holds what: rows for a few partitions, a cell each for many, and a bar for each node.
import type { Partitions as All, NodeOverview } from "../api";
import { Sheet } from "../ui/panel";
import { ByNode } from "./by-node";
import { Grid } from "./grid";
import { Copies, Rows } from "./rows";

const MOST_ROWS = 10;

export function Partitions({ partitions: { text, items }, nodes }: { partitions: All; nodes: NodeOverview[] }) {
  const [only] = items;
  return (
    <Sheet id="partitions" title="Partitions">
      {text && <p class="answer">{text}</p>}
      {items.length === 1 && only && <Copies copies={only.copies} />}
      {items.length > 1 && items.length <= MOST_ROWS && <Rows items={items} />}
      {items.length > MOST_ROWS && <Grid items={items} />}
      {items.length > 1 && <ByNode items={items} nodes={nodes.map((node) => node.name)} />}
    </Sheet>
  );
}
