// Made by tools/build.ts from api/proto. Do not edit it: change the protos, then run 'npm run build'.

/** What is wrong with a cluster, and what to do. */

/** One reason why the cluster is not healthy, or what an operator may want to do. */
export interface Reason {
  /** Code in capitals, see docs/errors.md. */
  code: string;
  /** What is wrong, why, and what to do, in one text. */
  message: string;
  /** bad (reads or writes wait), warn (somebody has to act) or info. */
  level: string;
  /** Name of the node that it is about; absent when it is about all. */
  node: string | null;
  /** Since when it is known, in milliseconds since 1970. */
  since_unix_ms: number | null;
  /** What is wrong, as a short sentence. */
  headline: string;
  /** What it means, and what happens by itself. */
  means: string;
  /** What to do, in order. */
  steps: Step[];
  /** The page that says more, such as docs/runbooks/lost-node.md; empty when there is none. */
  runbook: string;
}

/** One thing to do. */
export interface Step {
  /** What it is for, and where to do it. */
  text: string;
  /** A command for a shell; empty when there is a link. */
  command: string;
  /** An address for a browser; empty when there is a command. */
  link: string;
}

/** What people look at: the whole cluster on one page, with its last hour. Over REST these messages are JSON documents with the same names. */

/** Asks for the cluster as it is now. */
export type OverviewRequest = Record<string, never>;

/** The cluster as it is now, as one node sees it. Sentences are complete: who shows them adds nothing. */
export interface Overview {
  /** 1; raised when a field changes its meaning. */
  schema_version: number;
  /** When this was true, in milliseconds since 1970. */
  at_unix_ms: number;
  /** Name of the node that answers. */
  observed_by: string;
  /** Its version. */
  version: string;
  /** The cluster's title for people (cluster.title); empty when it has none. */
  title: string;
  /** 32 hexadecimal digits; absent until the cluster is formed. */
  cluster_id: string | null;
  /** healthy, degraded, no_quorum or forming, as in the cluster's status. */
  verdict: string;
  /** ok, warn (it works, and somebody has to act), bad (reads or writes wait) or unknown (this node cannot tell). */
  level: string;
  /** The verdict as a short sentence. */
  headline: string;
  /** What that means for reads and writes. */
  summary: string;
  /** Since when the headline holds; absent when all is well. */
  since_unix_ms: number | null;
  /** What is wrong, the worst first. */
  findings: Reason[];
  /** What an operator may want to do, also for a healthy cluster. */
  notices: Reason[];
  /** Nodes that join or leave, with their progress. */
  jobs: Progress[];
  /** Whether this node knows enough of the others to fill what follows: not while a cluster forms, or when it is cut off. */
  has_details: boolean;
  /** How many nodes may still fail. */
  spare: Spare | null;
  /** How much of what the busiest part can do is used. */
  load: Load | null;
  /** How long the disks last. */
  disk: DiskRoom | null;
  /** Where writes spend their time, step by step and node by node. */
  write_path: WritePath | null;
  /** The nodes, in order of their id. */
  nodes: NodeOverview[];
  /** Partitions and their copies. */
  partitions: Partitions | null;
  /** Who hears whom: one for each node that tells of another one. */
  links: Hearing[];
  /** Whether all copies have the same history. */
  tamperlock: Feature | null;
  /** Protection against hostile nodes. */
  bft: Feature | null;
  /** The licence in one line; empty for a node alone, and while the cluster forms. */
  licence: string;
  /** The chains of which tamperlock tells, without keys and signed notes. */
  chains: Chain[];
  /** The validators and their votes; absent in Raft mode. */
  votes: BftStatus | null;
}

/** Something that takes its time. */
export interface Progress {
  /** What is under way, such as: node4 is joining. */
  headline: string;
  /** How far it is, and how long it takes. */
  text: string;
  /** From 0 to 1. */
  share: number;
}

/** How many nodes may still fail. */
export interface Spare {
  /** That number. */
  nodes: number;
  /** The same in words, such as: 1 node. */
  headline: string;
  /** Why, such as: 2 of 3 are needed. */
  text: string;
  /** One for each voter: needed, spare, down or unsteady. */
  marks: string[];
}

