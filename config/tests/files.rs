//! Tests with realistic configuration files, including common mistakes.

use mareedb_config::{Config, parse, reference};
use proptest::prelude::*;

fn problems(text: &str) -> String {
    parse(text, "maree-db.toml").unwrap_err().to_string()
}

#[test]
fn clustering_guide_snippets_parse_unchanged() {
    for (node, peers) in [
        ("node1", "\"192.168.1.11:7001\", \"192.168.1.12:7001\""),
        ("node2", "\"192.168.1.10:7001\", \"192.168.1.12:7001\""),
    ] {
        let text = format!(
            "[cluster]\nenabled = true\nnode_id = \"{node}\"\npeers = [{peers}]\nconsensus_port = \
             7001\nreplication_factor = 3\n"
        );
        let config = parse(&text, "x").unwrap();
        assert_eq!(config.cluster.node_id.as_deref(), Some(node));
        assert_eq!(config.cluster.peers.len(), 2);
    }
    let bft =
        "[cluster]\nenabled = true\nbft_mode = true\npeers = [\n\"192.168.1.11:7001\", \"192.168.1.12:7001\"\n]\n";
    assert!(problems(bft).contains("cluster.bft_mode: needs at least 7 nodes"), "{}", problems(bft));
    let six: Vec<String> = (11..=16).map(|host| format!("\"192.168.1.{host}:7001\"")).collect();
    let bft = format!("[cluster]\nenabled = true\nbft_mode = true\npeers = [\n{}\n]\n", six.join(", "));
    assert!(parse(&bft, "x").unwrap().cluster.bft_mode);
    assert!(problems(&format!("{bft}auto_discover = true\n")).contains("could become a validator"));
    assert!(problems(&format!("{bft}max_clock_offset_ms = 1001\n")).contains("expire leases early"));
    let discover = "[cluster]\nenabled = true\nauto_discover = true\n# peers = []\n";
    assert!(parse(discover, "x").is_ok());
}

#[test]
fn discovery_requires_cluster_mode_and_a_non_loopback_address() {
    let discover = "[cluster]\nenabled = true\nauto_discover = true\n";
    let report = problems(&discover.replace("enabled = true", "enabled = false"));
    assert!(report.contains("cluster.enabled: must be true when cluster.auto_discover is set"), "{report}");
    for server in ["listen_addr = \"127.0.0.2\"", "advertise_addr = \"127.0.0.1\""] {
        let report = problems(&format!("[server]\n{server}\n{discover}"));
        assert!(report.contains("discovery does not work on a loopback address"), "{report}");
        // A loopback address is allowed if local peers are also listed.
        let peers = format!("[server]\n{server}\n{discover}peers = [\"127.0.0.3:7001\"]\n");
        assert!(parse(&peers, "x").is_ok());
    }
    let report = problems(&format!("{discover}name = \"two words\"\n"));
    assert!(report.contains("cluster.name: is 'two words'"), "{report}");
}

#[test]
fn an_empty_file_configures_a_standalone_node() {
    assert_eq!(parse("", "x").unwrap(), Config::default());
}

