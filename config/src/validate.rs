//! Validates the constraints that the schema's types cannot express: ranges, formats and dependencies between settings.

use crate::addresses::{check_loopback, peer_problem};
use crate::bounds::{self, BFT_VALIDATORS_MIN};
use crate::log_level::check_level;
use crate::schema::{Cluster, Config, Ipc, Limits, Server, Storage};
use std::net::IpAddr;

/// Minimum `cluster.split_bytes`. The overhead of a smaller partition would exceed its data.
const SPLIT_BYTES_MIN: u64 = 64 << 10;
/// Minimum `cluster.heal_after_ms`. It takes 1.5 s before a node is considered offline.
const HEAL_AFTER_MS_MIN: u64 = 2_000;
/// Space that a message needs in addition to the request that it carries.
pub const MESSAGE_EXTRA_BYTES: u64 = 64 << 10;
const OUTCOME_BYTES_MAX: u64 = bounds::OUTCOME_BYTES_MAX as u64;
const NAME_BYTES_MAX: usize = 63;
/// Minimum `limits.timeout_ms_max`. It must cover the default timeout, which is 5,000 in the API and slightly less in
/// the CLI.
const TIMEOUT_MS_MIN: u64 = 5_000;
/// Minimum `storage.history_ms`. All pages of a scan are read at one revision, which must remain readable between pages
/// despite concurrent writes.
pub(crate) const HISTORY_MS_MIN: u64 = 1_000;

/// Problems as pairs of `section.key` and message, without line numbers.
pub(crate) type Findings = Vec<(String, String)>;

/// Validates a configuration and returns all problems found.
pub(crate) fn validate(config: &Config) -> Findings {
    let mut findings = Findings::new();
    check_server(&config.server, &mut findings);
    check_cluster(config, &mut findings);
    check_storage(&config.storage, &config.limits, &mut findings);
    check_rings(&config.ipc, &config.limits, &mut findings);
    check_limits(&config.limits, &mut findings);
    check_level(&config.log.level, &mut findings);
    crate::security::check_security(config, &mut findings);
    crate::etcd::check_etcd(config, &mut findings);
    if !["text", "json"].contains(&config.log.format.as_str()) {
        add_finding(&mut findings, "log.format", format!("is '{}', but must be text or json", config.log.format));
    }
    findings
}

pub(crate) fn add_finding(findings: &mut Findings, key: &str, message: impl Into<String>) {
    findings.push((key.to_owned(), message.into()));
}

pub(crate) fn check_range(findings: &mut Findings, key: &str, value: u64, from: u64, to: u64) {
    if value < from || value > to {
        add_finding(findings, key, format!("is {value}, but must be between {from} and {to}"));
    }
}

fn check_server(server: &Server, findings: &mut Findings) {
    if !server.data_dir.starts_with('/') {
        add_finding(findings, "server.data_dir", format!("is '{}', but must be an absolute path", server.data_dir));
    }
    if server.listen_addr.parse::<IpAddr>().is_err() {
        add_finding(
            findings,
            "server.listen_addr",
            format!("is '{}', but must be an IP address; use 0.0.0.0 to listen on all interfaces", server.listen_addr),
        );
    }
    if let Some(addr) = &server.advertise_addr {
        match addr.parse::<IpAddr>() {
            Err(_) => add_finding(
                findings,
                "server.advertise_addr",
                format!("is '{addr}', but must be an IP address without a port"),
            ),
            Ok(addr) if addr.is_unspecified() => add_finding(
                findings,
                "server.advertise_addr",
                "is a wildcard address, which other nodes cannot reach: use a specific address of this machine",
            ),
            Ok(_) => {}
        }
    }
    check_range(findings, "server.hang_limit_ms", server.hang_limit_ms, 200, 600_000);
    let workers_max = u64::from(crate::bounds::GATEWAY_WORKERS_MAX);
    check_range(findings, "server.gateway_workers", u64::from(server.gateway_workers), 0, workers_max);
    check_range(findings, "server.stop_limit_ms", server.stop_limit_ms, 100, 600_000);
    check_range(findings, "server.drain_ms", server.drain_ms, 0, 600_000);
    check_origins(findings, "server.origins", &server.origins);
}

