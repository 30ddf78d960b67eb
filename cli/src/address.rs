//! Extracts the host from an address.

/// Returns the host part of `host:port`. An IPv6 address keeps its brackets.
pub fn host(addr: &str) -> &str {
    addr.rsplit_once(':').map_or(addr, |(host, _)| host)
}

/// Returns the host part of `host:port` as a certificate lists it, without IPv6 brackets.
pub fn bare_host(addr: &str) -> &str {
    host(addr).trim_matches(['[', ']'])
}
