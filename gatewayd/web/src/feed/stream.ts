// Reads the node's server-sent events. EventSource cannot send credentials, and does not notice a silent host.
import type { History, Overview } from "../api.ts";
import { requestHeaders } from "./session.ts";

export interface Listener {
  overview(overview: Overview): void;
  history(history: History): void;
  /** Called when the stream closes. `rejected` means that the node responded with an error. */
  closed(rejected: boolean): void;
}

const IDLE_TIMEOUT_MS = 5000;

/** Opens the stream and returns a function that closes it without notifying the listener. */
export function open(listener: Listener): () => void {
  const controller = new AbortController();
  let idleTimer = 0;
  const close = () => {
    clearTimeout(idleTimer);
    controller.abort();
  };
  const fail = (rejected: boolean) => {
    if (controller.signal.aborted) return;
    close();
    listener.closed(rejected);
  };
  const resetTimer = () => {
    clearTimeout(idleTimer);
    idleTimer = setTimeout(fail, IDLE_TIMEOUT_MS, false);
  };
  const dispatch = (event: string) => {
    const name = /^event: (\w+)/m.exec(event)?.[1];
    const data = /(?:^|\n)data: ([^\n]*)/.exec(event)?.[1];
    if (data === undefined || controller.signal.aborted) return;
    resetTimer();
    if (name === "overview" || name === "history") listener[name](JSON.parse(data));
  };
  const read = async () => {
    const response = await fetch("/v1/cluster/events", { signal: controller.signal, headers: requestHeaders("text/event-stream") });
    if (!response.ok || !response.body) return fail(true);
    const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
    let incomplete = "";
    for (let part = await reader.read(); !part.done; part = await reader.read()) {
      const events = (incomplete + part.value).split("\n\n");
      incomplete = events.pop() ?? "";
      events.forEach(dispatch);
    }
    fail(false);
  };
  resetTimer();
  read().catch(() => fail(false));
  return close;
}
