// The connectivity matrix. Each row is a reporting node, and each column is one of its peers.
import type { Hearing } from "../api.ts";
import { formatLatency, formatMs } from "../format.ts";
import { shortNames, tinyNames } from "../names.ts";
import { Panel } from "../ui/panel.tsx";
import { Scroll } from "../ui/scroll.tsx";

const MAX_TABLE_NODES = 10;
const COMPACT_NODES = 5;

interface Props {
  links: Hearing[];
  nodes: string[];
}

export function Connectivity({ links, nodes }: Props) {
  const byPair = new Map(links.map((link) => [`${link.from}\n${link.to}`, link]));
  const findLink = (from: string, to: string) => byPair.get(`${from}\n${to}`);
  const isCompact = nodes.length > COMPACT_NODES;
  return (
    <Panel
      id="links"
      title="Peer connectivity"
      subtitle={isCompact && nodes.length <= MAX_TABLE_NODES ? "round-trip time in ms" : "round-trip time"}
    >
      {nodes.length <= MAX_TABLE_NODES ? (
        <Table nodes={nodes} findLink={findLink} isCompact={isCompact} />
      ) : (
        <Matrix links={links} nodes={nodes} findLink={findLink} />
      )}
    </Panel>
  );
}

type Find = (from: string, to: string) => Hearing | undefined;

function Table({ nodes, findLink, isCompact }: { nodes: string[]; findLink: Find; isCompact: boolean }) {
  const names = isCompact ? tinyNames(nodes, 6) : shortNames(nodes, 12);
  return (
    <Scroll label="Peer connectivity">
      <table class={`links ${isCompact ? "compact" : ""}`}>
        <thead>
          <tr>
            <th scope="col">
              <span class="sr">Reporting node</span>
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
              {nodes.map((to) =>
                from === to ? <td key={to} class="self" /> : <Cell key={to} link={findLink(from, to)} isCompact={isCompact} />,
              )}
            </tr>
          ))}
        </tbody>
      </table>
    </Scroll>
  );
}

function Cell({ link, isCompact }: { link: Hearing | undefined; isCompact: boolean }) {
  if (link?.state === "silent") return <td class="down">{isCompact ? "✕" : "down"}</td>;
  if (link?.state !== "ok") return <td class="soft">?</td>;
  const { round_trip_us: us } = link;
  return <td>{us === null ? "ok" : isCompact ? formatMs(us) : formatLatency(us)}</td>;
}

const CELL = 11;
const LINK_STATES = ["ok", "silent", "unknown"];

function Matrix({ links, nodes, findLink }: { links: Hearing[]; nodes: string[]; findLink: Find }) {
  const cell = nodes.length > 30 ? 7 : CELL;
  const size = nodes.length * cell;
  const paths: Record<string, string> = {};
  nodes.forEach((from, row) => {
    nodes.forEach((to, column) => {
      const state = findLink(from, to)?.state ?? "unknown";
      if (from !== to) paths[state] = `${paths[state] ?? ""}M${column * cell} ${row * cell}h${cell - 2}v${cell - 2}h${2 - cell}z`;
    });
  });
  const down = links.filter((link) => link.state === "silent");
  const slowest = links.toSorted((one, other) => (other.round_trip_us ?? 0) - (one.round_trip_us ?? 0))[0];
  const text =
    down.length === 0
      ? `None of the ${nodes.length} nodes reports an unreachable peer.`
      : `${down.length} of ${links.length} links are down.`;
  return (
    <>
      <p class="summary">{text}</p>
      <svg width={size} height={size} class="matrix" role="img" aria-label={text}>
        {LINK_STATES.map((state) => (
          <path key={state} d={paths[state] ?? ""} class={state} />
        ))}
      </svg>
      {slowest && slowest.round_trip_us !== null && (
        <p class="legend">
          Slowest: {slowest.from} to {slowest.to}, {formatLatency(slowest.round_trip_us)}
        </p>
      )}
      {down.slice(0, 3).map((link) => (
        <p key={link.from + link.to} class="legend">
          {link.from} cannot reach {link.to}
        </p>
      ))}
    </>
  );
}
