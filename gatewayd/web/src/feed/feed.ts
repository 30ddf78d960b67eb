// Keeps the page up to date. Uses the event stream, and polls when the tab is hidden or the node rejects the stream.
import type { History, Overview } from "../api.ts";
import { defaultWindow } from "../timeline/zoom.ts";
import { Denied, fetchJson } from "./request.ts";
import { type Session, storeSession } from "./session.ts";
import { open } from "./stream.ts";

export type TimeWindow = "10m" | "1h" | "6h" | "7d";

/** The data received so far, and its freshness. */
export interface FeedState {
  overview: Overview | null;
  /** When the overview arrived, by the browser's clock. */
  receivedAt: number;
  /** Milliseconds since the last overview if the next one is overdue, otherwise 0. */
  staleMs: number;
  /** Seconds between overviews. */
  interval: number;
  /** Why the last overview request failed; empty after a success. */
  overviewError: string;
  history: History | null;
  /** The selected time window. `history` may still belong to the previous one. */
  timeWindow: TimeWindow;
  /** Why the last history request failed; empty after a success. */
  historyError: string;
  /** The status with which the node has denied the page's credentials, or 0. */
  denial: number;
}

const messageOf = (error: unknown): string => (error instanceof Error ? error.message : String(error));

const RECONNECT_MS = 1000;
const POLL_MS = 5000;
const HIDDEN_POLL_MS = 15_000;
// How long to poll before retrying a rejected stream.
const STREAM_RETRY_MS = 60_000;
// Long enough that one missed overview does not make the page stale.
const OVERDUE_MS = 4500;
// Polling intervals for a history that the stream does not deliver.
const HISTORY_MS: Record<TimeWindow, number> = { "10m": 3000, "1h": 5000, "6h": 60_000, "7d": 300_000 };

export class Feed {
  state: FeedState = {
    overview: null,
    receivedAt: Date.now(),
    staleMs: 0,
    interval: 1,
    overviewError: "",
    history: null,
    timeWindow: "1h",
    historyError: "",
    denial: 0,
  };
  readonly #onChange: (state: FeedState) => void;
  #close = () => {};
  #timer = 0;
  #historyTimer = 0;
  #isStreaming = false;
  #streamRetryAt = 0;
  // Incremented on each reconnect, so that responses to earlier polls are ignored.
  #generation = 0;
  // A tab that becomes visible is not marked stale before this time.
  #graceUntil = 0;
  // Until the user selects a time window, it follows the amount of history.
  #isWindowAutomatic = true;

  constructor(onChange: (state: FeedState) => void) {
    this.#onChange = onChange;
  }

  start(): void {
    document.addEventListener("visibilitychange", () => this.#connect());
    // A page restored from the back/forward cache has lost its stream.
    addEventListener("pageshow", (event) => event.persisted && this.#connect());
    setInterval(() => this.#checkStaleness(), 1000);
    this.#connect();
  }

  /** Continues with other credentials, or without any. What the previous ones have shown is dropped. */
  signIn(session: Session | null): void {
    storeSession(session);
    this.#update({ overview: null, history: null, overviewError: "", denial: 0, receivedAt: Date.now(), staleMs: 0 });
    this.#connect();
  }

  select(timeWindow: TimeWindow): void {
    this.#isWindowAutomatic = false;
    this.#setWindow(timeWindow);
  }

  #setWindow(timeWindow: TimeWindow): void {
    this.#update({ timeWindow, historyError: "" });
    this.#fetchHistory();
  }

  #update(update: Partial<FeedState>): void {
    this.state = { ...this.state, ...update };
    this.#onChange(this.state);
  }

  #connect(): void {
    this.#generation++;
    this.#close();
    clearTimeout(this.#timer);
    clearTimeout(this.#historyTimer);
    this.#isStreaming = false;
    this.#graceUntil = Date.now() + OVERDUE_MS;
    if (this.state.denial !== 0) return;
    if (document.hidden) {
      this.#poll(HIDDEN_POLL_MS);
      return;
    }
    this.#openStream();
    if (this.state.timeWindow !== "1h") this.#fetchHistory();
  }

  #openStream(): void {
    this.#isStreaming = true;
    this.#close = open({
      overview: (overview) => this.#onOverview(overview, 1),
      history: (history) => this.#onHistory(history),
      closed: (rejected) => {
        this.#isStreaming = false;
        if (rejected) {
          this.#streamRetryAt = Date.now() + STREAM_RETRY_MS;
          this.#poll(POLL_MS);
          this.#fetchHistory();
        } else this.#timer = setTimeout(() => this.#openStream(), RECONNECT_MS);
      },
    });
  }

  async #poll(interval: number): Promise<void> {
    const generation = this.#generation;
    const isHidden = document.hidden;
    try {
      const overview = await fetchJson<Overview>("/v1/cluster/overview");
      if (generation === this.#generation) this.#onOverview(overview, interval / 1000);
    } catch (error) {
      if (error instanceof Denied && generation === this.#generation) {
        this.#update({ overview: null, history: null, denial: error.status });
        this.#connect();
        return;
      }
      this.#update({ overviewError: messageOf(error) });
      if (isHidden) this.#checkStaleness(true);
    }
    if (generation !== this.#generation) return;
    this.#timer = setTimeout(() => (isHidden || Date.now() < this.#streamRetryAt ? this.#poll(interval) : this.#openStream()), interval);
  }

  async #fetchHistory(): Promise<void> {
    clearTimeout(this.#historyTimer);
    const { timeWindow } = this.state;
    const generation = this.#generation;
    try {
      const history = await fetchJson<History>(`/v1/cluster/history?window=${timeWindow}`);
      if (generation === this.#generation) this.#onHistory(history);
    } catch (error) {
      if (error instanceof Denied) return;
      this.#update({ historyError: messageOf(error) });
    }
    const isStreamed = timeWindow === "1h" && this.#isStreaming;
    if (timeWindow === this.state.timeWindow && !document.hidden && !isStreamed) {
      clearTimeout(this.#historyTimer);
      this.#historyTimer = setTimeout(() => this.#fetchHistory(), HISTORY_MS[timeWindow]);
    }
  }

  #onHistory(history: History): void {
    const { timeWindow } = this.state;
    if (history.window === timeWindow) this.#update({ history, historyError: "" });
    if (!this.#isWindowAutomatic || history.window !== "1h") return;
    const preferred = defaultWindow(history);
    if (preferred !== timeWindow) this.#setWindow(preferred);
  }

  #onOverview(overview: Overview, interval: number): void {
    // Reload after an upgrade to get the matching page. Compare the node too, because a load balancer may switch nodes.
    const { overview: last } = this.state;
    if (last?.observed_by === overview.observed_by && last.version !== overview.version) location.reload();
    this.#update({ overview, interval, receivedAt: Date.now(), staleMs: 0, overviewError: "" });
  }

  // Browsers suspend timers in hidden tabs, so only a failed request makes a hidden page stale.
  #checkStaleness(failed = false): void {
    const now = Date.now();
    const age = now - this.state.receivedAt;
    const isLate = now > this.#graceUntil && age > this.state.interval * 1000 + OVERDUE_MS;
    if (isLate && (failed || !document.hidden)) this.#update({ staleMs: age });
  }
}