pub(crate) fn check_origins(findings: &mut Findings, key: &'static str, origins: &[String]) {
    for origin in origins {
        if !is_origin(origin) {
            add_finding(
                findings,
                key,
                format!(
                    "'{origin}' is not a valid origin: expected https://HOST or http://HOST:PORT without a path, or *"
                ),
            );
        }
    }
}

/// Returns whether `text` is `*` or an origin in the form that browsers send. Origins are compared exactly.
fn is_origin(text: &str) -> bool {
    let host = text.strip_prefix("https://").or_else(|| text.strip_prefix("http://"));
    text == "*"
        || host.is_some_and(|host| {
            let valid = |c: char| c.is_ascii_graphic() && !c.is_ascii_uppercase() && !"/?#@".contains(c);
            !host.is_empty() && host.chars().all(valid)
        })
}

fn check_cluster(config: &Config, findings: &mut Findings) {
    let cluster = &config.cluster;
    if cluster.bft_mode {
        check_bft(cluster, findings);
    }
    check_name(cluster.node_id.as_deref(), "cluster.node_id", findings);
    check_name(cluster.zone.as_deref(), "cluster.zone", findings);
    check_name(Some(&cluster.name), "cluster.name", findings);
    if config.server.rest_port == cluster.consensus_port && cluster.consensus_port != 0 {
        add_finding(
            findings,
            "cluster.consensus_port",
            format!("is {}, but must differ from server.rest_port", cluster.consensus_port),
        );
    }
    if cluster.enabled && cluster.consensus_port == 0 {
        add_finding(
            findings,
            "cluster.consensus_port",
            "is 0, but must be between 1 and 65535 so that peers can connect; 0 is allowed only on a standalone node",
        );
    }
    check_peers(cluster, findings);
    if cluster.enabled {
        check_loopback(config, findings);
    }
    check_timing(cluster, findings);
}

fn check_bft(cluster: &Cluster, findings: &mut Findings) {
    let (peers, others) = (cluster.peers.len(), BFT_VALIDATORS_MIN - 1);
    let reason = if !cluster.enabled {
        "requires cluster.enabled = true".to_owned()
    } else if cluster.auto_discover {
        "cannot be combined with cluster.auto_discover, because any host on the network could become a validator. \
         List the nodes in cluster.peers instead"
            .to_owned()
    } else if peers < others {
        format!(
            "needs at least {BFT_VALIDATORS_MIN} nodes (3f+1, to tolerate f = 2 Byzantine nodes), but cluster.peers \
             has {peers} addresses: list {others} or more, or remove bft_mode"
        )
    } else if cluster.max_clock_offset_ms > bounds::BFT_CLOCK_OFFSET_MS_MAX {
        format!(
            "requires cluster.max_clock_offset_ms to be at most {}; otherwise a node that reports a false time \
             could expire leases early",
            bounds::BFT_CLOCK_OFFSET_MS_MAX
        )
    } else {
        return;
    };
    add_finding(findings, "cluster.bft_mode", reason);
}

fn check_name(name: Option<&str>, key: &str, findings: &mut Findings) {
    let is_valid = |name: &str| {
        !name.is_empty()
            && name.len() <= NAME_BYTES_MAX
            && name.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.'))
    };
    if let Some(name) = name.filter(|name| !is_valid(name)) {
        let message = format!(
            "is '{name}', but must consist of 1 to {NAME_BYTES_MAX} letters, digits, hyphens, underscores or dots"
        );
        add_finding(findings, key, message);
    }
}

