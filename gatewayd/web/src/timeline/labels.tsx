// Labels and line paths for the timeline charts.
import type { Scale } from "./scale.ts";

export function Label({ y, text, detail }: { y: number; text: string; detail?: string }) {
  return (
    <text x="0" y={y - 9}>
      <tspan class="strong bold">{text}</tspan> {detail}
    </text>
  );
}

export interface LineLabel {
  y: number;
  text: string;
  class?: string;
}

/** Joins the labels into one line, for screens with no space beside the chart. */
export const joinLabels = (labels: LineLabel[]): string => labels.map((end) => end.text).join(", ");

const LINE_HEIGHT = 15;

/** Draws a label at the end of each line, and moves overlapping labels apart. */
export function LineLabels({ scale, labels }: { scale: Scale; labels: LineLabel[] }) {
  if (!scale.isWide) return null;
  let free = Number.NEGATIVE_INFINITY;
  return (
    <>
      {labels
        .toSorted((one, other) => one.y - other.y)
        .map((end) => {
          const y = Math.max(end.y, free);
          free = y + LINE_HEIGHT;
          return (
            <text key={end.text} x={scale.right + 8} y={y + 4} class={end.class}>
              {end.text}
            </text>
          );
        })}
    </>
  );
}

/** Returns a path through the values, with gaps where a value is missing. */
export function line(values: (number | null)[], x: (index: number) => number, y: (value: number) => number): string {
  let d = "";
  let isDrawing = false;
  values.forEach((value, index) => {
    if (value !== null) d += `${isDrawing ? "L" : "M"}${x(index).toFixed(1)} ${y(value).toFixed(1)}${isDrawing ? "" : "h.01"}`;
    isDrawing = value !== null;
  });
  return d;
}
