// The etcd API: its state, its endpoints, the size of its key space and the replicas of its group.
import type { EtcdStatus, EtcdUsage, Partition } from "../api.ts";
import { bytes, count, formatDuration, percent } from "../format.ts";
import { Replicas } from "../partitions/rows.tsx";
import { Icon } from "../ui/icon.tsx";
import { Panel } from "../ui/panel.tsx";

const STATES = new Map([
  ["serving", ["ok", "Serving"]],
  ["no_leader", ["bad", "No leader"]],
  ["starting", ["joining", "Starting"]],
  ["disabled", ["off", "Disabled on all members"]],
]);

export function EtcdPanel({ status, group }: { status: EtcdStatus; group: Partition | null }) {
  const [icon = "unknown", label = status.summary] = STATES.get(status.state) ?? [];
  const rate = group?.writes_per_s ? `, ${count(group.writes_per_s)} writes/s` : "";
  const facts = [["Endpoints", status.endpoints.join(", ") || "none"], ...(status.usage ? describe(status.usage) : [])];
  return (
    <Panel id="etcd" title="etcd API">
      <p class="summary state">
        <Icon of={icon} />
        {label + rate}
      </p>
      <div class="halves">
        <dl class="facts">
          {facts.map(([name, value]) => (
            <div key={name}>
              <dt>{name}</dt>
              <dd>{value}</dd>
            </div>
          ))}
        </dl>
        <div>{group && <Replicas replicas={group.copies} />}</div>
      </div>
    </Panel>
  );
}

function describe(usage: EtcdUsage): [string, string][] {
  const compacted = usage.compact_revision === "0" ? "never compacted" : `compacted at ${usage.compact_revision}`;
  const quota = usage.quota_bytes > 0 ? `${percent(usage.data_bytes / usage.quota_bytes)} of the quota` : "no quota";
  // There are no files before the first memtable flush.
  const files = usage.disk_bytes > 0 ? `; ${bytes(usage.disk_bytes)} on disk with old versions` : "";
  return [
    ["Revision", `${usage.revision}, ${compacted}`],
    ["Data", `${bytes(usage.data_bytes)}, ${quota}${files}`],
    ["History", usage.history_ms > 0 ? `retained for ${formatDuration(usage.history_ms)}` : "retained until a client compacts it"],
    ["Leases", usage.leases.toLocaleString("en")],
  ];
}