/** How much of what the busiest part can do is used. */
export interface Load {
  /** From 0 to 1; absent when not known. */
  share: number | null;
  /** Which part that is, and where. */
  text: string;
}

/** How long the disks last. */
export interface DiskRoom {
  /** The shortest time until one is full, such as: 7 months. */
  headline: string;
  /** Which one, and how much is free there. */
  text: string;
  /** That node; empty when not known. */
  node: string;
  /** Free bytes there. */
  free_bytes: number;
  /** Seconds until it is full; absent when it does not fill. */
  full_in_s: number | null;
}

/** Where writes spend their time. Durations are those that 99 % do not exceed, over the last minute. */
export interface WritePath {
  /** What stands out. */
  text: string;
  /** The steps in their order. */
  steps: WriteStep[];
  /** One for each node that tells. */
  nodes: NodeSteps[];
}

/** A step of a write. */
export interface WriteStep {
  /** admit, forward, order, disk or apply. */
  name: string;
  /** The same for people, such as: Written to disk. */
  title: string;
  /** Where it happens, such as: storaged. */
  place: string;
}

/** A node's durations. */
export interface NodeSteps {
  /** Name of the node. */
  node: string;
  /** One for each step, in their order. */
  steps: StepTime[];
  /** A whole write that a client sent to this node; absent when there was none. */
  write_us: number | null;
  /** A whole read. */
  read_us: number | null;
}

/** The duration of a step on a node. */
export interface StepTime {
  /** Absent when nothing took this step there. */
  us: number | null;
  /** What it takes usually; absent when not known. */
  usual_us: number | null;
  /** Whether it takes much longer than usual. */
  stands_out: boolean;
}

/** A node on the page. */
export interface NodeOverview {
  /** Its cluster.node_id, or host name. */
  name: string;
  /** ip:port of gRPC and of the peers. */
  addr: string;
  /** ip:port of the REST API, where it has this page, too. */
  rest_addr: string;
  /** Version of its executable; empty when unknown. */
  version: string;
  /** Whether it leads the groups. */
  leads: boolean;
  /** ok, unsteady (it serves, with a fault), down, silent (nothing answers at its address), joining, draining or unknown. */
  state: string;
  /** The same for people, such as: down for 5 min. */
  state_text: string;
  /** Age of the oldest entry that it has not matched; absent when unknown, and for the leader. */
  lag_ms: number | null;
  /** Requests of clients that it answered in the last second; absent when it does not tell. */
  requests_per_s: number | null;
  /** 99 % of the writes that clients sent to it took at most this, over the last minute. */
  write_us: number | null;
  /** The same for its log writes to disk. */
  disk_us: number | null;
  /** Free bytes on its disk, by what it told last. */
  free_bytes: number | null;
  /** Bytes of its state machines. */
  data_bytes: number | null;
  /** When it told of itself last, in milliseconds since 1970; absent: never. */
  told_unix_ms: number | null;
  /** Its daemons, as it told last. */
  daemons: DaemonOverview[];
  /** How full its fullest ring is, from 0 to 1. */
  ring_share: number | null;
  /** Fields that stand out beside the other nodes' or what is usual: lag_ms, write_us, disk_us, free_bytes, ring_share, version. */
  stands_out: string[];
  /** Writes among these requests. */
  writes_per_s: number | null;
}

/** A daemon on the page. */
export interface DaemonOverview {
  /** gatewayd, consensusd or storaged. */
  name: string;
  /** running, restarting, hung or failed. */
  state: string;
  /** Time since its last start. */
  uptime_ms: number;
  /** Number of its restarts since the node started. */
  restarts: number;
  /** How it ended last, such as: killed by signal 9; empty when it never did. */
  last_exit: string;
  /** When that was, in milliseconds since 1970; 0 when it never did. */
  last_exit_unix_ms: number;
  /** Resident memory. */
  rss_bytes: number;
}

/** Partitions and their copies. */
export interface Partitions {
  /** What there is to say of them all. */
  text: string;
  /** Partitions in the order of their keys. */
  items: Partition[];
}

