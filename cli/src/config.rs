//! Resolves the endpoints from the command line or from the local node's configuration.

use crate::failure::Failure;
use crate::output;
use mareedb_config::Config;
use std::io::{Error, ErrorKind};
use std::path::Path;

const DEFAULT_ENDPOINT: &str = "127.0.0.1:7001";
/// Default path of the local node's configuration file.
pub const FILE: &str = "/etc/mareedb/maree-db.toml";

/// The nodes that a command connects to.
#[derive(Debug)]
pub struct Target {
    /// Endpoints in `HOST:PORT` form.
    pub endpoints: Vec<String>,
    /// Whether the user specified the endpoints explicitly.
    pub is_explicit: bool,
    /// Whether any endpoint has the `https://` scheme.
    pub is_https: bool,
    /// Whether any endpoint has the `http://` scheme.
    pub is_http: bool,
    /// The local node's configuration, if it is readable and valid.
    pub local: Option<Config>,
}

impl Target {
    /// Resolves the target from the first available source: the `given` endpoints, the `config` file, the default
    /// configuration file, or the default endpoint.
    ///
    /// # Errors
    /// Returns an error if an endpoint is malformed, or if none is given and the configuration is unusable.
    pub fn new(given: &[String], config: Option<&Path>) -> Result<Target, Failure> {
        let file = config.unwrap_or(Path::new(FILE));
        if !given.is_empty() {
            return Target::given(given, mareedb_config::load(file).ok());
        }
        let local = load_config(file, config.is_some())?;
        let endpoints = vec![local.as_ref().map_or(DEFAULT_ENDPOINT.to_owned(), node_endpoint)];
        Ok(Target { endpoints, ..Target::given(given, local)? })
    }

    /// Creates a target from the `given` endpoints, which may be empty.
    ///
    /// # Errors
    /// Returns an error if an endpoint is malformed.
    pub fn given(given: &[String], local: Option<Config>) -> Result<Target, Failure> {
        let has = |scheme| given.iter().any(|text| text.contains(scheme));
        Ok(Target {
            endpoints: given.iter().map(|text| endpoint(text)).collect::<Result<_, _>>()?,
            is_explicit: !given.is_empty(),
            is_https: has("https://"),
            is_http: has("http://"),
            local,
        })
    }
}

/// Normalizes `HOST` or `HOST:PORT` to `HOST:PORT`, adding the default port if needed.
pub fn endpoint(text: &str) -> Result<String, Failure> {
    let bad = || {
        Failure::Usage(format!(
            "'{text}' is not a valid endpoint: use HOST or HOST:PORT, for example 192.168.1.10:7001"
        ))
    };
    // Tolerate quotes copied from a file, and a scheme and trailing slash copied from a browser.
    let text = text.trim().trim_matches(['"', '\'']);
    if text.is_empty() {
        return Err(Failure::Usage(format!(
            "an endpoint is empty: --endpoint and MAREEDB_ENDPOINT expect HOST or HOST:PORT, for example \
             {DEFAULT_ENDPOINT}"
        )));
    }
    let text = text.strip_prefix("http://").or(text.strip_prefix("https://")).unwrap_or(text);
    let text = text.strip_suffix('/').unwrap_or(text);
    if text.is_empty() || text.contains(['/', ' ', '@']) {
        return Err(bad());
    }
    // The accepted forms are [::1]:7001, [::1], ::1, host:7001 and host.
    let with_port = match text.strip_prefix('[') {
        Some(rest) => match rest.split_once(']') {
            Some((_, "")) => format!("{text}:{}", mareedb_api::GRPC_PORT),
            Some((_, port)) if port.starts_with(':') => text.to_owned(),
            _ => return Err(bad()),
        },
        None => match text.matches(':').count() {
            0 => format!("{text}:{}", mareedb_api::GRPC_PORT),
            1 => text.to_owned(),
            _ => format!("[{text}]:{}", mareedb_api::GRPC_PORT),
        },
    };
    let port = with_port.rsplit_once(':').map(|(_, port)| port.parse::<u16>());
    match port {
        Some(Ok(1..)) => Ok(with_port),
        _ => Err(bad()),
    }
}

/// Loads a configuration, or returns `None` if the default endpoint should be used. The file must exist if the user
/// specified it (`is_explicit`).
fn load_config(path: &Path, is_explicit: bool) -> Result<Option<Config>, Failure> {
    match std::fs::read_to_string(path) {
        Ok(text) => parse(&text, path).map(Some),
        Err(error) => {
            if let Some(note) = unreadable(path, is_explicit, &error)? {
                output::to_stderr(&note);
            }
            Ok(None)
        }
    }
}

