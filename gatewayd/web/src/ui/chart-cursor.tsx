// Adds a cursor to a chart, controlled by the pointer or the arrow keys. Screen readers treat it as a slider.
import type { ComponentChildren, TargetedPointerEvent } from "preact";

interface Props {
  /** The accessible name of the chart. */
  label: string;
  /** The number of cursor positions. */
  size: number;
  /** The selected position, or null. */
  at: number | null;
  select(at: number | null): void;
  /** A description of the data at the selected position. */
  valueText: string;
  /** How far the horizontal and vertical arrow keys move the cursor. */
  steps: [number, number];
  /** Returns the position at the given pixel coordinates, or null outside the chart. */
  find(x: number, y: number): number | null;
  children: ComponentChildren;
}

export function ChartCursor({ label, size, at, select, valueText, steps: [across, down], find, children }: Props) {
  const last = size - 1;
  const onKeyDown = (event: KeyboardEvent) => {
    const current = at ?? last;
    const to: Record<string, number> = {
      ArrowLeft: current - across,
      ArrowRight: current + across,
      ArrowUp: current - down,
      ArrowDown: current + down,
      Home: 0,
      End: last,
    };
    const next = to[event.key];
    if (event.key === "Escape") select(null);
    if (next === undefined) return;
    event.preventDefault();
    select(Math.max(0, Math.min(last, next)));
  };
  const point = (event: TargetedPointerEvent<HTMLDivElement>) => {
    const box = event.currentTarget.getBoundingClientRect();
    select(find(event.clientX - box.left, event.clientY - box.top));
  };
  return (
    <div
      class="chart-cursor"
      role="slider"
      tabIndex={0}
      aria-label={label}
      aria-valuemin={0}
      aria-valuemax={last}
      aria-valuenow={at ?? last}
      aria-valuetext={valueText}
      onKeyDown={onKeyDown}
      onPointerDown={point}
      onPointerMove={point}
      onPointerLeave={(event) => event.pointerType === "mouse" && select(null)}
      onBlur={() => select(null)}
    >
      {children}
    </div>
  );
}
