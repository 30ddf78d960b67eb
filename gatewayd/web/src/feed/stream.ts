// The node's events. A browser tells neither why it got none nor that a host has fallen silent: this finds out both.
import type { History, Overview } from "../api";

export interface Listener {
  overview(overview: Overview): void;
  history(history: History): void;
  /** The stream has ended. `refused`: the node is there, and gives this page none. */
  ended(refused: boolean): void;
}

const SILENCE_MS = 5000;

/** Opens the stream. Returns what closes it; then nothing more is told. */
export function open(listener: Listener): () => void {
  const source = new EventSource("/v1/cluster/events");
  let silence = 0;
  const close = () => {
    clearTimeout(silence);
    source.close();
  };
  const end = (refused: boolean) => {
    close();
    listener.ended(refused);
  };
  const wait = () => {
    clearTimeout(silence);
    silence = setTimeout(end, SILENCE_MS, false);
  };
  const on = <T>(name: string, tell: (document: T) => void) =>
    source.addEventListener(name, (event: MessageEvent<string>) => {
      wait();
      tell(JSON.parse(event.data));
    });
  on<Overview>("overview", (overview) => listener.overview(overview));
  on<History>("history", (history) => listener.history(history));
  // After an answer that is no stream the browser gives up; after a lost connection it would try again.
  source.onerror = () => end(source.readyState === EventSource.CLOSED);
  wait();
  return close;
}
