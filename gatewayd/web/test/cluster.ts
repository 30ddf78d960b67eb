// Three real nodes on loopback addresses that no other test uses, and their end.
import { type ChildProcess, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdirSync, mkdtempSync, openSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { createServer, type Server } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { setTimeout as wait } from "node:timers/promises";

const REST = 8080;
const PEERS = 7001;
const START_MS = 60_000;

export interface RealNode {
  name: string;
  /** Its address of the REST API, such as http://127.80.3.1:8080. */
  rest: string;
  host: string;
  /** Its configuration file. */
  config: string;
  start(): void;
  /** Ends it as a crash does: the supervisor by its pid, and with it its daemons. */
  kill(): Promise<void>;
}

export interface Cluster {
  nodes: RealNode[];
  /** Resolves when all nodes say that the cluster is well. */
  isWell(): Promise<void>;
  close(): Promise<void>;
}

/** Prepares nodes that run this executable, and starts them. `before` may change their files. */
export async function start(server: string, before?: (nodes: RealNode[]) => void): Promise<Cluster> {
  const [claim, subnet] = await claimSubnet();
  const dir = mkdtempSync(join(tmpdir(), "mareedb-console-"));
  const hosts = [1, 2, 3].map((n) => `${subnet}.${n}`);
  const nodes = hosts.map((host, at) => prepare(server, dir, `node${at + 1}`, host, hosts));
  before?.(nodes);
  for (const node of nodes) node.start();
  return {
    nodes,
    async isWell() {
      const until = Date.now() + START_MS;
      while (!(await Promise.all(nodes.map(isWell))).every(Boolean)) {
        if (Date.now() > until)
          throw new Error(`the nodes do not form a cluster:\n${nodes.map((node) => lastWords(join(dir, node.name))).join("\n")}`);
        // Nothing tells when a node begins to listen.
        await wait(100);
      }
    },
    async close() {
      await Promise.all(nodes.map((node) => node.kill()));
      claim.close();
      rmSync(dir, { recursive: true });
    },
  };
}

function prepare(server: string, dir: string, name: string, host: string, hosts: string[]): RealNode {
  const home = join(dir, name);
  mkdirSync(home);
  const peers = hosts.filter((other) => other !== host).map((other) => `"${other}:${PEERS}"`);
  const config = join(home, "maree-db.toml");
  const lines = [
    "[server]",
    `data_dir = "${join(home, "data")}"`,
    `listen_addr = "${host}"`,
    `advertise_addr = "${host}"`,
    `rest_port = ${REST}`,
    "[cluster]",
    "enabled = true",
    `node_id = "${name}"`,
    `peers = [${peers.join(", ")}]`,
    `consensus_port = ${PEERS}`,
  ];
  writeFileSync(config, `${lines.join("\n")}\n`);
  let child: ChildProcess | null = null;
  return {
    name,
    rest: `http://${host}:${REST}`,
    host,
    config,
    start() {
      const log = openSync(join(home, "log"), "a");
      // The node ends with this process, however that ends; setpriv keeps the pid.
      child = spawn("setpriv", ["--pdeathsig", "KILL", server, "--config", config], { stdio: ["ignore", log, log] });
    },
    async kill() {
      if (!child || child.exitCode !== null || child.signalCode !== null) return;
      const ended = once(child, "exit");
      child.kill("SIGKILL");
      await ended;
    },
  };
}

// Whoever listens there has the subnet; the tests in Rust claim theirs in the same way.
async function claimSubnet(): Promise<[Server, string]> {
  for (let tried = 0; tried < 1000; tried++) {
    const subnet = `127.${64 + Math.floor(Math.random() * 128)}.${Math.floor(Math.random() * 256)}`;
    const claim = createServer();
    const isFree = await new Promise<boolean>((done) => {
      claim.once("error", () => done(false));
      claim.listen(PEERS, `${subnet}.254`, () => done(true));
    });
    if (isFree) return [claim, subnet];
  }
  throw new Error("no loopback address is free");
}

async function isWell(node: RealNode): Promise<boolean> {
  try {
    const answer = await fetch(`${node.rest}/v1/cluster`, { signal: AbortSignal.timeout(1000) });
    const status: { verdict?: string; members_online?: number } = await answer.json();
    return status.verdict === "healthy" && status.members_online === 3;
  } catch {
    return false;
  }
}

const lastWords = (home: string): string => readFileSync(join(home, "log"), "utf8").split("\n").slice(-15).join("\n");
