// The cluster's headroom: failure tolerance, load and disk space.
import type { LoadCurve, Overview } from "../api.ts";
import { Icon } from "../ui/icon.tsx";
import { LoadChart } from "./load-chart.tsx";

interface Props {
  overview: Overview;
  day: LoadCurve | null;
  isStale: boolean;
}

export function Headroom({ overview: { spare, load, disk }, day, isStale }: Props) {
  return (
    <div class={`headroom ${isStale ? "stale" : ""}`}>
      {spare && (
        <div>
          <h2>Failure tolerance</h2>
          <div class="big">{spare.headline}</div>
          <div class="marks" role="img" aria-label={`Nodes: ${spare.marks.join(", ")}`}>
            {spare.marks.map((mark, index) => (
              // biome-ignore lint/suspicious/noArrayIndexKey: marks have no identity other than their position.
              <Icon key={index} of={mark} />
            ))}
          </div>
          <p>{spare.text}</p>
        </div>
      )}
      {load && (
        <div class="load">
          <h2>Load (utilisation of the busiest resource)</h2>
          <LoadChart share={load.share} day={day} />
          <p>{load.text}</p>
        </div>
      )}
      {disk && (
        <div>
          <h2>Disk space</h2>
          <div class="big">{disk.headline || "unknown"}</div>
          <p>{disk.text}</p>
        </div>
      )}
    </div>
  );
}
