// Wraps EventSource, which reports neither why a stream failed nor that the host has stopped responding.
import type { History, Overview } from "../api.ts";

export interface Listener {
  overview(overview: Overview): void;
  history(history: History): void;
  /** Called when the stream closes. `rejected` means that the node responded with an error. */
  closed(rejected: boolean): void;
}

const IDLE_TIMEOUT_MS = 5000;

/** Opens the stream and returns a function that closes it without notifying the listener. */
export function open(listener: Listener): () => void {
  const source = new EventSource("/v1/cluster/events");
  let idleTimer = 0;
  const close = () => {
    clearTimeout(idleTimer);
    source.close();
  };
  const fail = (rejected: boolean) => {
    close();
    listener.closed(rejected);
  };
  const resetTimer = () => {
    clearTimeout(idleTimer);
    idleTimer = setTimeout(fail, IDLE_TIMEOUT_MS, false);
  };
  const on = <T>(name: string, notify: (document: T) => void) =>
    source.addEventListener(name, (event: MessageEvent<string>) => {
      resetTimer();
      notify(JSON.parse(event.data));
    });
  on<Overview>("overview", (overview) => listener.overview(overview));
  on<History>("history", (history) => listener.history(history));
  // The state is CLOSED after an error response, and CONNECTING after a lost connection.
  source.onerror = () => fail(source.readyState === EventSource.CLOSED);
  resetTimer();
  return close;
}
