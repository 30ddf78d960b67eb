//! Loads a client's CA and credentials from the environment and a credentials file (docs/users.md).

use crate::Error;
use serde::Deserialize;
use std::path::{Path, PathBuf};

/// A client's trusted CAs and credentials.
///
/// SEC-13: This type holds secrets, so it does not implement `Debug`.
#[derive(Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Credentials {
    /// The cluster's gRPC endpoints, for a program that is given none.
    #[serde(default)]
    pub endpoints: Vec<String>,
    /// The CAs as PEM text, in place of `ca`.
    pub ca_pem: Option<String>,
    /// A PEM file with the CAs that issued the nodes' certificates. Setting it enables TLS.
    pub ca: Option<PathBuf>,
    /// A PEM file with a user's key and certificate. Its CAs are trusted, unless `ca` is set.
    pub cert: Option<PathBuf>,
    /// A bearer token.
    pub token: Option<String>,
    /// The user name for password authentication.
    pub user: Option<String>,
    /// The password.
    pub password: Option<String>,
}

fn variable(name: &str) -> Option<String> {
    let value = std::env::var_os(name)?;
    Some(value.to_string_lossy().into_owned()).filter(|value| !value.is_empty())
}

/// Returns the path of `~/.config/mareedb/credentials.toml` if that file exists.
fn default_file() -> Option<PathBuf> {
    let dir = variable("XDG_CONFIG_HOME").or_else(|| Some(variable("HOME")? + "/.config"))?;
    Some(Path::new(&dir).join("mareedb/credentials.toml")).filter(|file| file.exists())
}

impl Credentials {
    /// Loads credentials from the environment and a credentials file.
    ///
    /// The environment variables are `MAREEDB_CA`, `MAREEDB_CERT`, `MAREEDB_TOKEN`, `MAREEDB_USER` and
    /// `MAREEDB_PASSWORD`. If `file` is given, it takes precedence over them. Otherwise they take precedence over the
    /// file named by `MAREEDB_CREDENTIALS`, which defaults to `~/.config/mareedb/credentials.toml`.
    ///
    /// # Errors
    /// Returns an error if the file cannot be read or parsed.
    pub fn find(file: Option<&Path>) -> Result<Credentials, Error> {
        let variables = Credentials {
            ca: variable("MAREEDB_CA").map(PathBuf::from),
            cert: variable("MAREEDB_CERT").map(PathBuf::from),
            token: variable("MAREEDB_TOKEN"),
            user: variable("MAREEDB_USER"),
            password: variable("MAREEDB_PASSWORD"),
            ..Credentials::default()
        };
        Ok(match (file, variable("MAREEDB_CREDENTIALS").map(PathBuf::from).or_else(default_file)) {
            (Some(file), _) => Credentials::read(file)?.or(variables),
            (None, Some(file)) => variables.or(Credentials::read(&file)?),
            (None, None) => variables,
        })
    }

    fn read(file: &Path) -> Result<Credentials, Error> {
        let text = std::fs::read_to_string(file).map_err(|error| error.to_string());
        let parsed = text.and_then(|text| Credentials::parse(&text, file.parent().unwrap_or(file)));
        parsed.map_err(|reason| Error::Other(format!("{}: {reason}", file.display())))
    }

    /// Parses the contents of a credentials file. Relative paths are resolved against `dir`.
    ///
    /// # Errors
    /// Returns a message with the number of the invalid line. The line is not quoted, because it may contain a secret.
    pub fn parse(text: &str, dir: &Path) -> Result<Credentials, String> {
        let mut read: Credentials = toml::from_str(text).map_err(|error| {
            let before = text.bytes().take(error.span().map_or(0, |span| span.start));
            let line = 1 + before.filter(|byte| *byte == b'\n').count();
            format!(
                "line {line} is invalid: expected a setting such as token = \"maree_...\"; valid names are endpoints, ca, \
                 ca_pem, cert, token, user and password"
            )
        })?;
        for path in [&mut read.ca, &mut read.cert].into_iter().flatten() {
            *path = match (path.strip_prefix("~"), variable("HOME")) {
                (Ok(rest), Some(home)) => Path::new(&home).join(rest),
                _ => dir.join(&path),
            };
        }
        Ok(read)
    }

    /// Returns whether the credentials identify a user by certificate, token or name.
    pub fn name_a_user(&self) -> bool {
        self.cert.is_some() || self.token.is_some() || self.user.is_some()
    }

    /// Fills in missing fields from `others`, without mixing the credentials of different users.
    #[must_use]
    pub fn or(self, others: Credentials) -> Credentials {
        let endpoints = if self.endpoints.is_empty() { &others } else { &self }.endpoints.clone();
        let Credentials { ca, ca_pem, .. } =
            if self.ca.is_some() || self.ca_pem.is_some() { &self } else { &others }.clone();
        if !self.name_a_user() {
            return Credentials { endpoints, ca, ca_pem, password: self.password.or(others.password), ..others };
        }
        let same_user = others.user.is_none() || others.user == self.user;
        Credentials { endpoints, ca, ca_pem, password: self.password.or(others.password.filter(|_| same_user)), ..self }
    }

    /// Returns whether the credentials include a CA or a certificate, either of which enables TLS.
    pub fn use_tls(&self) -> bool {
        self.ca.is_some() || self.ca_pem.is_some() || self.cert.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Credentials, String> {
        Credentials::parse(text, Path::new("/home"))
    }

    #[test]
    fn parse_accepts_bom_and_crlf_and_errors_hide_secrets() {
        let read = parse("\u{feff}ca = 'ca.pem'\r\ntoken = \"maree_1_2\"\r\n").unwrap();
        assert_eq!((read.ca, read.token), (Some("/home/ca.pem".into()), Some("maree_1_2".into())));
        for text in ["\ntoken = hunter22", "\nhunter22 = 'x'", "\npassword = 22"] {
            let reason = parse(text).err().unwrap();
            assert!(reason.starts_with("line 2") && !reason.contains("22"), "{reason}");
        }
    }

    #[test]
    fn the_password_of_one_user_is_not_sent_for_another() {
        let file = parse("ca = '/ca'\nuser = 'anna'\npassword = 'hers'").unwrap();
        let login = |user: &str| Credentials { user: Some(user.into()), ..Credentials::default() }.or(file.clone());
        assert!(login("anna") == file);
        assert_eq!((login("ben").ca, login("ben").password), (file.ca.clone(), None));
    }
}
