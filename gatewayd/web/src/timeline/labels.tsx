// Words beside the lines of a chart.
import type { Scale } from "./scale";

export function Label({ y, text, more }: { y: number; text: string; more?: string }) {
  return (
    <text x="0" y={y - 9}>
      <tspan class="strong bold">{text}</tspan> {more}
    </text>
  );
}

export interface End {
  y: number;
  text: string;
  class?: string;
}

/** The same in one line, for where there is no room beside the chart. */
export const tellAll = (ends: End[]): string => ends.map((end) => end.text).join(", ");

const LINE = 15;

/** What the lines end with. Those that lie close together are moved apart. */
export function Ends({ scale, ends }: { scale: Scale; ends: End[] }) {
  if (!scale.isWide) return null;
  let free = Number.NEGATIVE_INFINITY;
  return (
    <>
      {ends
        .toSorted((one, other) => one.y - other.y)
        .map((end) => {
          const y = Math.max(end.y, free);
          free = y + LINE;
          return (
            <text key={end.text} x={scale.right + 8} y={y + 4} class={end.class}>
              {end.text}
            </text>
          );
        })}
    </>
  );
}

/** A line through the columns, with gaps where there is no value. */
export function line(values: (number | null)[], x: (at: number) => number, y: (value: number) => number): string {
  let d = "";
  let isOn = false;
  values.forEach((value, at) => {
    if (value !== null) d += `${isOn ? "L" : "M"}${x(at).toFixed(1)} ${y(value).toFixed(1)}${isOn ? "" : "h.01"}`;
    isOn = value !== null;
  });
  return d;
}
