// Lists the slowest requests and shows the steps of the selected one.
import { useState } from "preact/hooks";
import type { SlowRequest, SlowRequests } from "../api.ts";
import { formatLatency, formatTimestamp, percent } from "../format.ts";
import { shorten } from "../names.ts";
import { ExpandableList } from "../ui/expandable-list.tsx";
import { Panel } from "../ui/panel.tsx";
import { Waterfall } from "./waterfall.tsx";

const keyOf = (request: SlowRequest) => `${request.at_unix_ms} ${request.node} ${request.took_us} ${request.key}`;

export function SlowRequestsPanel({ slow: { text, items }, names, now }: { slow: SlowRequests; names: Map<string, string>; now: number }) {
  const [selected, select] = useState("");
  const shown = items.find((request) => keyOf(request) === selected) ?? items[0];
  return (
    <Panel id="requests" title="Slowest requests">
      <p class="summary">{text}</p>
      {shown && (
        <div class="slow">
          <ul>
            <ExpandableList items={items} limit={5} noun="more requests">
              {(request) => (
                <li key={keyOf(request)}>
                  <Row request={request} names={names} now={now} isShown={request === shown} select={select} />
                </li>
              )}
            </ExpandableList>
          </ul>
          <div>
            {shown.text && <p class="summary">{shown.text}</p>}
            <Waterfall request={shown} names={names} />
          </div>
        </div>
      )}
    </Panel>
  );
}

interface RowProps {
  request: SlowRequest;
  names: Map<string, string>;
  now: number;
  isShown: boolean;
  select(key: string): void;
}

function Row({ request, names, now, isShown, select }: RowProps) {
  const { at_unix_ms: at, operation, key, node, took_us, cause, cause_share: share } = request;
  return (
    <button type="button" aria-pressed={isShown} onClick={() => select(keyOf(request))}>
      <time>{formatTimestamp(at, now)}</time>
      <span class="what">
        {operation} {key} <small>via {names.get(node) ?? node}</small>
      </span>
      <b>{formatLatency(took_us)}</b>
      {cause && (
        <span class="why">
          <i aria-hidden="true">
            <i style={{ width: percent(share).replace(" ", "") }} />
          </i>
          {percent(share)} {shorten(cause, names)}
        </span>
      )}
    </button>
  );
}