/** A partition: a range of keys with its own log and leader. */
export interface Partition {
  /** Number of its group. */
  id: number;
  /** First key, cut for people; empty: from the first key on. */
  start: string;
  /** First key beyond it; empty: to the last key. */
  end: string;
  /** Name of the leader's node; absent when none is known. */
  leader: string | null;
  /** Bytes of its data; absent when not known. */
  bytes: number | null;
  /** Writes to it in the last second; absent when not known. */
  writes_per_s: number | null;
  /** Its copies. */
  copies: Copy[];
}

/** A copy of a partition. */
export interface Copy {
  /** Name of its node. */
  node: string;
  /** leads, follows, behind, joining or down. */
  state: string;
  /** The same for people, such as: leads it, 12.4 GB. */
  text: string;
}

/** Whether a node hears another one. */
export interface Hearing {
  /** Name of the node that tells. */
  from: string;
  /** Name of the other one. */
  to: string;
  /** ok, silent or unknown. */
  state: string;
  /** Round trip; absent when not known. */
  round_trip_us: number | null;
}

/** A protection that a cluster may have. */
export interface Feature {
  /** on, off or alarm. */
  state: string;
  /** What there is to say of it. */
  text: string;
}

/** Asks for what happened. */
export interface HistoryRequest {
  /** 10m, 1h, 6h or 7d; empty: 1h. */
  window: string;
}

/** What happened until now. Times are in milliseconds since 1970. */
export interface History {
  /** 10m, 1h, 6h or 7d. */
  window: string;
  /** When it begins. */
  from_unix_ms: number;
  /** When it ends. */
  until_unix_ms: number;
  /** Time that a point stands for. */
  step_ms: number;
  /** One for each step of which a node has told, in their order. There is none where nobody knows. */
  points: Point[];
  /** Who led, in order. */
  leaders: Leadership[];
  /** What happened to nodes, in order. */
  marks: Mark[];
  /** The most important of it in words, newest first. */
  events: Event[];
  /** Changes of leader, newest first. */
  leader_changes: LeaderChange[];
  /** Failed requests. */
  failures: Failures | null;
  /** The slowest requests. */
  slow: SlowRequests | null;
  /** Load of the last 24 hours, whatever the window is. */
  day: LoadCurve | null;
}

/** The sums over all nodes for one step of time. */
export interface Point {
  /** When it begins. */
  at_unix_ms: number;
  /** Reads that were answered, a second. */
  reads_per_s: number;
  /** Writes that were answered, a second. */
  writes_per_s: number;
  /** Requests that failed by the cluster's fault, a second. */
  failed_per_s: number;
  /** Number of the first bucket of write_counts. Bucket 0 ends at 50 us, and four of them at each doubling: number n at 50 us * 2^(n/4). */
  first_bucket: number;
  /** How many writes took so long. */
  write_counts: number[];
}

/** Who led for a time. */
export interface Leadership {
  /** When that began, or the window does. */
  from_unix_ms: number;
  /** When it ended. */
  until_unix_ms: number;
  /** Name of the node; empty: nobody did. */
  node: string;
}

/** Something that happened to a node. */
export interface Mark {
  /** Name of the node. */
  node: string;
  /** restart (a daemon was started again), down, slow_disk, stalled_disk, joining or draining. */
  kind: string;
  /** When it began. */
  from_unix_ms: number;
  /** When it ended; absent: it goes on. The same as the beginning for a restart. */
  until_unix_ms: number | null;
}

/** Something that happened, in words. */
export interface Event {
  /** When. */
  at_unix_ms: number;
  /** What, and what came of it. */
  text: string;
}

/** A change of leader. */
export interface LeaderChange {
  /** When. */
  at_unix_ms: number;
  /** Number of the group. */
  group: number;
  /** Name of the node that led before; empty when not known. */
  from: string;
  /** Name of the node that leads since. */
  to: string;
  /** Why, for people. */
  reason: string;
  /** For how long no write was answered; absent when not known. */
  pause_ms: number | null;
}

/** Failed requests. */
export interface Failures {
  /** What there is to say of them. */
  text: string;
  /** One for each code by which the cluster is to blame, the most frequent first. */
  items: FailureCount[];
}

