// Draws the steps of one request as a waterfall chart.
import type { SlowRequest } from "../api.ts";
import { formatLatency } from "../format.ts";
import { shorten, truncate } from "../names.ts";
import { useWidth } from "../ui/width.ts";

export function Waterfall({ request: { steps, took_us: total }, names }: { request: SlowRequest; names: Map<string, string> }) {
  const [box, width] = useWidth();
  const isWide = width > 520;
  // On a narrow screen, the label of a step is above its bar.
  const [left, barTop] = isWide ? [286, 6] : [4, 22];
  const row = barTop + 18;
  const x = (us: number) => left + (us / total) * (width - left - 62);
  const bottom = steps.length * row;
  const label = steps.map((step) => `${step.node}, ${step.step}: ${formatLatency(step.took_us)}`).join("; ");
  return (
    <div ref={box}>
      {width > 0 && steps.length > 0 && (
        <svg class="waterfall" width={width} height={bottom + 22} role="img" aria-label={label}>
          {(isWide ? [0, 0.25, 0.5, 0.75, 1] : [0, 0.5, 1]).map((part) => (
            <g key={part}>
              <path d={`M${x(part * total)} ${isWide ? 0 : bottom - 4}V${bottom}`} class="grid" />
              <text x={x(part * total)} y={bottom + 16} text-anchor="middle">
                {part === 0 ? "0" : formatLatency(part * total)}
              </text>
            </g>
          ))}
          {steps.map((step, index) => (
            <g
              key={`${step.node} ${step.step} ${step.from_us}`}
              class={step.is_cause ? "cause" : ""}
              transform={`translate(0 ${index * row})`}
            >
              <text x="0" y="16">
                <tspan class="strong">{truncate(shorten(step.node, names), isWide ? 17 : 24)}</tspan>{" "}
                <tspan {...(isWide && { x: 118 })}>{truncate(step.step, 24)}</tspan>
              </text>
              <rect x={x(step.from_us)} y={barTop} width={Math.max(2, x(step.from_us + step.took_us) - x(step.from_us))} height="12" />
              <text x={x(step.from_us + step.took_us) + 6} y={barTop + 10}>
                {step.took_us > 0 ? formatLatency(step.took_us) : "not awaited"}
              </text>
            </g>
          ))}
        </svg>
      )}
    </div>
  );
}
