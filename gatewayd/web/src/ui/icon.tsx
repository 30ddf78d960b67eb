// Status icons. Each state has its own shape, so that colour is not the only cue.

// An icon's colour and its filled, stroked and overlaid paths.
interface Drawing {
  colour: string;
  fill?: string;
  line?: string;
  over?: string;
}

const CIRCLE = "M12 1a11 11 0 1 1 0 22a11 11 0 1 1 0-22z";
const RING = "M12 2a10 10 0 1 1 0 20a10 10 0 1 1 0-20z";
const SQUARE = "M2 2h20v20H2z";

const SHAPES = {
  ok: { colour: "ok", fill: CIRCLE, over: "M7 12.5l3.5 3.5L17 9" },
  warn: { colour: "warn", fill: "M12 1.5L23.4 22H.6z", over: "M12 8.5v6.2M12 17v2.4" },
  bad: { colour: "bad", fill: "M7.4 1h9.2L23 7.4v9.2L16.6 23H7.4L1 16.6V7.4z", over: "M8 8l8 8M16 8l-8 8" },
  info: { colour: "accent", fill: CIRCLE, over: "M12 10.5v7M12 6v2.5" },
  unknown: {
    colour: "soft",
    line: "M12 2a10 10 0 0 1 7.1 2.9M21.5 9a10 10 0 0 1-.6 7.5M18 20a10 10 0 0 1-9.5 1.4M5 19a10 10 0 0 1-2.9-6M2.8 8a10 10 0 0 1 5-5.1M9 9.5a3 3 0 1 1 4 2.8q-1 .5-1 2M12 16.5v2",
  },
  off: { colour: "soft", line: `${RING}M7 12h10` },
  down: { colour: "bad", line: `${SQUARE}M6 6l12 12M18 6L6 18` },
  restarting: { colour: "warn", line: "M19.5 12a7.5 7.5 0 1 1-2.5-5.6", fill: "M17.8 1.5v6h-6z" },
  draining: { colour: "accent", line: "M12 3v13M6 11l6 6 6-6M4 21h16" },
  joining: { colour: "accent", line: "M12 18V5M6 10l6-6 6 6M4 21h16" },
  needed: { colour: "ink", fill: SQUARE },
  spare: { colour: "ink", line: "M3.2 3.2h17.6v17.6H3.2z" },
} satisfies Record<string, Drawing>;

type Shape = keyof typeof SHAPES;

const ALIASES: Record<string, Shape> = {
  silent: "down",
  failed: "down",
  hung: "warn",
  unsteady: "warn",
  running: "ok",
  on: "ok",
  alarm: "bad",
};

// States added by later releases get the "unknown" icon.
const shapeOf = (state: string): Shape => (Object.hasOwn(SHAPES, state) ? (state as Shape) : (ALIASES[state] ?? "unknown"));

/** Draws the icon of a state. Pass `label` unless adjacent text names the state. */
export function Icon({ of, label }: { of: string; label?: string }) {
  const { colour, fill, line, over }: Drawing = SHAPES[shapeOf(of)];
  return (
    <svg viewBox="0 0 24 24" class={`icon ${colour}`} role="img" aria-hidden={label === undefined} aria-label={label}>
      {fill && <path d={fill} class="fill" />}
      {line && <path d={line} class="line" />}
      {over && <path d={over} class="over" />}
    </svg>
  );
}
