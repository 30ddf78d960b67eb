// Who hears whom. A row is a node that tells, a column the one that it tells of.
import type { Hearing } from "../api";
import { inMs, took } from "../format";
import { shortNames, tinyNames } from "../names";
import { Scroll } from "../ui/scroll";
import { Sheet } from "../ui/panel";

const MOST_IN_WORDS = 10;
const TIGHT = 5;

interface Props {
  links: Hearing[];
  nodes: string[];
}

export function Links({ links, nodes }: Props) {
  const by = new Map(links.map((link) => [`${link.from}\n${link.to}`, link]));
  const of = (from: string, to: string) => by.get(`${from}\n${to}`);
  const isTight = nodes.length > TIGHT;
  return (
    <Sheet id="links" title="Who hears whom" about={isTight && nodes.length <= MOST_IN_WORDS ? "round trip, in ms" : "round trip"}>
      {nodes.length <= MOST_IN_WORDS ? <Table nodes={nodes} of={of} isTight={isTight} /> : <Matrix links={links} nodes={nodes} of={of} />}
    </Sheet>
  );
}

type Find = (from: string, to: string) => Hearing | undefined;

function Table({ nodes, of, isTight }: { nodes: string[]; of: Find; isTight: boolean }) {
  const names = isTight ? tinyNames(nodes, 6) : shortNames(nodes, 12);
  return (
    <Scroll label="Links">
      <table class={`links ${isTight ? "tight" : ""}`}>
        <thead>
          <tr>
            <th scope="col">
              <span class="sr">This node hears</span>
            </th>
            {nodes.map((name) => (
              <th key={name} scope="col" title={name}>
                {names.get(name)}
              </th>
            ))}
          </tr>
        </thead>
        <tbody>
          {nodes.map((from) => (
            <tr key={from}>
              <th scope="row">{names.get(from)}</th>
              {nodes.map((to) => (from === to ? <td key={to} class="self" /> : <Cell key={to} link={of(from, to)} isTight={isTight} />))}
            </tr>
          ))}
        </tbody>
      </table>
    </Scroll>
  );
}

function Cell({ link, isTight }: { link: Hearing | undefined; isTight: boolean }) {
  if (link?.state === "silent") return <td class="cut">{isTight ? "✕" : "silent"}</td>;
  if (link?.state !== "ok") return <td class="soft">?</td>;
  const { round_trip_us: us } = link;
  return <td>{us === null ? "ok" : isTight ? inMs(us) : took(us)}</td>;
}

const CELL = 11;
const LOOKS = ["ok", "silent", "unknown"];

function Matrix({ links, nodes, of }: { links: Hearing[]; nodes: string[]; of: Find }) {
  const cell = nodes.length > 30 ? 7 : CELL;
  const size = nodes.length * cell;
  const paths: Record<string, string> = {};
  nodes.forEach((from, row) => {
    nodes.forEach((to, column) => {
      const state = of(from, to)?.state ?? "unknown";
      if (from !== to) paths[state] = `${paths[state] ?? ""}M${column * cell} ${row * cell}h${cell - 2}v${cell - 2}h${2 - cell}z`;
    });
  });
  const silent = links.filter((link) => link.state === "silent");
  const slowest = links.toSorted((one, other) => (other.round_trip_us ?? 0) - (one.round_trip_us ?? 0))[0];
  const text =
    silent.length === 0
      ? `None of the ${nodes.length} nodes is silent to another one.`
      : `${silent.length} of ${links.length} links are silent.`;
  return (
    <>
      <p class="answer">{text}</p>
      <svg width={size} height={size} class="matrix" role="img" aria-label={text}>
        {LOOKS.map((look) => (
          <path key={look} d={paths[look] ?? ""} class={look} />
        ))}
      </svg>
      {slowest && slowest.round_trip_us !== null && (
        <p class="key">
          Slowest: {slowest.from} to {slowest.to}, {took(slowest.round_trip_us)}
        </p>
      )}
      {silent.slice(0, 3).map((link) => (
        <p key={link.from + link.to} class="key">
          {link.from} does not hear {link.to}
        </p>
      ))}
    </>
  );
}
