// Starts and stops real nodes on a loopback subnet that no other test uses.
import assert from "node:assert/strict";
import { type ChildProcess, execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdirSync, mkdtempSync, openSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { createServer, type Server } from "node:net";
import { tmpdir } from "node:os";
import { join, resolve } from "node:path";
import { setTimeout as wait } from "node:timers/promises";
import { promisify } from "node:util";

const REST_PORT = 8080;
const PEER_PORT = 7001;
const START_MS = 60_000;

/** Returns the path of an executable in MAREEDB_BIN. */
export const bin = (name: string): string => resolve(process.env.MAREEDB_BIN ?? "", name);

export interface RealNode {
  name: string;
  /** The base URL of the REST API, such as http://127.80.3.1:8080. */
  rest: string;
  host: string;
  /** The path of the configuration file. */
  config: string;
  start(): void;
  /** Simulates a crash by killing the supervisor, which also stops its daemons. */
  kill(): Promise<void>;
  /** Sends a signal to all processes of the node, or only to one daemon. */
  signal(signal: NodeJS.Signals, daemon?: string): void;
  /** Runs the CLI against this node, and returns its output. */
  cli(line: string): Promise<string>;
}

export interface Options {
  /** The number of nodes. The default is 3. */
  size?: number;
  /** Further lines for the section [cluster]. */
  settings?: string[];
  /** Modifies the nodes' files before they start. */
  before?(nodes: RealNode[]): void;
}

export interface Cluster {
  nodes: RealNode[];
  /** Resolves when all nodes report a healthy cluster. */
  waitUntilHealthy(): Promise<void>;
  close(): Promise<void>;
}

/** Configures and starts the nodes. */
export async function start({ size = 3, settings = [], before }: Options = {}): Promise<Cluster> {
  const [claim, subnet] = await claimSubnet();
  const dir = mkdtempSync(join(tmpdir(), "mareedb-console-"));
  const hosts = Array.from({ length: size }, (_, at) => `${subnet}.${at + 1}`);
  const nodes = hosts.map((host, at) => prepare(dir, `node${at + 1}`, host, hosts, settings));
  before?.(nodes);
  for (const node of nodes) node.start();
  return {
    nodes,
    async waitUntilHealthy() {
      const deadline = Date.now() + START_MS;
      while (!(await Promise.all(nodes.map((node) => isHealthy(node, size)))).every(Boolean)) {
        if (Date.now() > deadline)
          throw new Error(`the nodes did not form a cluster:\n${nodes.map((node) => logTail(join(dir, node.name))).join("\n")}`);
        // Poll, because a node does not signal when it starts listening.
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

function prepare(dir: string, name: string, host: string, hosts: string[], settings: string[]): RealNode {
  const home = join(dir, name);
  mkdirSync(home);
  const peers = hosts.filter((other) => other !== host).map((other) => `"${other}:${PEER_PORT}"`);
  const config = join(home, "maree-db.toml");
  const lines = [
    "[server]",
    `data_dir = "${join(home, "data")}"`,
    `listen_addr = "${host}"`,
    `advertise_addr = "${host}"`,
    `rest_port = ${REST_PORT}`,
    "[cluster]",
    "enabled = true",
    `node_id = "${name}"`,
    `peers = [${peers.join(", ")}]`,
    `consensus_port = ${PEER_PORT}`,
    ...settings,
  ];
  writeFileSync(config, `${lines.join("\n")}\n`);
  let child: ChildProcess | null = null;
  return {
    name,
    rest: `http://${host}:${REST_PORT}`,
    host,
    config,
    start() {
      const log = openSync(join(home, "log"), "a");
      // The node is killed when this process exits for any reason. setpriv preserves the pid.
      child = spawn("setpriv", ["--pdeathsig", "KILL", bin("maree-db-server"), "--config", config], { stdio: ["ignore", log, log] });
    },
    async kill() {
      if (!child || child.exitCode !== null || child.signalCode !== null) return;
      const exited = once(child, "exit");
      child.kill("SIGKILL");
      await exited;
    },
    signal(signal, daemon) {
      const supervisor = child?.pid;
      assert.ok(supervisor, `${name} is not running`);
      const daemons = readFileSync(`/proc/${supervisor}/task/${supervisor}/children`, "utf8").trim().split(" ").map(Number);
      // The supervisor stops first and continues last, so that it does not replace the daemons as hung.
      const all = signal === "SIGCONT" ? [...daemons, supervisor] : [supervisor, ...daemons];
      for (const pid of all) if (!daemon || readFileSync(`/proc/${pid}/comm`, "utf8").trim() === daemon) process.kill(pid, signal);
    },
    async cli(line) {
      const args = ["--endpoint", `${host}:${PEER_PORT}`, ...line.split(" ")];
      return (await promisify(execFile)(bin("maree-db-cli"), args, { env: {} })).stdout;
    },
  };
}

// Reserves a subnet by listening on its address .254, as the Rust tests do.
async function claimSubnet(): Promise<[Server, string]> {
  for (let tried = 0; tried < 1000; tried++) {
    const subnet = `127.${64 + Math.floor(Math.random() * 128)}.${Math.floor(Math.random() * 256)}`;
    const claim = createServer();
    const isFree = await new Promise<boolean>((done) => {
      claim.once("error", () => done(false));
      claim.listen(PEER_PORT, `${subnet}.254`, () => done(true));
    });
    if (isFree) return [claim, subnet];
  }
  throw new Error("no loopback address is free");
}

async function isHealthy(node: RealNode, size: number): Promise<boolean> {
  try {
    const response = await fetch(`${node.rest}/v1/cluster`, { signal: AbortSignal.timeout(1000) });
    const status: { verdict?: string; members_online?: number } = await response.json();
    return status.verdict === "healthy" && status.members_online === size;
  } catch {
    return false;
  }
}

const logTail = (home: string): string => readFileSync(join(home, "log"), "utf8").split("\n").slice(-15).join("\n");
