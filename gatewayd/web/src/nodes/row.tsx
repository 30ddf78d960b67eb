// A node: what it does, and how its daemons are.
import type { ComponentChildren } from "preact";
import type { DaemonOverview, NodeOverview } from "../api";
import { bytes, count, lasted, moment, percent, took } from "../format";
import { pageOf } from "../ui/address";
import { Icon } from "../ui/icon";

interface Props {
  node: NodeOverview;
  /** Names of the daemons, in the order of the columns. */
  daemons: string[];
  /** Whether it is the only one that leads. */
  isLeader: boolean;
  now: number;
}

export function Row({ node, daemons, isLeader, now }: Props) {
  const isGone = node.state === "down" || node.state === "silent";
  const page = pageOf(node.rest_addr);
  const stands = (field: string) => node.stands_out.includes(field);
  const live = <T,>(value: T | null, text: (value: T) => ComponentChildren) => (isGone || value === null ? null : text(value));
  return (
    <tr class={isGone ? "gone" : ""}>
      <th scope="row">
        {page ? <a href={page}>{node.name}</a> : <b>{node.name}</b>}
        {isLeader && <span class="star"> ★</span>}
        <small>{node.addr}</small>
        {stands("version") && <small class="warn">version {node.version}</small>}
      </th>
      <td>
        <span class="state">
          <Icon of={node.state} />
          {node.state_text || node.state}
        </span>
      </td>
      <Value label="Behind by" stands={stands("lag_ms")}>
        {live(node.lag_ms, (ms) => took(ms * 1000)) ?? (isLeader && !isGone ? "leads" : null)}
      </Value>
      <Value label="Requests a second" isKey>
        {live(node.requests_per_s, count)}
        {live(node.writes_per_s, (writes) => writes > 0 && <small>{count(writes)} writes</small>)}
      </Value>
      <Value label="99 % of writes" stands={stands("write_us")} isKey>
        {live(node.write_us, took)}
      </Value>
      <Value label="99 % of disk writes" stands={stands("disk_us")}>
        {live(node.disk_us, took)}
      </Value>
      <Value label="Free on disk" stands={stands("free_bytes")}>
        {node.free_bytes === null ? null : bytes(node.free_bytes)}
        {isGone && node.free_bytes !== null && node.told_unix_ms !== null && <small>at {moment(node.told_unix_ms, now)}</small>}
      </Value>
      {daemons.map((name) => (
        <Daemon key={name} name={name} daemon={node.daemons.find((daemon) => daemon.name === name)} state={node.state} now={now} />
      ))}
      <Value label="Fullest ring" stands={stands("ring_share")}>
        {live(node.ring_share, percent)}
      </Value>
    </tr>
  );
}

interface ValueProps {
  label: string;
  stands?: boolean;
  /** Whether a phone shows it also when it does not stand out. */
  isKey?: boolean;
  children: ComponentChildren;
}

function Value({ label, stands = false, isKey = false, children }: ValueProps) {
  const parts = [children].flat().filter((part) => part !== null && part !== false);
  const isCalm = parts.length === 0 || !(stands || isKey);
  return (
    <td class={`num ${isCalm ? "calm" : ""}`} data-label={label}>
      {stands && parts.length > 0 ? <b class="warn">▲ {parts}</b> : parts}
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
  const isGone = state === "down" || state === "silent";
  if (isGone || !daemon) return <td class="calm soft">{state === "down" ? "not running" : "unknown"}</td>;
  const { restarts, last_exit: exit, last_exit_unix_ms: ended } = daemon;
  const isUp = daemon.state === "running";
  return (
    <td class={isUp && restarts === 0 ? "calm" : "wide"} data-label={`${name} up`}>
      {isUp ? (
        lasted(daemon.uptime_ms)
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
          {ended > 0 && `, ${lasted(now - ended)} ago`}
        </small>
      )}
    </td>
  );
}
