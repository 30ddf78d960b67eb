// The partition distribution: a table for a few partitions or a grid for many, and a bar for each node.
import type { NodeOverview, Partitions as PartitionList } from "../api.ts";
import { Panel } from "../ui/panel.tsx";
import { ByNode } from "./by-node.tsx";
import { Grid } from "./grid.tsx";
import { Replicas, Rows } from "./rows.tsx";

const MAX_ROWS = 10;

export function Partitions({ partitions: { text, items }, nodes }: { partitions: PartitionList; nodes: NodeOverview[] }) {
  const [only] = items;
  return (
    <Panel id="partitions" title="Partition distribution">
      {text && <p class="summary">{text}</p>}
      {items.length === 1 && only && <Replicas replicas={only.copies} />}
      {items.length > 1 && items.length <= MAX_ROWS && <Rows items={items} />}
      {items.length > MAX_ROWS && <Grid items={items} />}
      {items.length > 1 && <ByNode items={items} nodes={nodes.map((node) => node.name)} />}
    </Panel>
  );
}
