//! Validates the settings of the etcd API.

use crate::addresses::peer_problem;
use crate::schema::Config;
use crate::validate::{Findings, HISTORY_MS_MIN, add_finding, check_origins, check_range};

pub(crate) fn check_etcd(config: &Config, findings: &mut Findings) {
    let etcd = &config.etcd;
    if etcd.enabled && config.cluster.bft_mode {
        add_finding(
            findings,
            "etcd.enabled",
            "cannot be combined with cluster.bft_mode, because etcd clients neither sign requests nor verify \
             responses, so one Byzantine node could deceive them: serve the etcd API from a cluster in Raft mode",
        );
    }
    if etcd.enabled {
        check_port(config, findings);
    }
    let url = &etcd.advertise_url;
    if !url.is_empty()
        && let Some(reason) = url_problem(url)
    {
        let message = format!("'{url}' {reason}; expected http://HOST:PORT or https://HOST:PORT");
        add_finding(findings, "etcd.advertise_url", message);
    }
    if (1..HISTORY_MS_MIN).contains(&etcd.history_ms) {
        let message = format!("is {}, but must be 0 or at least {HISTORY_MS_MIN}", etcd.history_ms);
        add_finding(findings, "etcd.history_ms", message);
    }
    check_range(findings, "etcd.progress_ms", etcd.progress_ms, 100, 3_600_000);
    check_origins(findings, "etcd.origins", &etcd.origins);
}

fn check_port(config: &Config, findings: &mut Findings) {
    let port = config.etcd.port;
    let requirement = if port == 0 {
        "be between 1 and 65535, because the member list announces it to clients"
    } else if port == config.server.rest_port {
        "differ from server.rest_port"
    } else if port == config.cluster.consensus_port {
        "differ from cluster.consensus_port"
    } else {
        return;
    };
    add_finding(findings, "etcd.port", format!("is {port}, but must {requirement}"));
}

/// Returns the reason why clients could not connect to `url`, or `None` if it is valid. The scheme need not match
/// `tls.mode`, because the URL may be that of a proxy.
fn url_problem(url: &str) -> Option<&'static str> {
    let Some(address) = url.strip_prefix("http://").or_else(|| url.strip_prefix("https://")) else {
        return Some("has no http or https scheme");
    };
    if address.contains(',') {
        Some("lists several URLs, but a node has only one")
    } else if address.trim_end_matches('/').contains(['/', '?', '#']) {
        Some("has a path or a query")
    } else {
        peer_problem(address)
    }
}