#[test]
fn all_problems_are_reported_with_lines_and_suggestions() {
    let text = "\
[server]
data_dir = \"relative\"
rest_prot = 8080

[cluster]
enabled = true
peers = [\"192.168.1.11\", \"b:7001\", \"b:7001\"]
consensus_port = \"7001\"
election_timeout_min_ms = 15

[storrage]
shards = 1

[ipc]
log_ring_bytes = 1000000
node_id = \"x\"
";
    assert_eq!(
        problems(text),
        "maree-db.toml:2: server.data_dir: is 'relative', but must be an absolute path\n\
         maree-db.toml:3: server.rest_prot: unknown key; did you mean 'rest_port'?\n\
         maree-db.toml:7: cluster.peers: '192.168.1.11' has no port; expected HOST:PORT, for example \
         192.168.1.11:7001\n\
         maree-db.toml:7: cluster.peers: 'b:7001' is listed twice\n\
         maree-db.toml:8: cluster.consensus_port: invalid type: string \"7001\", expected u16: write 7001\n\
         maree-db.toml:9: cluster.election_timeout_min_ms: is 15, but must be at least twice heartbeat_ms (10); \
         otherwise one late heartbeat triggers an election\n\
         maree-db.toml:11: storrage: unknown section; did you mean 'storage'?\n\
         maree-db.toml:15: ipc.log_ring_bytes: is 1000000, but must be a power of two\n\
         maree-db.toml:16: ipc.node_id: unknown key; it belongs in [cluster]"
    );
}

#[test]
fn peers_without_enabled_are_rejected() {
    let peers = "[cluster]\nnode_id = \"node1\"\npeers = [\"192.168.1.11:7001\"]\n";
    for text in [peers.to_owned(), format!("{peers}enabled = false\n")] {
        let report = problems(&text);
        assert!(report.contains("cluster.enabled: must be true when cluster.peers is set"), "{report}");
    }
    assert!(parse(&format!("{peers}enabled = true\n"), "x").is_ok());
}

#[test]
fn loopback_is_allowed_only_in_single_machine_clusters() {
    let cluster =
        |server: &str, peers: &str| format!("[server]\n{server}\n[cluster]\nenabled = true\npeers = [{peers}]\n");
    let (own, remote) = ("advertise_addr = \"127.0.0.1\"", "\"192.168.1.11:7001\"");
    for (server, peers) in [
        (own, "\"127.0.0.2:7001\", \"127.0.0.3:7001\""),
        (own, "\"localhost:7002\", \"[::1]:7003\""),
        ("listen_addr = \"127.0.0.1\"", "\"127.0.0.2:7001\""),
        // Host names are resolved and checked at startup.
        (own, "\"db2.example:7001\""),
        ("advertise_addr = \"192.168.1.10\"", remote),
        // Peers recognise the node by its incarnation.
        ("advertise_addr = \"192.168.1.10\"", "\"127.0.0.1:7001\", \"192.168.1.11:7001\""),
        // The node runs behind a proxy.
        ("listen_addr = \"127.0.0.1\"\nadvertise_addr = \"192.168.1.10\"", remote),
    ] {
        let text = cluster(server, peers);
        assert!(parse(&text, "x").is_ok(), "{}", problems(&text));
    }
    for (server, peers, expected) in [
        (own, remote.to_owned(), "maree-db.toml:2: server.advertise_addr: is '127.0.0.1'"),
        ("listen_addr = \"127.0.0.1\"", remote.to_owned(), "maree-db.toml:2: server.listen_addr: is '127.0.0.1'"),
        (
            "",
            format!("\"localhost:7001\", {remote}"),
            "maree-db.toml:5: cluster.peers: 'localhost:7001' is a loopback address",
        ),
        ("", format!("{remote}, \"[::1]:7001\""), "maree-db.toml:5: cluster.peers: '[::1]:7001' is a loopback address"),
    ] {
        let report = problems(&cluster(server, &peers));
        assert!(report.starts_with(expected), "{report}");
        assert_eq!(report.lines().count(), 1, "{report}");
    }
}

#[test]
fn values_that_would_fail_at_runtime_are_rejected() {
    for (section, line, expected) in [
        ("cluster", "enabled = true\nconsensus_port = 0", "is 0, but must be between 1"),
        ("cluster", "enabled = true\npeers = [\"192.168.1.1111:7001\"]", "is not a valid IPv4 address"),
        (
            "cluster",
            "enabled = true\npeers = [\"0.0.0.0:7001\"]",
            "is a wildcard address, which other nodes cannot reach",
        ),
        ("storage", "history_ms = 0", "is 0, but must be at least 1000"),
        (
            "storage",
            "segment_bytes = 4194304",
            "is 4194304, but must be at least 4325376, twice the space for the largest request or batch",
        ),
        // A lower request limit does not reduce the maximum batch size.
        (
            "limits",
            "value_bytes_max = 65536\nrequest_bytes_max = 131072\n[storage]\nsegment_bytes = 2097152",
            "is 2097152, but must be at least 2228224, twice the space for the largest request or batch",
        ),
        ("ipc", "read_ring_bytes = 4194304", "is 4194304, but must be at least 6815744"),
        (
            "ipc",
            "log_ring_bytes = 4194304",
            "is 4194304, but must be at least 6815744, four times the space for the largest outcome",
        ),
        (
            "ipc",
            "client_ring_bytes = 4194304",
            "is 4194304, but must be at least 6815744, four times the space for the largest outcome",
        ),
        (
            "ipc",
            "bulk_ring_bytes = 4194304",
            "is 4194304, but must be at least 6815744, four times the space for the largest key-value pair",
        ),
        (
            "limits",
            "value_bytes_max = 2093056",
            "ipc.bulk_ring_bytes: is 8388608, but must be at least 8650752, four times the space for the largest \
             key-value pair",
        ),
        ("ipc", "bulk_ring_bytes = 8589934592", "is 8589934592, but must be between 1048576 and 4294967296"),
        ("limits", "timeout_ms_max = 4500", "is 4500, but must be between 5000 and 3600000"),
        (
            "limits",
            "idempotency_ttl_ms = 119999",
            "is 119999, but must be at least 120000, twice limits.timeout_ms_max",
        ),
        (
            "limits",
            "session_ttl_ms = 600000\ntimeout_ms_max = 300001\nidempotency_ttl_ms = 900000",
            "is 600000, but must be at least 600002, twice limits.timeout_ms_max",
        ),
        ("log", "level = \"warning\"", "'warning' is not a log level"),
    ] {
        let smaller = "[limits]\nvalue_bytes_max = 65536\nrequest_bytes_max = 131072\n";
        let limits = if section == "ipc" { smaller } else { "" };
        let report = problems(&format!("{limits}[{section}]\n{line}\n"));
        assert!(report.contains(expected), "{line}: {report}");
    }
    for text in [
        "[cluster]\nconsensus_port = 0\n",
        "[limits]\nidempotency_ttl_ms = 120000\n",
        "[limits]\ntimeout_ms_max = 5000\nidempotency_ttl_ms = 10000\n",
        "[storage]\nhistory_ms = 1000\n",
        "[storage]\nsegment_bytes = 4325376\n",
        "[ipc]\nread_ring_bytes = 16777216\n",
    ] {
        assert!(parse(text, "x").is_ok(), "{}", problems(text));
    }
}

#[test]
fn a_split_size_in_mib_is_rejected_on_a_standalone_node() {
    assert!(problems("[cluster]\nsplit_bytes = 256").contains("256 MiB"));
}

#[test]
fn huge_values_do_not_overflow_validation() {
    let max = i64::MAX;
    let text = format!(
        "[cluster]\nenabled = true\nheartbeat_ms = {max}\n\
         [storage]\nsegment_bytes = {max}\n\
         [limits]\nkey_bytes_max = {max}\nvalue_bytes_max = {max}\nrequest_bytes_max = {max}\ntimeout_ms_max = {max}\n"
    );
    let report = problems(&text);
    for key in [
        "cluster.election_timeout_min_ms",
        "storage.log_retain_bytes",
        "ipc.bulk_ring_bytes",
        "limits.request_bytes_max",
        "limits.session_ttl_ms",
    ] {
        assert!(report.contains(&format!(" {key}: is ")), "{key}: {report}");
    }
}

#[test]
fn common_syntax_errors_are_explained_and_hide_no_others() {
    let text = "\
[cluster]
enabled = yes
node_id = node1 # the first
peers = [192.168.1.11:7001, http://192.168.1.12:7001]
replication_factor = 4
[server]
listen_addr = “0.0.0.0”
rest_port = \"80800\"
";
    assert_eq!(
        problems(text),
        "maree-db.toml:2: yes is not a valid TOML value: write enabled = true\n\
         maree-db.toml:3: node1 is not a valid TOML value: write node_id = \"node1\"\n\
         maree-db.toml:4: [192.168.1.11:7001, http://192.168.1.12:7001] is not a valid TOML value: \
         write peers = [\"192.168.1.11:7001\", \"http://192.168.1.12:7001\"]\n\
         maree-db.toml:4: cluster.peers: 'http://192.168.1.12:7001' is a URL: remove the scheme before the host; \
         expected HOST:PORT, for example 192.168.1.11:7001\n\
         maree-db.toml:5: cluster.replication_factor: is 4, but must be 1, 3, 5 or 7; an even number tolerates no \
         more failures than the odd number below it\n\
         maree-db.toml:7: contains typographic quotes: write listen_addr = \"0.0.0.0\"\n\
         maree-db.toml:8: server.rest_port: invalid type: string \"80800\", expected u16"
    );
    let sizes = problems("[storage]\ncache_bytes = 64MiB\n");
    assert!(sizes.ends_with("write cache_bytes = 67108864"), "{sizes}");
    let twice = problems("[server]\nrest_port = 1\nrest_port = 2\n");
    assert!(twice.contains("duplicate key"), "{twice}");
    // A setting on an unparsable line is not also reported as missing.
    let yaml = problems("cluster:\n  enabled: true\n[server]\nrest_prt = 1\n");
    assert_eq!(
        yaml,
        "maree-db.toml:1: expected TOML, found YAML: write the section as [cluster]\n\
         maree-db.toml:2: expected TOML, found YAML: write enabled = true\n\
         maree-db.toml:4: server.rest_prt: unknown key; did you mean 'rest_port'?"
    );
    let json = problems("{\n  \"cluster\": {\"enabled\": true}\n}\n");
    assert_eq!(
        json,
        "maree-db.toml:1: expected TOML, found JSON: write sections as [name] and settings as name = value"
    );
}

#[test]
fn wrong_types_are_corrected_to_check_the_rest() {
    let text = "[cluster]\nenabled = \"true\"\npeers = \"b:7001\"\nnode_id = 1\nreplication_factor = 2\n";
    let report = problems(text);
    let expected = ["write true", "write [\"b:7001\"]", "write \"1\"", "is 2, but must be 1, 3, 5 or 7"];
    let lines: Vec<&str> = report.lines().collect();
    assert_eq!(lines.len(), expected.len(), "{report}");
    for (line, part) in lines.iter().zip(expected) {
        assert!(line.contains(part), "{line}");
    }
}

#[test]
fn file_encodings_are_accepted_or_explained() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("maree-db.toml");
    let loaded = |bytes: &[u8]| {
        std::fs::write(&path, bytes).unwrap();
        mareedb_config::load(&path).map_err(|problems| problems.to_string())
    };
    let text = "[server]\r\nrest_port = 1\r\n";
    let with_bom = [b"\xef\xbb\xbf", text.as_bytes()].concat();
    assert_eq!(loaded(&with_bom).unwrap().server.rest_port, 1);
    let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
    let report = loaded(&[b"\xff\xfe", &utf16[..]].concat()).unwrap_err();
    assert!(report.ends_with("is encoded as UTF-16: save it as UTF-8"), "{report}");
    let report = loaded(b"[server]\n# caf\xe9\n").unwrap_err();
    assert!(report.contains(".toml:2: contains invalid UTF-8"), "{report}");
}

#[test]
fn etcd_settings_are_validated() {
    let enabled = "[etcd]\nenabled = true\n";
    for (setting, problem) in [
        ("port = 8080", ":3: etcd.port: is 8080, but must differ from server.rest_port"),
        ("port = 7001", "must differ from cluster.consensus_port"),
        ("port = 0", "must be between 1 and 65535"),
        ("history_ms = 5", "must be 0 or at least 1000"),
        ("progress_ms = 0", "etcd.progress_ms: is 0"),
        ("advertise_url = 'db1:2379'", "has no http or https scheme"),
        ("advertise_url = 'http://db1'", "has no port"),
        ("advertise_url = 'http://db1:2379/v3'", "has a path"),
        ("advertise_url = 'http://0.0.0.0:2379'", "is a wildcard address"),
        ("advertise_url = 'http://a:2379,http://b:2379'", "lists several URLs"),
        ("[cluster]\nbft_mode = true", "etcd.enabled: cannot be combined with cluster.bft_mode, because"),
    ] {
        let report = problems(&format!("{enabled}{setting}\n"));
        assert!(report.contains(problem), "{setting}: {report}");
    }
    for url in ["https://db1.example:2379", "http://[fd00::1]:2379"] {
        assert_eq!(parse(&format!("{enabled}advertise_url = '{url}'\n"), "x").unwrap().etcd.advertise_url, url);
    }
    assert!(parse("[server]\nrest_port = 2379\n", "x").is_ok(), "a disabled API reserves no port");
}

#[test]
fn syntax_errors_have_a_line() {
    let text = problems("[server]\nrest_port = = 1\n");
    assert!(text.starts_with("maree-db.toml:2: "), "{text}");
}

#[test]
fn a_missing_file_is_named() {
    let error = mareedb_config::load(std::path::Path::new("/nowhere/maree-db.toml")).unwrap_err();
    assert!(error.to_string().starts_with("/nowhere/maree-db.toml: cannot be read"), "{error}");
}

#[test]
fn the_reference_page_matches_the_schema() {
    let page = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/config.md")).unwrap_or_default();
    assert!(
        page == reference::page(),
        "docs/config.md is out of date: cargo run -p mareedb-config --example reference > docs/config.md"
    );
    for key in ["data_dir", "advertise_addr", "peers", "segment_bytes", "log_ring_bytes", "key_bytes_max", "format"] {
        assert!(page.contains(&format!("| `{key}` |")), "{key}");
    }
}

proptest! {
    #[test]
    fn hostile_texts_never_panic(text in ".{0,200}") {
        let _ = parse(&text, "x");
    }

    #[test]
    fn hostile_values_never_panic(
        key in "(peers|node_id|enabled|heartbeat_ms|replication_factor)",
        value in "(-?[0-9]{1,20}|\"[a-z:\\[\\]0-9]{0,20}\"|\\[\"[^\"\\\\]{0,10}\"\\]|true|1.5|\\{a=1\\})",
    ) {
        let _ = parse(&format!("[cluster]\nenabled = true\n{key} = {value}\n"), "x");
    }
}