fn check_peers(cluster: &Cluster, findings: &mut Findings) {
    let mut seen = Vec::new();
    for peer in &cluster.peers {
        if let Some(reason) = peer_problem(peer) {
            add_finding(
                findings,
                "cluster.peers",
                format!("'{peer}' {reason}; expected HOST:PORT, for example 192.168.1.11:7001"),
            );
        } else if seen.contains(&peer) {
            add_finding(findings, "cluster.peers", format!("'{peer}' is listed twice"));
        }
        seen.push(peer);
    }
    // A standalone node also splits partitions.
    if (1..SPLIT_BYTES_MIN).contains(&cluster.split_bytes) {
        add_finding(
            findings,
            "cluster.split_bytes",
            format!(
                "is {}, but must be 0 or at least {SPLIT_BYTES_MIN}; 268435456 (256 MiB) suits most workloads",
                cluster.split_bytes
            ),
        );
    }
    if !cluster.enabled {
        if !cluster.peers.is_empty() {
            add_finding(
                findings,
                "cluster.enabled",
                "must be true when cluster.peers is set; otherwise this node would permanently form its own \
                 cluster. To run a standalone node, remove peers",
            );
        }
        if cluster.auto_discover {
            add_finding(
                findings,
                "cluster.enabled",
                "must be true when cluster.auto_discover is set; otherwise this node would permanently form its own \
                 cluster. To run a standalone node, remove auto_discover",
            );
        }
        return;
    }
    if cluster.bft_mode && cluster.placement == crate::Placement::Spread {
        add_finding(
            findings,
            "cluster.placement",
            "cannot be \"spread\" in BFT mode, where every validator holds the only partition: remove the setting",
        );
    }
    if cluster.bft_mode && cluster.split_bytes > 0 {
        add_finding(
            findings,
            "cluster.split_bytes",
            "is not supported in BFT mode, which has only one partition: remove the setting",
        );
    }
    if cluster.heal_after_ms < HEAL_AFTER_MS_MIN {
        add_finding(
            findings,
            "cluster.heal_after_ms",
            format!(
                "is {}, but must be at least {HEAL_AFTER_MS_MIN} and should exceed the time needed to restart a node",
                cluster.heal_after_ms
            ),
        );
    }
    if cluster.replication_factor == 0 || cluster.replication_factor > 7 || cluster.replication_factor.is_multiple_of(2)
    {
        add_finding(
            findings,
            "cluster.replication_factor",
            format!(
                "is {}, but must be 1, 3, 5 or 7; an even number tolerates no more \
                 failures than the odd number below it",
                cluster.replication_factor
            ),
        );
    }
}

/// Returns a problem (`section.key` and message) if a new node would have no way to find other nodes. The peer list may
/// be incomplete as long as it is not empty.
pub fn missing_peers_problem(cluster: &Cluster) -> Option<(String, String)> {
    let has_no_peers = cluster.peers.is_empty() && !cluster.auto_discover;
    (cluster.enabled && cluster.replication_factor > 1 && has_no_peers).then(|| {
        let message = "is empty: list the other nodes as \"HOST:7001\", set auto_discover = true on a trusted network, or \
             remove cluster.enabled to run a standalone node";
        ("cluster.peers".to_owned(), message.to_owned())
    })
}

fn check_timing(cluster: &Cluster, findings: &mut Findings) {
    if cluster.heartbeat_ms != 0 {
        check_range(findings, "cluster.heartbeat_ms", cluster.heartbeat_ms, 10, 10_000);
    }
    check_range(findings, "cluster.election_timeout_max_ms", cluster.election_timeout_max_ms, 50, 60_000);
    let heartbeat = cluster.heartbeat_interval_ms().max(10);
    if cluster.election_timeout_min_ms < heartbeat.saturating_mul(2) {
        add_finding(
            findings,
            "cluster.election_timeout_min_ms",
            format!(
                "is {}, but must be at least twice heartbeat_ms ({heartbeat}); otherwise one late heartbeat \
                 triggers an election",
                cluster.election_timeout_min_ms
            ),
        );
    }
    if cluster.election_timeout_max_ms <= cluster.election_timeout_min_ms {
        add_finding(
            findings,
            "cluster.election_timeout_max_ms",
            format!(
                "is {}, but must be greater than election_timeout_min_ms ({}) to avoid repeated split votes",
                cluster.election_timeout_max_ms, cluster.election_timeout_min_ms
            ),
        );
    }
    check_range(findings, "cluster.max_clock_offset_ms", cluster.max_clock_offset_ms, 1, 3_600_000);
}

