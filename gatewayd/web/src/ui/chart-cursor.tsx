// A chart whose places can be pointed at, and reached with the arrow keys. Screen readers say what is there, as they do for a slider.
import type { ComponentChildren, JSX } from "preact";

interface Props {
  /** What is explored, such as: Moments of the last hour. */
  label: string;
  /** Number of places. */
  size: number;
  /** The chosen one, or null. */
  at: number | null;
  choose(at: number | null): void;
  /** What is at the chosen place, in words. */
  says: string;
  /** How far the keys go: left and right, up and down. */
  steps: [number, number];
  /** The place below a point of the chart, in pixels; null outside. */
  find(x: number, y: number): number | null;
  children: ComponentChildren;
}

export function Explore({ label, size, at, choose, says, steps: [across, down], find, children }: Props) {
  const last = size - 1;
  const onKeyDown = (event: KeyboardEvent) => {
    const here = at ?? last;
    const to: Record<string, number> = {
      ArrowLeft: here - across,
      ArrowRight: here + across,
      ArrowUp: here - down,
      ArrowDown: here + down,
      Home: 0,
      End: last,
    };
    const next = to[event.key];
    if (event.key === "Escape") choose(null);
    if (next === undefined) return;
    event.preventDefault();
    choose(Math.max(0, Math.min(last, next)));
  };
  const point = (event: JSX.TargetedPointerEvent<HTMLDivElement>) => {
    const box = event.currentTarget.getBoundingClientRect();
    choose(find(event.clientX - box.left, event.clientY - box.top));
  };
  return (
    <div
      class="explore"
      role="slider"
      tabIndex={0}
      aria-label={label}
      aria-valuemin={0}
      aria-valuemax={last}
      aria-valuenow={at ?? last}
      aria-valuetext={says}
      onKeyDown={onKeyDown}
      onPointerDown={point}
      onPointerMove={point}
      onPointerLeave={(event) => event.pointerType === "mouse" && choose(null)}
      onBlur={() => choose(null)}
    >
      {children}
    </div>
  );
}
