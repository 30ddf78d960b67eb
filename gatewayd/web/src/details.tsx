// Everything below the head, in the order in which one asks.
import type { Overview } from "./api";
import type { Seen, Span } from "./feed/feed";
import { Hour } from "./timeline/panel";
import { shortNames } from "./names";
import { Links } from "./nodes/connectivity";
import { Nodes } from "./nodes/panel";
import { Partitions } from "./partitions/panel";
import { Slow } from "./slow/panel";
import { Trust } from "./integrity/panel";
import { LeaderChanges } from "./nodes/elections";
import { Votes } from "./integrity/votes";
import { WritePathPanel } from "./writes/panel";

interface Props {
  overview: Overview;
  seen: Seen;
  choose(span: Span): void;
}

export function Details({ overview, seen, choose }: Props) {
  const { history } = seen;
  const { nodes, partitions, links } = overview;
  const now = overview.at_unix_ms;
  const all = nodes.map((node) => node.name);
  const names = shortNames(all, 16);
  const takesTurns = overview.bft?.state === "on" || overview.bft?.state === "alarm";
  return (
    <>
      <div class="two">
        <Hour seen={seen} nodes={all} takesTurns={takesTurns} choose={choose} />
        <WritePathPanel path={overview.write_path} failures={history?.failures ?? null} nodes={nodes} />
      </div>
      {history?.slow && <Slow slow={history.slow} names={names} now={now} />}
      <Nodes nodes={nodes} now={now} />
      <div class="most">
        {partitions && <Partitions partitions={partitions} nodes={nodes} />}
        {links.length > 0 && <Links links={links} nodes={all} />}
      </div>
      <div class="half">
        {history && !takesTurns && (
          <LeaderChanges changes={history.leader_changes} names={names} now={now} hasGroups={(partitions?.items.length ?? 0) > 1} />
        )}
        {overview.votes && <Votes votes={overview.votes} names={names} />}
        <Trust overview={overview} names={names} />
      </div>
    </>
  );
}