fn check_storage(storage: &Storage, limits: &Limits, findings: &mut Findings) {
    let (shards, cores) = (u64::from(storage.shards), storage.shard_cores.len() as u64);
    let shards_max = u64::from(bounds::STORAGE_SHARDS_MAX);
    check_range(findings, "storage.shards", shards, 0, shards_max);
    if cores > shards_max {
        add_finding(findings, "storage.shard_cores", format!("lists {cores} CPUs, but the limit is {shards_max}"));
    } else if shards > 0 && cores > 0 && cores != shards {
        let message = format!("must list one CPU for each of the {shards} shards, but lists {cores}");
        add_finding(findings, "storage.shard_cores", message);
    }
    check_range(findings, "storage.readers", u64::from(storage.readers), 1, 64);
    check_range(findings, "storage.segment_bytes", storage.segment_bytes, 1 << 20, 256 << 20);
    if !storage.segment_bytes.is_multiple_of(4096) {
        add_finding(findings, "storage.segment_bytes", "must be a multiple of 4096");
    }
    let batch = bounds::BATCH_BYTES_MAX as u64;
    let minimum = messages_bytes(2, limits.request_bytes_max.max(batch));
    if storage.segment_bytes < minimum {
        add_finding(
            findings,
            "storage.segment_bytes",
            format!(
                "is {}, but must be at least {minimum}, twice the space for the largest request or batch",
                storage.segment_bytes
            ),
        );
    }
    let minimum = storage.segment_bytes.saturating_mul(2);
    if storage.log_retain_bytes < minimum {
        add_finding(
            findings,
            "storage.log_retain_bytes",
            format!("is {}, but must be at least {minimum}, twice storage.segment_bytes", storage.log_retain_bytes),
        );
    }
    check_range(findings, "storage.log_cache_bytes", storage.log_cache_bytes, 64 << 10, 64 << 30);
    check_range(findings, "storage.unflushed_bytes_max", storage.unflushed_bytes_max, 64 << 10, 1 << 30);
    check_range(findings, "storage.cache_bytes", storage.cache_bytes, 1 << 20, 1 << 40);
    check_range(findings, "storage.proofs_bytes", storage.proofs_bytes, 64 << 10, 1 << 40);
    if storage.seal_interval_ms != 0 {
        check_range(findings, "storage.seal_interval_ms", storage.seal_interval_ms, 1_000, 366 * 86_400_000);
    }
    if storage.history_ms < HISTORY_MS_MIN {
        add_finding(
            findings,
            "storage.history_ms",
            format!(
                "is {}, but must be at least {HISTORY_MS_MIN}; otherwise a write between two pages aborts a scan \
                 with REVISION_COMPACTED",
                storage.history_ms
            ),
        );
    }
    check_range(findings, "storage.stall_limit_ms", storage.stall_limit_ms, 10, 600_000);
}

/// Returns the total size of `count` messages with a payload of `bytes` each.
fn messages_bytes(count: u64, bytes: u64) -> u64 {
    bytes.saturating_add(MESSAGE_EXTRA_BYTES).saturating_mul(count)
}

