// The panels below the health summary, in the order in which an operator investigates a problem.
import { useEffect } from "preact/hooks";
import type { Overview } from "./api.ts";
import { EtcdPanel } from "./etcd/panel.tsx";
import type { FeedState, TimeWindow } from "./feed/feed.ts";
import { IntegrityPanel } from "./integrity/panel.tsx";
import { Votes } from "./integrity/votes.tsx";
import { shortNames } from "./names.ts";
import { Connectivity } from "./nodes/connectivity.tsx";
import { Elections } from "./nodes/elections.tsx";
import { Nodes } from "./nodes/panel.tsx";
import { Threads } from "./nodes/threads.tsx";
import { Partitions } from "./partitions/panel.tsx";
import { SlowRequestsPanel } from "./slow/panel.tsx";
import { TimelinePanel } from "./timeline/panel.tsx";
import { WritePathPanel } from "./writes/panel.tsx";

interface Props {
  overview: Overview;
  feedState: FeedState;
  select(timeWindow: TimeWindow): void;
}

export function Details({ overview, feedState, select }: Props) {
  const { history } = feedState;
  const { nodes, partitions, links } = overview;
  const now = overview.at_unix_ms;
  const all = nodes.map((node) => node.name);
  const names = shortNames(all, 16);
  const isBft = overview.bft?.state === "on" || overview.bft?.state === "alarm";
  const hasMetaElections = Boolean(history?.leader_changes.some((change) => change.group === 0));
  const hasGroups = (partitions?.items.length ?? 0) > 1 || Boolean(partitions?.etcd) || hasMetaElections;
  // The browser looks for the panel in the address before it exists. The history decides where the panels are.
  const hasHistory = history !== null;
  useEffect(() => {
    if (hasHistory && location.hash && scrollY === 0) document.getElementById(location.hash.slice(1))?.scrollIntoView();
  }, [hasHistory]);
  return (
    <>
      <div class="with-sidebar">
        <TimelinePanel feedState={feedState} nodes={all} isBft={isBft} select={select} />
        <WritePathPanel path={overview.write_path} failures={history?.failures ?? null} nodes={nodes} />
      </div>
      {history?.slow && <SlowRequestsPanel slow={history.slow} names={names} now={now} />}
      <Nodes nodes={nodes} isBft={isBft} now={now} />
      <Threads nodes={nodes} />
      {overview.etcd && <EtcdPanel status={overview.etcd} group={partitions?.etcd ?? null} />}
      <div class="with-aside">
        {partitions && <Partitions partitions={partitions} nodes={nodes} />}
        {links.length > 0 && <Connectivity links={links} nodes={all} />}
      </div>
      <div class="halves">
        {history && !isBft && <Elections changes={history.leader_changes} names={names} now={now} hasGroups={hasGroups} />}
        {overview.votes && <Votes votes={overview.votes} names={names} />}
        <IntegrityPanel overview={overview} names={names} />
      </div>
    </>
  );
}
