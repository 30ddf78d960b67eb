// One row of the node table: health, lag, throughput, latency and daemon status.
import type { ComponentChildren } from "preact";
import type { DaemonOverview, NodeOverview } from "../api.ts";
import { bytes, count, formatDuration, formatLatency, formatTimestamp, percent } from "../format.ts";
import { consoleUrl } from "../ui/address.ts";
import { Icon } from "../ui/icon.tsx";

interface Props {
  node: NodeOverview;
  /** Names of the daemons, in the order of the columns. */
  daemons: string[];
  /** Whether this node is the only leader. */
  isLeader: boolean;
  now: number;
}

export function Row({ node, daemons, isLeader, now }: Props) {
  const isOffline = node.state === "down" || node.state === "silent";
  const page = consoleUrl(node.rest_addr);
  const isOutlier = (field: string) => node.stands_out.includes(field);
  const ifOnline = <T,>(value: T | null, text: (value: T) => ComponentChildren) => (isOffline || value === null ? null : text(value));
  return (
    <tr class={isOffline ? "offline" : ""}>
      <th scope="row">
        {page ? <a href={page}>{node.name}</a> : <b>{node.name}</b>}
        {isLeader && <span class="star"> ★</span>}
        <small>{node.addr}</small>
        {isOutlier("version") && <small class="warn">version {node.version}</small>}
      </th>
      <td>
        <span class="state">
          <Icon of={node.state} />
          {node.state_text || node.state}
        </span>
      </td>
      <Value label="Replication lag" isOutlier={isOutlier("lag_ms")} isPrimary>
        {ifOnline(node.lag_ms, (ms) => formatLatency(ms * 1000)) ?? (isLeader && !isOffline ? "leader" : null)}
      </Value>
      <Value label="Throughput (req/s)" isPrimary>
        {ifOnline(node.requests_per_s, count)}
        {ifOnline(node.writes_per_s, (writes) => writes > 0 && <small>{count(writes)} writes received</small>)}
      </Value>
      <Value label="Write p99" isOutlier={isOutlier("write_us")} isPrimary>
        {ifOnline(node.write_us, formatLatency)}
      </Value>
      <Value label="Disk write p99" isOutlier={isOutlier("disk_us")}>
        {ifOnline(node.disk_us, formatLatency)}
      </Value>
      <Value label="Free space" isOutlier={isOutlier("free_bytes")}>
        {node.free_bytes === null ? null : bytes(node.free_bytes)}
        {isOffline && node.free_bytes !== null && node.told_unix_ms !== null && <small>at {formatTimestamp(node.told_unix_ms, now)}</small>}
      </Value>
      {daemons.map((name) => (
        <Daemon key={name} name={name} daemon={node.daemons.find((daemon) => daemon.name === name)} state={node.state} now={now} />
      ))}
      <Value label="IPC ring usage" isOutlier={isOutlier("ring_share")}>
        {ifOnline(node.ring_share, percent)}
      </Value>
    </tr>
  );
}

interface ValueProps {
  label: string;
  isOutlier?: boolean;
  /** Whether narrow screens show the value even if it is not an outlier. */
  isPrimary?: boolean;
  children: ComponentChildren;
}

function Value({ label, isOutlier = false, isPrimary = false, children }: ValueProps) {
  const parts = [children].flat().filter((part) => part !== null && part !== false);
  const isSecondary = parts.length === 0 || !(isOutlier || isPrimary);
  return (
    <td class={`num ${isSecondary ? "secondary" : ""}`} data-label={label}>
      {isOutlier && parts.length > 0 ? <b class="warn">▲ {parts}</b> : parts}
    </td>
  );
}

interface DaemonProps {
  name: string;
  daemon: DaemonOverview | undefined;
  state: string;
  now: number;
}

function Daemon({ name, daemon, state, now }: DaemonProps) {
  const isOffline = state === "down" || state === "silent";
  if (isOffline || !daemon) return <td class="secondary soft">{state === "down" ? "not running" : "unknown"}</td>;
  const { restarts, last_exit: exit, last_exit_unix_ms: exitedAt } = daemon;
  const isUp = daemon.state === "running";
  return (
    <td class={isUp && restarts === 0 ? "secondary" : "wide"} data-label={`${name} uptime`}>
      {isUp ? (
        formatDuration(daemon.uptime_ms)
      ) : (
        <span class="state warn">
          <Icon of={daemon.state} />
          {daemon.state}
        </span>
      )}
      {restarts > 0 && (
        <small>
          {restarts} {restarts === 1 ? "restart" : "restarts"}
          {exit && `: ${exit}`}
          {exitedAt > 0 && `, ${formatDuration(now - exitedAt)} ago`}
        </small>
      )}
    </td>
  );
}