fn check_rings(ipc: &Ipc, limits: &Limits, findings: &mut Findings) {
    let request = (messages_bytes(4, limits.request_bytes_max), "the largest request");
    let outcome = (messages_bytes(4, OUTCOME_BYTES_MAX), "the largest outcome");
    // The store may hold values that exceed the current limit.
    let stored = (outcome.0, "a value that may already be stored");
    // A snapshot chunk contains at least one key-value pair.
    let pair = (messages_bytes(4, pair_bytes(limits).max(OUTCOME_BYTES_MAX)), "the largest key-value pair");
    for (key, bytes, (minimum, payload)) in [
        ("ipc.log_ring_bytes", ipc.log_ring_bytes, outcome.max(request)),
        ("ipc.client_ring_bytes", ipc.client_ring_bytes, outcome.max(request)),
        ("ipc.peer_ring_bytes", ipc.peer_ring_bytes, request),
        ("ipc.bulk_ring_bytes", ipc.bulk_ring_bytes, pair),
        ("ipc.read_ring_bytes", ipc.read_ring_bytes, stored.max(request)),
    ] {
        if !bytes.is_power_of_two() {
            add_finding(findings, key, format!("is {bytes}, but must be a power of two"));
        } else if bytes < minimum {
            let reason = format!("is {bytes}, but must be at least {minimum}, four times the space for {payload}");
            add_finding(findings, key, reason);
        } else {
            check_range(findings, key, bytes, bounds::RING_BYTES_MIN, bounds::RING_BYTES_MAX);
        }
    }
}

/// Returns the maximum size of a key-value pair.
fn pair_bytes(limits: &Limits) -> u64 {
    limits.key_bytes_max.saturating_add(limits.value_bytes_max)
}

fn check_limits(limits: &Limits, findings: &mut Findings) {
    check_range(findings, "limits.key_bytes_max", limits.key_bytes_max, 1, bounds::KEY_BYTES_MAX as u64);
    check_range(findings, "limits.value_bytes_max", limits.value_bytes_max, 1, bounds::VALUE_BYTES_MAX as u64);
    check_range(findings, "limits.request_bytes_max", limits.request_bytes_max, 1, bounds::REQUEST_BYTES_MAX as u64);
    let minimum = pair_bytes(limits);
    if limits.request_bytes_max < minimum {
        add_finding(
            findings,
            "limits.request_bytes_max",
            format!(
                "is {}, but must be at least key_bytes_max + value_bytes_max ({minimum})",
                limits.request_bytes_max
            ),
        );
    }
    check_range(findings, "limits.txn_operations_max", limits.txn_operations_max, 1, 4096);
    check_range(findings, "limits.page_items_max", limits.page_items_max, 1, 1_000_000);
    check_range(findings, "limits.page_bytes_max", limits.page_bytes_max, 1 << 10, 2 << 20);
    check_range(findings, "limits.requests_in_flight_max", limits.requests_in_flight_max, 1, 1 << 20);
    check_range(findings, "limits.queueing_target_ms", limits.queueing_target_ms, 0, 60_000);
    check_range(findings, "limits.connections_max", limits.connections_max, 1, 1 << 20);
    check_range(findings, "limits.watches_max", limits.watches_max, 1, 1 << 20);
    if limits.memory_bytes != 0 {
        check_range(findings, "limits.memory_bytes", limits.memory_bytes, 64 << 20, 1 << 50);
    }
    check_range(findings, "limits.timeout_ms_max", limits.timeout_ms_max, TIMEOUT_MS_MIN, 3_600_000);
    check_range(findings, "limits.idempotency_keys_max", limits.idempotency_keys_max, 1, 1 << 32);
    check_range(findings, "limits.idempotency_ttl_ms", limits.idempotency_ttl_ms, 1_000, 86_400_000);
    check_range(findings, "limits.session_ttl_ms", limits.session_ttl_ms, 120_000, 86_400_000);
    // Sessions and idempotency keys must outlive any request. An expired session has lost its outcomes, and a request
    // that is retried with an expired key is applied twice.
    let minimum = limits.timeout_ms_max.saturating_mul(2);
    for (key, ttl_ms) in
        [("limits.idempotency_ttl_ms", limits.idempotency_ttl_ms), ("limits.session_ttl_ms", limits.session_ttl_ms)]
    {
        if ttl_ms < minimum {
            add_finding(
                findings,
                key,
                format!("is {ttl_ms}, but must be at least {minimum}, twice limits.timeout_ms_max"),
            );
        }
    }
}
