// The integrity panel: the status of TamperLock and BFT mode.
import type { ComponentChildren } from "preact";
import type { Feature, Overview } from "../api.ts";
import { ETCD_GROUP } from "../etcd/group.ts";
import { Icon } from "../ui/icon.tsx";
import { Panel } from "../ui/panel.tsx";
import { ChainReplicas, hasIncident } from "./chain.tsx";
import { ChainSummary } from "./summary.tsx";

export function IntegrityPanel({ overview, names }: { overview: Overview; names: Map<string, string> }) {
  const { tamperlock, bft, chains } = overview;
  if (!tamperlock && !bft) return null;
  // Several partitions share one table, and have their own only after an incident. Earlier releases report no chains.
  const data = chains?.filter((chain) => chain.kind === "data") ?? [];
  const isSplit = data.filter((chain) => chain.group !== ETCD_GROUP).length > 1;
  const shown = chains?.filter((chain) => (chain.kind === "data" && !isSplit) || hasIncident(chain));
  return (
    <Panel id="integrity" title="Integrity">
      {tamperlock && (
        <FeatureStatus title="TamperLock" subtitle="chain consistency across replicas" feature={tamperlock}>
          {shown?.map((chain) => (
            <ChainReplicas key={chain.group} chain={chain} names={names} now={overview.at_unix_ms} />
          ))}
          {isSplit && <ChainSummary chains={data} now={overview.at_unix_ms} />}
        </FeatureStatus>
      )}
      {bft && <FeatureStatus title="Byzantine fault tolerance" subtitle="BFT" feature={bft} />}
    </Panel>
  );
}

interface Props {
  title: string;
  subtitle: string;
  feature: Feature;
  children?: ComponentChildren;
}

function FeatureStatus({ title, subtitle, feature: { state, text }, children }: Props) {
  return (
    <div class="feature">
      <h3>
        {title} <small>{subtitle}</small>
      </h3>
      <p class="state">
        <Icon of={state} label={state} />
        <span>{text}</span>
      </p>
      {children}
    </div>
  );
}
