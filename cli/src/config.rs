//! The endpoints: from the command line, or from the configuration of this machine's node.

use crate::failure::Failure;
use crate::output;
use mareedb_config::Config;
use std::io::{Error, ErrorKind};
use std::path::Path;

const DEFAULT: &str = "127.0.0.1:7001";
/// The configuration of this machine's node.
pub const FILE: &str = "/etc/mareedb/maree-db.toml";

/// The nodes that a command talks to.
#[derive(Debug)]
pub struct Target {
    /// Each `HOST:PORT`.
    pub endpoints: Vec<String>,
    /// Whether the user has named them.
    pub is_given: bool,
    /// Whether one was written with `https://`.
    pub is_https: bool,
    /// Whether one was written with `http://`.
    pub is_http: bool,
    /// The configuration of this machine's node, if it can be used.
    pub local: Option<Config>,
}

impl Target {
    /// The `given` endpoints, otherwise that of the configuration `config`, of this machine's configuration, or the default.
    ///
    /// # Errors
    /// An endpoint is malformed, or none is given and the configuration cannot be used.
    pub fn new(given: &[String], config: Option<&Path>) -> Result<Target, Failure> {
        let file = config.unwrap_or(Path::new(FILE));
        if !given.is_empty() {
            return Target::given(given, mareedb_config::load(file).ok());
        }
        let local = configured(file, config.is_some())?;
        let endpoints = vec![local.as_ref().map_or(DEFAULT.to_owned(), node_endpoint)];
        Ok(Target { endpoints, ..Target::given(given, local)? })
    }

    /// The `given` endpoints, which may be none.
    ///
    /// # Errors
    /// One is malformed.
    pub fn given(given: &[String], local: Option<Config>) -> Result<Target, Failure> {
        let has = |scheme| given.iter().any(|text| text.contains(scheme));
        Ok(Target {
            endpoints: given.iter().map(|text| endpoint(text)).collect::<Result<_, _>>()?,
            is_given: !given.is_empty(),
            is_https: has("https://"),
            is_http: has("http://"),
            local,
        })
    }
}

/// Completes `HOST` or `HOST:PORT`.
pub fn endpoint(text: &str) -> Result<String, Failure> {
    let bad =
        || Failure::Usage(format!("'{text}' is no endpoint: write HOST or HOST:PORT, for example 192.168.1.10:7001"));
    // Quotes may come from a file, and a scheme and a slash from a browser.
    let text = text.trim().trim_matches(['"', '\'']);
    if text.is_empty() {
        return Err(Failure::Usage(format!(
            "an endpoint is empty: --endpoint and the variable MAREEDB_ENDPOINT take HOST or HOST:PORT, for example {DEFAULT}"
        )));
    }
    let text = text.strip_prefix("http://").or(text.strip_prefix("https://")).unwrap_or(text);
    let text = text.strip_suffix('/').unwrap_or(text);
    if text.is_empty() || text.contains(['/', ' ', '@']) {
        return Err(bad());
    }
    // [::1]:7001, [::1], ::1, host:7001, host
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

/// A configuration; `None`: the default endpoint is asked. `named`: by the user, so that it must exist.
fn configured(path: &Path, named: bool) -> Result<Option<Config>, Failure> {
    match std::fs::read_to_string(path) {
        Ok(text) => parse(&text, path).map(Some),
        Err(error) => {
            if let Some(note) = unreadable(path, named, &error)? {
                output::to_stderr(&note);
            }
            Ok(None)
        }
    }
}

/// For a file that cannot be read: the note with which the default is used.
///
/// # Errors
/// The default must not be used, since the file may name another node.
fn unreadable(path: &Path, named: bool, error: &Error) -> Result<Option<String>, Failure> {
    let why = format!("{}: cannot be read: {error}", path.display());
    match error.kind() {
        // There is no node on this machine.
        ErrorKind::NotFound if !named => Ok(None),
        // Only the node's user may read it, and most nodes listen on the default address.
        ErrorKind::PermissionDenied if !named => Ok(Some(format!(
            "note: {why}; {DEFAULT} is asked. --endpoint HOST:7001 or MAREEDB_ENDPOINT names a node.\n"
        ))),
        _ => Err(unusable(&why)),
    }
}

fn unusable(why: &str) -> Failure {
    Failure::Usage(format!(
        "{}\n       Without a configuration that can be read, name a node with --endpoint HOST:7001 or MAREEDB_ENDPOINT.",
        why.replace('\n', "\n       ")
    ))
}

fn parse(text: &str, path: &Path) -> Result<Config, Failure> {
    mareedb_config::parse(text, &path.display().to_string()).map_err(|faults| unusable(&faults.to_string()))
}

/// The endpoint at which this machine reaches the node with these settings.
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
    fn endpoints_get_a_port_and_malformed_ones_are_refused() {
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
        assert_eq!(configured(&path, false).unwrap(), None);
        std::fs::write(&path, "[server]\nlisten_addr = \"127.0.9.9\"\n").unwrap();
        assert!(configured(&path, false).unwrap().is_some());
        assert_eq!(endpoints(&[], Some(&path)).unwrap(), ["127.0.9.9:7001"]);
    }

    fn usage_error(result: Result<impl std::fmt::Debug, Failure>) -> String {
        match result {
            Err(Failure::Usage(why)) => why,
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
        for named in [false, true] {
            let why = usage_error(configured(&path, named));
            for part in [":2: server.listen_adr", ":3: clutser", "--endpoint"] {
                assert!(why.contains(part), "{why}");
            }
        }
        // It is not read when an endpoint is given.
        let given = endpoints(&["db1".to_owned()], Some(&path)).unwrap();
        assert_eq!(given, ["db1:7001"]);
        std::fs::write(&path, b"\xff").unwrap();
        usage_error(configured(&path, false));
    }

    #[test]
    fn without_a_readable_file_the_default_is_used_with_a_note() {
        let unreadable = |kind: ErrorKind, named| unreadable(Path::new(FILE), named, &kind.into());
        assert_eq!(unreadable(ErrorKind::NotFound, false).unwrap(), None);
        let note = unreadable(ErrorKind::PermissionDenied, false).unwrap().unwrap();
        assert!(note.contains(FILE) && note.contains(DEFAULT), "{note}");
        usage_error(unreadable(ErrorKind::IsADirectory, false));
        for kind in [ErrorKind::NotFound, ErrorKind::PermissionDenied] {
            usage_error(unreadable(kind, true));
        }
    }
}
