// The load of a day as a water level below 100 %, with its high water mark.
import type { LoadCurve } from "../api";
import { minute, percent } from "../format";

const WIDTH = 400;
const HEIGHT = 116;
const TOP = 10;
const FLOOR = HEIGHT - 18;
const RIGHT = WIDTH - 44;
const HOUR_MS = 3_600_000;

const y = (share: number) => FLOOR - Math.min(1, share) * (FLOOR - TOP);

interface Props {
  /** The load now; null when not known. */
  share: number | null;
  day: LoadCurve | null;
}

export function LoadChart({ share, day }: Props) {
  const shares = day?.shares ?? [];
  const last = Math.max(1, shares.length - 1);
  const x = (at: number) => (at / last) * RIGHT;
  const known = shares.some((value) => value >= 0);
  if (!known && share === null) return <div class="big">unknown</div>;
  const high = Math.max(...shares, share ?? 0);
  const peak = shares.indexOf(high);
  const highText = `high water ${percent(high)}`;
  const label = `Load over the last 24 hours: now ${share === null ? "unknown" : percent(share)}, at most ${percent(high)}`;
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
            <path d={`${d}V${FLOOR}H${x(from)}z`} class="water" />
            <path d={d} class="writes" />
          </g>
        );
      })}
      {known && peak >= 0 && (
        <>
          <path d={`M0 ${y(high)}H${RIGHT}`} class="mark" />
          <text
            x={Math.max(56, Math.min(RIGHT - 56, x(peak)))}
            y={high > 0.85 ? y(high) + 14 : y(high) - 5}
            text-anchor="middle"
            class="strong"
          >
            {highText}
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
        known &&
        hours(day).map(([at, text]) => (
          <text key={text} x={x(at)} y={HEIGHT - 3} text-anchor="middle">
            {text}
          </text>
        ))}
    </svg>
  );
}

// First and last place of each stretch that is known.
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

// Each sixth hour that has room for its text.
function hours({ from_unix_ms: from, step_ms: step, shares }: LoadCurve): [number, string][] {
  const each = 6 * HOUR_MS;
  const until = from + step * (shares.length - 1);
  const found: [number, string][] = [];
  for (let at = Math.ceil((from + HOUR_MS) / each) * each; at <= until - HOUR_MS; at += each) found.push([(at - from) / step, minute(at)]);
  return found;
}