/** Requests that failed with one code. */
export interface FailureCount {
  /** A code of docs/errors.md. */
  code: string;
  /** How many. */
  count: number;
  /** What it means for clients. */
  means: string;
}

/** The slowest requests. */
export interface SlowRequests {
  /** What they have in common. */
  text: string;
  /** The slowest first. */
  items: SlowRequest[];
}

/** A slow request. */
export interface SlowRequest {
  /** When it was answered. */
  at_unix_ms: number;
  /** put, get, delete, range or txn; with the number of keys for transactions. */
  operation: string;
  /** Its key, cut after the last slash; empty when keys are not shown. */
  key: string;
  /** Number of the group; 0 when not known. */
  group: number;
  /** Name of the node that the client asked. */
  node: string;
  /** How long it took. */
  took_us: number;
  /** What took most of it, such as: disk of node1. */
  cause: string;
  /** The share of that, from 0 to 1. */
  cause_share: number;
  /** What there is to say of it. */
  text: string;
  /** Its steps, in order. */
  steps: SlowStep[];
}

/** A step of a slow request. */
export interface SlowStep {
  /** Where, such as: node1, or: node2 to node1. */
  node: string;
  /** What, such as: written to disk. */
  step: string;
  /** When it began, after the request came. */
  from_us: number;
  /** How long it took. */
  took_us: number;
  /** Whether it took most of the time. */
  is_cause: boolean;
}

/** Load over a day. */
export interface LoadCurve {
  /** When it begins. */
  from_unix_ms: number;
  /** Time that a value stands for. */
  step_ms: number;
  /** The highest load in each step, from 0 to 1; -1 where nobody knows. */
  shares: number[];
}

/** TamperLock: each group's history as a Merkle tree that its nodes compare and sign (docs/tamperlock.md). */
/** Over REST the answers are JSON documents with the same names: bytes are standard base64, revisions and log indexes decimal strings. */

/** Asks for the state of TamperLock. */
export type TrustStatusRequest = Record<string, never>;

/** The state of TamperLock. */
export interface TrustStatus {
  /** 1; raised when a field changes its meaning. */
  schema_version: number;
  /** off (there is no chain yet), on, or alarm (copies differ, or one is in quarantine). */
  state: string;
  /** What there is to say of it. */
  text: string;
  /** Name of the node that answers. */
  observed_by: string;
  /** 32 hexadecimal digits; absent until the cluster is formed. */
  cluster_id: string | null;
  /** The groups that have a chain, in order of their id. */
  groups: Chain[];
}

/** The chain of a group. */
export interface Chain {
  /** Number of the group; 0 is the meta group. */
  group: number;
  /** meta or data. */
  kind: string;
  /** The first line of its checkpoints. */
  origin: string;
  /** Number of leaves on the node that answers; 0: it cannot open its copy. */
  size: number;
  /** Their root. */
  root: string;
  /** Revision of the first leaf. Earlier writes have no receipt. */
  since_revision: string;
  /** The first leaf that the node that answers can still prove. */
  oldest_leaf: number;
  /** The last seal; absent: there was none. */
  seal: Seal | null;
  /** Absent: the copies that serve agree. */
  mismatch: Mismatch | null;
  /** Its copies, in order of their nodes' ids. */
  nodes: ChainCopy[];
  /** How many of them are known to agree: those that are equal or behind. */
  agreeing: number;
}

/** A seal: the root of all data of a group at one place of its chain. */
export interface Seal {
  /** Size of the chain with the seal's leaf. */
  size: number;
  /** Its revision. */
  revision: string;
  /** Its time, in milliseconds since 1970. */
  at_unix_ms: number;
  /** The root that most nodes have computed; empty: none has yet. */
  root: string;
  /** How many nodes have computed that root. */
  agreeing: number;
}

/** Copies that serve, and differ. */
export interface Mismatch {
  /** Names of the nodes that differ from the majority. Without a majority: all that were compared. */
  nodes: string[];
  /** Whether a majority agrees. If not, no copy is touched, and an operator has to decide. */
  has_majority: boolean;
  /** Where they differ. */
  difference: Difference | null;
}

