// How much more the cluster can bear: nodes that may fail, load, room on disk.
import type { LoadCurve, Overview } from "../api";
import { Icon } from "../ui/icon";
import { LoadChart } from "./load-chart";

interface Props {
  overview: Overview;
  day: LoadCurve | null;
  isOld: boolean;
}

export function Reserves({ overview: { spare, load, disk }, day, isOld }: Props) {
  return (
    <div class={`reserves ${isOld ? "stale" : ""}`}>
      {spare && (
        <div>
          <h2>Can still lose</h2>
          <div class="big">{spare.headline}</div>
          <div class="marks" role="img" aria-label={`Nodes: ${spare.marks.join(", ")}`}>
            {spare.marks.map((mark, at) => (
              // biome-ignore lint/suspicious/noArrayIndexKey: marks have no names.
              <Icon key={at} of={mark} />
            ))}
          </div>
          <p>{spare.text}</p>
        </div>
      )}
      {load && (
        <div class="load">
          <h2>Load, of what the busiest part can take</h2>
          <LoadChart share={load.share} day={day} />
          <p>{load.text}</p>
        </div>
      )}
      {disk && (
        <div>
          <h2>Room on disk</h2>
          <div class="big">{disk.headline || "unknown"}</div>
          <p>{disk.text}</p>
        </div>
      )}
    </div>
  );
}
