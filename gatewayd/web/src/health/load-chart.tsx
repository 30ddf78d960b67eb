// Charts the load of the last 24 hours and marks its peak.
import type { LoadCurve } from "../api.ts";
import { minute, percent } from "../format.ts";

const WIDTH = 400;
const HEIGHT = 116;
const TOP = 10;
const FLOOR = HEIGHT - 18;
const RIGHT = WIDTH - 44;
const HOUR_MS = 3_600_000;

const y = (share: number) => FLOOR - Math.min(1, share) * (FLOOR - TOP);

interface Props {
  /** The current load, or null if it is unknown. */
  share: number | null;
  day: LoadCurve | null;
}

export function LoadChart({ share, day }: Props) {
  const shares = day?.shares ?? [];
  const last = Math.max(1, shares.length - 1);
  const x = (at: number) => (at / last) * RIGHT;
  // A line needs two points. Until a new cluster has them, show the current value instead of an empty chart.
  if (shares.filter((value) => value >= 0).length < 2) return <div class="big">{share === null ? "unknown" : percent(share)}</div>;
  const peak = Math.max(...shares, share ?? 0);
  const peakIndex = shares.indexOf(peak);
  const peakLabel = `peak ${percent(peak)}`;
  const label = `Load over the last 24 hours: now ${share === null ? "unknown" : percent(share)}, peak ${percent(peak)}`;
  return (
    <svg viewBox={`0 0 ${WIDTH} ${HEIGHT}`} role="img" aria-label={label}>
      <path d={`M0 ${TOP}H${RIGHT}`} class="full" />
      <text x={RIGHT + 6} y={TOP + 4}>
        100 %
      </text>
      {runs(shares).map(([from, to]) => {
        const line = shares.slice(from, to + 1).map((value, at) => `${x(from + at).toFixed(1)} ${y(value).toFixed(1)}`);
        const d = `M${line.join("L")}`;
        return (
          <g key={from}>
            <path d={`${d}V${FLOOR}H${x(from)}z`} class="area" />
            <path d={d} class="writes" />
          </g>
        );
      })}
      {peakIndex >= 0 && (
        <>
          <path d={`M0 ${y(peak)}H${RIGHT}`} class="mark" />
          <text
            x={Math.max(56, Math.min(RIGHT - 56, x(peakIndex)))}
            y={peak > 0.85 ? y(peak) + 14 : y(peak) - 5}
            text-anchor="middle"
            class="strong"
          >
            {peakLabel}
          </text>
        </>
      )}
      {share !== null && (
        <>
          <circle cx={RIGHT} cy={y(share)} r="4.5" class="now" />
          <text x={RIGHT + 8} y={Math.max(y(share) + 4, TOP + 18)} class="strong bold">
            {percent(share)}
          </text>
        </>
      )}
      {day &&
        hours(day).map(([at, text]) => (
          <text key={text} x={x(at)} y={HEIGHT - 3} text-anchor="middle">
            {text}
          </text>
        ))}
    </svg>
  );
}

// Returns the first and last index of each run of known values.
function runs(shares: number[]): [number, number][] {
  const found: [number, number][] = [];
  shares.forEach((share, at) => {
    const run = found.at(-1);
    if (share < 0) return;
    if (run && run[1] === at - 1) run[1] = at;
    else found.push([at, at]);
  });
  return found;
}

// Returns a tick for every sixth hour, except where the label would be clipped.
function hours({ from_unix_ms: from, step_ms: step, shares }: LoadCurve): [number, string][] {
  const interval = 6 * HOUR_MS;
  const until = from + step * (shares.length - 1);
  const found: [number, string][] = [];
  for (let at = Math.ceil((from + HOUR_MS) / interval) * interval; at <= until - HOUR_MS; at += interval)
    found.push([(at - from) / step, minute(at)]);
  return found;
}
