// A node as far as the page is concerned: it serves the page and made-up documents, on this machine only.
import { readFileSync } from "node:fs";
import { createServer, type ServerResponse } from "node:http";
import type { AddressInfo } from "node:net";
import type { Refusal } from "../src/feed/request";
import { historyOf, type State } from "./fixtures/states";

export interface FakeNode {
  url: string;
  /** What was asked for, in order. */
  asked: string[];
  /** Tells a new state to all streams, and to all who ask. */
  tell(state: State): void;
  /** From now on it keeps all connections and says nothing, as a machine does whose network is cut. */
  fallSilent(): void;
  /** Speaks again. */
  speak(): void;
  /** From now on there is no stream, and those that are open end. */
  refuseStreams(): void;
  /** Answers every question with this refusal. */
  refuseAll(message: string, remedy: string): void;
  /** Resolves when nobody listens any more. */
  noStreams(): Promise<void>;
  /** Ends all streams as a killed node does, and answers nothing more. */
  die(): void;
  close(): Promise<void>;
}

const PAGE = "../assets/console.html";

export async function serve(first: State): Promise<FakeNode> {
  let state = first;
  let id = 0;
  let hasStreams = true;
  let isSilent = false;
  const streams = new Set<ServerResponse>();
  const asked: string[] = [];
  let refusal: Refusal | null = null;
  let onLeave = () => {};
  const send = (stream: ServerResponse, event: string, document: unknown) =>
    stream.write(`id: ${++id}\nevent: ${event}\ndata: ${JSON.stringify(document)}\n\n`);
  const server = createServer((request, response) => {
    const url = new URL(request.url ?? "/", "http://node");
    asked.push(url.pathname + url.search);
    const json = (document: unknown, status = 200) =>
      response.writeHead(status, { "content-type": "application/json" }).end(JSON.stringify(document));
    if (url.pathname === "/cluster") response.writeHead(200, { "content-type": "text/html; charset=utf-8" }).end(readFileSync(PAGE));
    else if (refusal) json(refusal, 503);
    else if (isSilent && url.pathname !== "/v1/cluster/events") return;
    else if (url.pathname === "/v1/cluster/overview") json(state.overview);
    else if (url.pathname === "/v1/cluster/history") json(historyOf(state, url.searchParams.get("window") ?? "1h"));
    else if (url.pathname === "/v1/cluster/events" && !hasStreams)
      json({ code: "TOO_MANY", message: "This node has no stream left.", remedy: null, retryable: true }, 429);
    else if (url.pathname === "/v1/cluster/events") {
      response.writeHead(200, { "content-type": "text/event-stream", "cache-control": "no-store" });
      streams.add(response);
      response.on("close", () => {
        streams.delete(response);
        onLeave();
      });
      if (isSilent) return;
      send(response, "history", historyOf(state, "1h"));
      send(response, "overview", state.overview);
    } else json({ code: "NOT_FOUND", message: `There is no ${url.pathname}.`, remedy: null, retryable: false }, 404);
  });
  // The page expects an overview each second.
  const beat = setInterval(() => {
    if (!isSilent) for (const stream of streams) send(stream, "overview", state.overview);
  }, 1000);
  await new Promise<void>((done) => server.listen(0, "127.0.0.1", done));
  const end = () => {
    clearInterval(beat);
    server.closeAllConnections();
    return new Promise<void>((done) => server.close(() => done()));
  };
  return {
    url: `http://127.0.0.1:${(server.address() as AddressInfo).port}/cluster`,
    asked,
    tell(next) {
      state = next;
      for (const stream of streams) {
        send(stream, "history", historyOf(state, "1h"));
        send(stream, "overview", state.overview);
      }
    },
    fallSilent() {
      isSilent = true;
    },
    speak() {
      isSilent = false;
    },
    refuseStreams() {
      hasStreams = false;
      for (const stream of streams) stream.end();
    },
    refuseAll(message, remedy) {
      refusal = { code: "OVERLOADED", message, remedy };
    },
    async noStreams() {
      while (streams.size > 0)
        await new Promise<void>((left) => {
          onLeave = left;
        });
    },
    die: () => void end(),
    close: end,
  };
}