/// Decides whether to fall back to the default endpoint when the configuration cannot be read. Returns the note to
/// print, if any.
///
/// # Errors
/// Returns an error if falling back is unsafe, because the file may refer to a different node.
fn unreadable(path: &Path, is_explicit: bool, error: &Error) -> Result<Option<String>, Failure> {
    let reason = format!("{}: cannot be read: {error}", path.display());
    match error.kind() {
        // There is no node on this machine.
        ErrorKind::NotFound if !is_explicit => Ok(None),
        // Only the node's user may read the file, and most nodes listen on the default address.
        ErrorKind::PermissionDenied if !is_explicit => Ok(Some(format!(
            "note: {reason}; using {DEFAULT_ENDPOINT}. To select a node, use \
             --endpoint HOST:7001 or MAREEDB_ENDPOINT.\n"
        ))),
        _ => Err(unusable(&reason)),
    }
}

fn unusable(reason: &str) -> Failure {
    Failure::Usage(format!(
        "{}\n       Fix the configuration, or specify a node with --endpoint HOST:7001 or MAREEDB_ENDPOINT.",
        reason.replace('\n', "\n       ")
    ))
}

fn parse(text: &str, path: &Path) -> Result<Config, Failure> {
    mareedb_config::parse(text, &path.display().to_string()).map_err(|problems| unusable(&problems.to_string()))
}

/// Returns the endpoint at which local clients reach a node with this configuration.
pub fn node_endpoint(config: &Config) -> String {
    let host = match (&config.server.advertise_addr, config.server.listen_addr.as_str()) {
        (Some(addr), _) => addr.clone(),
        (None, "0.0.0.0") => "127.0.0.1".to_owned(),
        (None, "::") => "::1".to_owned(),
        (None, addr) => addr.to_owned(),
    };
    let host = if host.contains(':') { format!("[{host}]") } else { host };
    format!("{host}:{}", config.cluster.consensus_port)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn endpoints(given: &[String], config: Option<&Path>) -> Result<Vec<String>, Failure> {
        Ok(Target::new(given, config)?.endpoints)
    }

    #[test]
    fn endpoints_get_a_default_port_and_malformed_ones_are_rejected() {
        let ok = |text: &str| endpoint(text).unwrap();
        assert_eq!(ok("db1"), "db1:7001");
        assert_eq!(ok("10.0.0.1:9000"), "10.0.0.1:9000");
        assert_eq!(ok("::1"), "[::1]:7001");
        assert_eq!(ok("[::1]:9000"), "[::1]:9000");
        assert_eq!(ok("http://db1:7001"), "db1:7001");
        assert_eq!(ok("http://db1:7001/"), "db1:7001");
        assert_eq!(ok(" \"db1\" "), "db1:7001");
        assert_eq!(ok("'[::1]:9000'"), "[::1]:9000");
        for bad in ["a b", "host:", "host:0", "host:70000", "[::1", "host/path", "a@b"] {
            assert!(endpoint(bad).is_err(), "{bad}");
        }
        assert!(usage_error(endpoint(" ")).contains("MAREEDB_ENDPOINT"));
        assert_eq!(endpoint("https://db1").unwrap(), "db1:7001");
    }

    #[test]
    fn without_an_endpoint_the_local_configuration_is_used() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("maree-db.toml");
        assert_eq!(load_config(&path, false).unwrap(), None);
        std::fs::write(&path, "[server]\nlisten_addr = \"127.0.9.9\"\n").unwrap();
        assert!(load_config(&path, false).unwrap().is_some());
        assert_eq!(endpoints(&[], Some(&path)).unwrap(), ["127.0.9.9:7001"]);
    }

    fn usage_error(result: Result<impl std::fmt::Debug, Failure>) -> String {
        match result {
            Err(Failure::Usage(reason)) => reason,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn an_unusable_configuration_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("maree-db.toml");
        let missing = usage_error(endpoints(&[], Some(&path)));
        assert!(missing.contains("maree-db.toml: cannot be read"), "{missing}");
        std::fs::write(&path, "[server]\nlisten_adr = \"127.0.9.9\"\n[clutser]\n").unwrap();
        for is_explicit in [false, true] {
            let reason = usage_error(load_config(&path, is_explicit));
            for part in [":2: server.listen_adr", ":3: clutser", "--endpoint"] {
                assert!(reason.contains(part), "{reason}");
            }
        }
        // An invalid configuration is ignored when an endpoint is given.
        let given = endpoints(&["db1".to_owned()], Some(&path)).unwrap();
        assert_eq!(given, ["db1:7001"]);
        std::fs::write(&path, b"\xff").unwrap();
        usage_error(load_config(&path, false));
    }

    #[test]
    fn without_a_readable_file_the_default_is_used_with_a_note() {
        let unreadable = |kind: ErrorKind, is_explicit| unreadable(Path::new(FILE), is_explicit, &kind.into());
        assert_eq!(unreadable(ErrorKind::NotFound, false).unwrap(), None);
        let note = unreadable(ErrorKind::PermissionDenied, false).unwrap().unwrap();
        assert!(note.contains(FILE) && note.contains(DEFAULT_ENDPOINT), "{note}");
        usage_error(unreadable(ErrorKind::IsADirectory, false));
        for kind in [ErrorKind::NotFound, ErrorKind::PermissionDenied] {
            usage_error(unreadable(kind, true));
        }
    }
}