/** Where copies differ. */
export interface Difference {
  /** chain (in what a write did) or seal (in the data at a seal). */
  kind: string;
  /** Number of the first leaf that differs, or of the seal's. */
  leaf: number;
  /** Index of its entry in the log; absent for a seal. */
  log_index: string | null;
  /** Its revision; absent when leaves are pruned or the node does not answer: then it is this leaf or a later one. */
  revision: string | null;
  /** The same for people. */
  text: string;
}

/** A node's copy of a chain. */
export interface ChainCopy {
  /** Name of the node. */
  node: string;
  /** Whether it votes. Only voters count for a majority. */
  is_voter: boolean;
  /** equal, behind (equal, but it lacks entries that are some seconds old), differs, quarantined or unknown. */
  agreement: string;
  /** Number of leaves that it told of last; 0: it never did. */
  size: number;
  /** Their root. */
  root: string;
  /** Its verifier key, NAME+ID+KEY; empty when not known. */
  key: string;
  /** That size and root as a note that it has signed; empty when there is none. */
  signed_head: string;
  /** Its root of the last seal that it has computed, as a note that it has signed; empty when there is none. */
  signed_seal: string;
  /** Size of the chain at that seal; 0: there is none. */
  seal_size: number;
  /** Whether it computes a seal. */
  is_sealing: boolean;
  /** Whether its copy came from another node, and no seal has confirmed it since. Then it outvotes nobody. */
  is_unconfirmed: boolean;
  /** Absent: it serves. */
  quarantine: Quarantine | null;
  /** Absent: it was never rebuilt. */
  last_rebuild: Rebuilt | null;
}

/** A copy in quarantine applies nothing, serves no read and leads nothing. It still votes, and stores the log. */
export interface Quarantine {
  /** damaged (its files are), outvoted (a majority agrees on something else) or ordered (by an operator). */
  cause: string;
  /** The same for people, with the file or the place. */
  cause_text: string;
  /** Where it differs, if it is outvoted. */
  difference: Difference | null;
  /** Since when, by the node's clock, in milliseconds since 1970. */
  since_unix_ms: number;
  /** copying, waiting (it goes on by itself) or needs_operator. */
  healing: string;
  /** The same for people: from whom it copies, or what it waits for. */
  healing_text: string;
}

/** A quarantine that ended with a new copy. */
export interface Rebuilt {
  /** When, by the node's clock, in milliseconds since 1970. */
  at_unix_ms: number;
  /** damaged, outvoted or ordered. */
  cause: string;
  /** The same for people. */
  cause_text: string;
  /** Name of the node whose copy it got; absent: the leader's, as a snapshot. */
  from: string | null;
  /** Where the old files are, in the node's data directory. */
  old_files: string;
}

/** Asks for a checkpoint. */
export interface CheckpointRequest {
  /** Number of the group; absent: 1, the first partition. */
  group: number | null;
  /** How long it may take; 0: 5000. */
  timeout_ms: number;
}

/** A head that a majority of the voters has signed. */
export interface Checkpoint {
  /** The signed note (C2SP tlog-checkpoint): origin, size, root, and a line for each signature. */
  checkpoint: string;
  /** Verifier keys of the voters, NAME+ID+KEY; one that is not known is left out. Keep them, and trust those that you kept. */
  keys: string[];
  /** Number of voters. */
  voters: number;
  /** Numbers of all partitions of the keys. Each is a group with a checkpoint of its own. */
  partitions: number[];
}

/** Asks for the receipt of a write. */
export interface ReceiptRequest {
  /** Number of the group; absent: the partition of key, or else the one that has a write of this revision. */
  group: number | null;
  /** The revision that the write was answered with. */
  revision: string;
  /** How long it may take; 0: 5000. */
  timeout_ms: number;
  /** A key that it has put or deleted; empty: none is named. */
  key: string;
}

/** A write's leaf in the tree of a checkpoint. */
export interface Receipt {
  /** The signed note. */
  checkpoint: string;
  /** Verifier keys of the voters. */
  keys: string[];
  /** Number of voters. */
  voters: number;
  /** Number of the leaf, from 0. */
  leaf: number;
  /** The leaf's bytes. */
  data: string;
  /** The hashes of RFC 6962, from the leaf upwards. */
  path: string[];
}

