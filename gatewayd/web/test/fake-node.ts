// A fake node that serves the console and fixtures on the loopback interface.
import { readFileSync } from "node:fs";
import { createServer, type ServerResponse } from "node:http";
import type { AddressInfo } from "node:net";
import type { ErrorResponse } from "../src/feed/request.ts";
import { historyOf, type State } from "./fixtures/states.ts";

export interface FakeNode {
  url: string;
  /** The requested paths, in order. */
  requests: string[];
  /** Sends a new state to all streams and uses it for later requests. */
  publish(state: State): void;
  /** Keeps connections open but stops responding, as in a network partition. */
  pause(): void;
  /** Resumes responding. */
  resume(): void;
  /** Closes the open streams and rejects new ones. */
  rejectStreams(): void;
  /** Rejects every API request with this error. */
  rejectAll(message: string, remedy: string): void;
  /** Resolves when all streams are closed. */
  streamsClosed(): Promise<void>;
  /** Closes all connections and stops listening, like a killed node. */
  kill(): void;
  close(): Promise<void>;
}

const PAGE = new URL("../../assets/console.html", import.meta.url);

export async function serve(first: State): Promise<FakeNode> {
  let state = first;
  let id = 0;
  let hasStreams = true;
  let isPaused = false;
  const streams = new Set<ServerResponse>();
  const requests: string[] = [];
  let rejection: ErrorResponse | null = null;
  let onStreamClose = () => {};
  const send = (stream: ServerResponse, event: string, document: unknown) =>
    stream.write(`id: ${++id}\nevent: ${event}\ndata: ${JSON.stringify(document)}\n\n`);
  const server = createServer((request, response) => {
    const url = new URL(request.url ?? "/", "http://node");
    requests.push(url.pathname + url.search);
    const json = (document: unknown, status = 200) =>
      response.writeHead(status, { "content-type": "application/json" }).end(JSON.stringify(document));
    if (url.pathname === "/cluster") response.writeHead(200, { "content-type": "text/html; charset=utf-8" }).end(readFileSync(PAGE));
    else if (rejection) json(rejection, 503);
    else if (isPaused && url.pathname !== "/v1/cluster/events") return;
    else if (url.pathname === "/v1/cluster/overview") json(state.overview);
    else if (url.pathname === "/v1/cluster/history") json(historyOf(state, url.searchParams.get("window") ?? "1h"));
    else if (url.pathname === "/v1/cluster/events" && !hasStreams)
      json({ code: "TOO_MANY", message: "This node has reached its limit of console streams.", remedy: null, retryable: true }, 429);
    else if (url.pathname === "/v1/cluster/events") {
      response.writeHead(200, { "content-type": "text/event-stream", "cache-control": "no-store" });
      streams.add(response);
      response.on("close", () => {
        streams.delete(response);
        onStreamClose();
      });
      if (isPaused) return;
      send(response, "history", historyOf(state, "1h"));
      send(response, "overview", state.overview);
    } else json({ code: "NOT_FOUND", message: `There is no ${url.pathname}.`, remedy: null, retryable: false }, 404);
  });
  // The page expects an overview each second.
  const ticker = setInterval(() => {
    if (!isPaused) for (const stream of streams) send(stream, "overview", state.overview);
  }, 1000);
  await new Promise<void>((done) => server.listen(0, "127.0.0.1", done));
  const end = () => {
    clearInterval(ticker);
    server.closeAllConnections();
    return new Promise<void>((done) => server.close(() => done()));
  };
  return {
    url: `http://127.0.0.1:${(server.address() as AddressInfo).port}/cluster`,
    requests,
    publish(next) {
      state = next;
      for (const stream of streams) {
        send(stream, "history", historyOf(state, "1h"));
        send(stream, "overview", state.overview);
      }
    },
    pause() {
      isPaused = true;
    },
    resume() {
      isPaused = false;
    },
    rejectStreams() {
      hasStreams = false;
      for (const stream of streams) stream.end();
    },
    rejectAll(message, remedy) {
      rejection = { code: "OVERLOADED", message, remedy };
    },
    async streamsClosed() {
      while (streams.size > 0)
        await new Promise<void>((resolve) => {
          onStreamClose = resolve;
        });
    },
    kill: () => void end(),
    close: end,
  };
}
