// Keeps what the page shows up to date: by a stream while somebody looks, by questions when the node has no stream left or the tab is hidden.
import type { History, Overview } from "../api";
import { ask } from "./request";
import { open } from "./stream";

export type Span = "10m" | "1h" | "6h" | "7d";

/** What is known. */
export interface Seen {
  overview: Overview | null;
  /** When that came, by this browser's clock. */
  heardAt: number;
  /** For how long nothing has come, in milliseconds; 0 while all is as it should be. */
  silentFor: number;
  /** Seconds between two overviews. */
  every: number;
  /** Why there is no overview; empty when there is one. */
  problem: string;
  history: History | null;
  /** The time that was asked for; the history may still be another one's. */
  span: Span;
  /** Why that history did not come. */
  missing: string;
}

const reasonOf = (error: unknown): string => (error instanceof Error ? error.message : String(error));

const AGAIN_MS = 1000;
const POLL_MS = 5000;
const HIDDEN_MS = 15_000;
// A page that got no stream tries again after that.
const STREAM_AGAIN_MS = 60_000;
// More than one overview must be missing.
const LATE_MS = 4500;
// How often a history is asked for when it does not come by the stream.
const HISTORY_MS: Record<Span, number> = { "10m": 5000, "1h": 5000, "6h": 60_000, "7d": 300_000 };

export class Feed {
  seen: Seen = { overview: null, heardAt: Date.now(), silentFor: 0, every: 1, problem: "", history: null, span: "1h", missing: "" };
  readonly #show: (seen: Seen) => void;
  #close = () => {};
  #next = 0;
  #historyNext = 0;
  #streams = false;
  #streamFrom = 0;
  // Counts how often the page began to follow anew; what was under way before is over then.
  #turn = 0;
  // A page that is looked at again gets time to ask.
  #graceUntil = 0;

  constructor(show: (seen: Seen) => void) {
    this.#show = show;
  }

  start(): void {
    document.addEventListener("visibilitychange", () => this.#follow());
    // A page that the browser has kept for the way back has lost its stream.
    addEventListener("pageshow", (event) => event.persisted && this.#follow());
    setInterval(() => this.#lookAtClock(), 1000);
    this.#follow();
  }

  choose(span: Span): void {
    this.#change({ span, missing: "" });
    this.#askHistory();
  }

  #change(change: Partial<Seen>): void {
    this.seen = { ...this.seen, ...change };
    this.#show(this.seen);
  }

  #follow(): void {
    this.#turn++;
    this.#close();
    clearTimeout(this.#next);
    clearTimeout(this.#historyNext);
    this.#streams = false;
    this.#graceUntil = Date.now() + LATE_MS;
    if (document.hidden) {
      this.#poll(HIDDEN_MS);
      return;
    }
    this.#openStream();
    if (this.seen.span !== "1h") this.#askHistory();
  }

  #openStream(): void {
    this.#streams = true;
    this.#close = open({
      overview: (overview) => this.#heard(overview, 1),
      history: (history) => this.seen.span === "1h" && this.#change({ history }),
      ended: (refused) => {
        this.#streams = false;
        if (refused) {
          this.#streamFrom = Date.now() + STREAM_AGAIN_MS;
          this.#poll(POLL_MS);
          this.#askHistory();
        } else this.#next = setTimeout(() => this.#openStream(), AGAIN_MS);
      },
    });
  }

  async #poll(every: number): Promise<void> {
    const turn = this.#turn;
    const isHidden = document.hidden;
    try {
      const overview = await ask<Overview>("/v1/cluster/overview");
      if (turn === this.#turn) this.#heard(overview, every / 1000);
    } catch (error) {
      this.#change({ problem: reasonOf(error) });
      if (isHidden) this.#lookAtClock(true);
    }
    if (turn !== this.#turn) return;
    this.#next = setTimeout(() => (isHidden || Date.now() < this.#streamFrom ? this.#poll(every) : this.#openStream()), every);
  }

  async #askHistory(): Promise<void> {
    clearTimeout(this.#historyNext);
    const { span } = this.seen;
    try {
      const history = await ask<History>(`/v1/cluster/history?window=${span}`);
      if (span === this.seen.span) this.#change({ history, missing: "" });
    } catch (error) {
      this.#change({ missing: reasonOf(error) });
    }
    const comes = span === "1h" && this.#streams;
    if (span === this.seen.span && !document.hidden && !comes) {
      clearTimeout(this.#historyNext);
      this.#historyNext = setTimeout(() => this.#askHistory(), HISTORY_MS[span]);
    }
  }

  #heard(overview: Overview, every: number): void {
    // An updated node has a page of its own version. Behind a load balancer the next answer may be that of another node.
    const { overview: last } = this.seen;
    if (last?.observed_by === overview.observed_by && last.version !== overview.version) location.reload();
    this.#change({ overview, every, heardAt: Date.now(), silentFor: 0, problem: "" });
  }

  // A hidden tab's clock may stand still, so there only a question without an answer makes the page old.
  #lookAtClock(failed = false): void {
    const now = Date.now();
    const age = now - this.seen.heardAt;
    const isLate = now > this.#graceUntil && age > this.seen.every * 1000 + LATE_MS;
    if (isLate && (failed || !document.hidden)) this.#change({ silentFor: age });
  }
}