/** Asks for a proof of inclusion. */
export interface ProofRequest {
  /** Number of the group; absent: 1, the first partition. */
  group: number | null;
  /** Number of the leaf, from 0. */
  index: number;
  /** Size of the tree, such as a checkpoint's. */
  size: number;
  /** How long it may take; 0: 5000. */
  timeout_ms: number;
}

/** The proof that a leaf is in a tree. */
export interface InclusionProof {
  /** Number of the leaf. */
  leaf: number;
  /** The leaf's bytes. */
  data: string;
  /** Size of the tree. */
  size: number;
  /** Its root on the node that answers. */
  root: string;
  /** The hashes of RFC 6962, from the leaf upwards. */
  path: string[];
}

/** Asks for a proof of consistency. */
export interface ConsistencyRequest {
  /** Number of the group; absent: 1, the first partition. */
  group: number | null;
  /** Size of the older tree. */
  from: number;
  /** Size of the newer one. */
  to: number;
  /** How long it may take; 0: 5000. */
  timeout_ms: number;
}

/** The proof that one tree begins with another one. */
export interface ConsistencyProof {
  /** Size of the older tree. */
  from: number;
  /** Its root on the node that answers. */
  from_root: string;
  /** Size of the newer tree. */
  to: number;
  /** Its root on the node that answers. */
  to_root: string;
  /** The hashes of RFC 6962. */
  path: string[];
}

/** Asks for a tile. */
export interface TileRequest {
  /** Number of the group; absent: 1, the first partition. */
  group: number | null;
  /** 0: hashes of leaves. 1: roots of 256 leaves each, and so on. Absent: the leaves themselves. */
  level: number | null;
  /** Number of the tile in its level. */
  index: number;
  /** How many of its first hashes or leaves, 1 to 256; 0: all 256. */
  width: number;
  /** How long it may take; 0: 5000. */
  timeout_ms: number;
}

/** A tile. */
export interface Tile {
  /** Hashes of 32 bytes; or leaves, each after its length as a big-endian u16. */
  data: string;
}

/** Asks for a seal of each group. */
export interface SealRequest {
  /** How long it may take until it has begun; 0: 5000. */
  timeout_ms: number;
}

/** The seals that have begun. */
export interface SealResponse {
  /** One for each group that has a chain. */
  seals: SealBegun[];
}

/** A seal that has begun. A copy has computed it when its seal_size is at least this size. */
export interface SealBegun {
  /** Number of the group. */
  group: number;
  /** Size of the chain with the seal's leaf. */
  size: number;
}

/** Asks that a node's copy is replaced. */
export interface RebuildRequest {
  /** Name of the node. */
  node: string;
  /** Name of the node whose copy you trust; empty: one of a majority that agrees. */
  from: string;
  /** Number of the group; absent: those where the node is in quarantine or differs, or else all its partitions. */
  group: number | null;
  /** How long it may take until the node has the order; 0: 5000. */
  timeout_ms: number;
}

/** Asks that a node's quarantine ends. */
export interface ReleaseRequest {
  /** Name of the node. */
  node: string;
  /** Number of the group; absent: those where the node is in quarantine. */
  group: number | null;
  /** How long it may take; 0: 5000. */
  timeout_ms: number;
}

/** A node has taken an order. */
export interface OrderResponse {
  /** Name of the node. */
  node: string;
  /** Numbers of the groups whose copies it is about. */
  groups: number[];
}

/** BFT mode: validators, their votes, and reads that they attest (docs/bft.md). */
/** Over REST the answers are JSON documents with the same names: bytes are standard base64, revisions decimal strings. */

/** Asks for the validators and their votes. */
export type BftRequest = Record<string, never>;

