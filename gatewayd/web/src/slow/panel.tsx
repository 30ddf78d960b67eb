// The slowest requests, and each step of the chosen one.
import { useState } from "preact/hooks";
import type { SlowRequest, SlowRequests } from "../api";
import { moment, percent, took } from "../format";
import { shorten } from "../names";
import { Few } from "../ui/expandable-list";
import { Sheet } from "../ui/panel";
import { Waterfall } from "./waterfall";

const keyOf = (request: SlowRequest) => `${request.at_unix_ms} ${request.node} ${request.took_us} ${request.key}`;

export function Slow({ slow: { text, items }, names, now }: { slow: SlowRequests; names: Map<string, string>; now: number }) {
  const [chosen, choose] = useState("");
  const shown = items.find((request) => keyOf(request) === chosen) ?? items[0];
  return (
    <Sheet id="requests" title="The slowest requests">
      <p class="answer">{text}</p>
      {shown && (
        <div class="slow">
          <ul>
            <Few items={items} most={5} what="quicker ones">
              {(request) => (
                <li key={keyOf(request)}>
                  <Row request={request} names={names} now={now} isShown={request === shown} choose={choose} />
                </li>
              )}
            </Few>
          </ul>
          <div>
            {shown.text && <p class="answer">{shown.text}</p>}
            <Waterfall request={shown} names={names} />
          </div>
        </div>
      )}
    </Sheet>
  );
}

interface RowProps {
  request: SlowRequest;
  names: Map<string, string>;
  now: number;
  isShown: boolean;
  choose(key: string): void;
}

function Row({ request, names, now, isShown, choose }: RowProps) {
  const { at_unix_ms: at, operation, key, node, took_us, cause, cause_share: share } = request;
  return (
    <button type="button" aria-pressed={isShown} onClick={() => choose(keyOf(request))}>
      <time>{moment(at, now)}</time>
      <span class="what">
        {operation} {key} <small>through {names.get(node) ?? node}</small>
      </span>
      <b>{took(took_us)}</b>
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