/** BFT mode as the node that answers sees it. Counts are since its consensusd started. */
export interface BftStatus {
  /** 1; raised when a field changes its meaning. */
  schema_version: number;
  /** off (Raft mode, or no genesis yet), on, or alarm (no quorum, or a validator misbehaves). */
  state: string;
  /** What there is to say of it. */
  text: string;
  /** Name of the node that answers. */
  observed_by: string;
  /** 32 hexadecimal digits; absent until the cluster is formed. */
  cluster_id: string | null;
  /** The hash of the first configuration, as 64 hexadecimal digits. It is the same on all nodes. */
  genesis: string;
  /** How many validators decide. */
  quorum: number;
  /** How many may lie. */
  tolerance: number;
  /** Whether blocks can be decided. */
  has_quorum: boolean;
  /** Whether a quorum votes against which nothing is known, and no copies differ. */
  is_safe: boolean;
  /** The height of the last block. */
  height: number;
  /** Its id, as 64 hexadecimal digits. */
  block: string;
  /** Its time, in milliseconds since 1970. */
  block_unix_ms: number;
  /** The round that has decided it, from 0. */
  block_round: number;
  /** The present round of the next height; absent while there is nothing to decide. */
  round: number | null;
  /** Name of the validator that proposes next. */
  proposer: string | null;
  /** Rounds that have decided nothing. */
  rounds_failed: number;
  /** Blocks that were decided. */
  blocks: number;
  /** Their commands. */
  commands: number;
  /** In order of their id. */
  validators: Validator[];
  /** In order of their prefix. */
  guards: Guard[];
  /** Changes that wait for approvals. */
  pending: PendingChange[];
}

/** A member that votes. */
export interface Validator {
  /** Name of its node. */
  name: string;
  /** Its key, as in checkpoints. */
  key: string;
  /** voting, silent, abstains, faulty (it has sent what no honest node does) or lied (there is evidence). */
  state: string;
  /** The same for people, with the reason. */
  state_text: string;
  /** The height of its last block, by its own word. */
  height: number;
  /** Whether it has prevoted in the present round. */
  has_prevoted: boolean;
  /** Whether it has precommitted in it. */
  has_precommitted: boolean;
  /** Whether it has voted at each of the last 100 heights, the newest first. */
  last_heights: boolean[];
  /** Heights without its vote. */
  votes_missed: number;
  /** Messages of it that no honest node sends. */
  faults: number;
  /** Whether it is passed over as a proposer, since its last proposal has failed. */
  is_passed_over: boolean;
  /** The last proof that it has lied; absent: there is none. */
  evidence: Evidence | null;
}

/** Two different votes that a validator has signed for one step. A block has them, so that all nodes show the same. */
export interface Evidence {
  /** Their height. */
  height: number;
  /** Their round. */
  round: number;
  /** proposal, prevote or precommit. */
  step: string;
  /** How many heights have such a proof. */
  count: number;
  /** Both votes with their signatures (docs/formats/bft.md). */
  votes: string;
}

/** Keys that only signed writes may change. */
export interface Guard {
  /** Their beginning. */
  prefix: string;
  /** Ed25519 public keys, of which one has to sign. */
  keys: string[];
}

/** A change of members, guards or settings. */
export interface PendingChange {
  /** What it does, for people. */
  text: string;
  /** Names of the validators that approve it. It takes a quorum. */
  approved_by: string[];
}

/** Has this node approve a guard. */
export interface GuardRequest {
  /** The beginning of the keys, at most 256 bytes; empty: all keys. */
  prefix: string;
  /** Up to 16 Ed25519 public keys; none: the guard ends. */
  keys: string[];
  /** How long it may take; 0: 5000. */
  timeout_ms: number;
}

/** Asks for an attested read. */
export interface AttestRequest {
  /** The key. */
  key: string;
  /** 1 to 128 bytes that the client has never used before. */
  nonce: string;
  /** How long it may take; 0: 5000. */
  timeout_ms: number;
}

/** What a key holds, signed by more validators than can lie (docs/formats/bft.md). */
export interface Attestation {
  /** 32 hexadecimal digits. */
  cluster_id: string;
  /** Whether the key exists. */
  exists: boolean;
  /** Its value. */
  value: string;
  /** Revision that created it. */
  create_revision: string;
  /** Revision that last wrote it. */
  mod_revision: string;
  /** Number of writes since its creation. */
  version: number;
  /** All validators. */
  validators: Attestor[];
}

/** A validator in an attestation. */
export interface Attestor {
  /** Its key, as in checkpoints. */
  key: string;
  /** Its Ed25519 signature; empty: it was not waited for. */
  signature: string;
}
