//! `user credentials`, which gives a client on another machine everything that it needs to connect.

use super::{PermissionArgs, apply, get};
use crate::cluster::get_status;
use crate::failure::{Exit, Failure};
use crate::output::{self, Format};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use clap::{Args, ValueEnum};
use mareedb_api::v1;
use mareedb_client::Connection;
use mareedb_tls::PemFile;
use mareedb_tls::issue::{Issued, Subject};
use serde_json::json;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

/// The validity that a client certificate states. It ends when it is removed from the cluster, or with its `--ttl`.
const CERTIFICATE_VALIDITY: Duration = Duration::from_hours(30 * 365 * 24);
const ETCD_FILES: [&str; 3] = ["ca.crt", "client.crt", "client.key"];

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Form {
    /// A credentials file for maree-db-cli and the libraries.
    Toml,
    /// The files ca.crt, client.crt and client.key for etcdctl, kube-apiserver and Patroni, in --dir.
    Etcd,
    /// A Kubernetes Secret with all of these files.
    Secret,
}

/// The options of `user credentials`.
#[derive(Args)]
pub struct CredentialsArgs {
    /// User name. The user is added unless it exists.
    name: String,
    #[command(flatten)]
    rights: PermissionArgs,
    /// The form that the client needs.
    #[arg(long, value_enum, default_value = "toml")]
    format: Form,
    /// Directory for the files of --format etcd.
    #[arg(long, required_if_eq("format", "etcd"))]
    dir: Option<PathBuf>,
    /// Lifetime of the credentials, for example 90d. By default, they never expire.
    #[arg(long, value_parser = crate::ttl_ms)]
    ttl: Option<u64>,
}

/// Where a client finds the cluster, and how it recognises it.
struct Cluster {
    endpoints: Vec<String>,
    etcd_endpoints: Vec<String>,
    auth: v1::AuthStatus,
}

impl Cluster {
    fn credentials_file(&self, token: &str) -> String {
        let (endpoints, authorities) = (json!(self.endpoints), &self.auth.authorities);
        format!("endpoints = {endpoints}\ntoken = \"{token}\"\nca_pem = \"\"\"\n{authorities}\"\"\"\n")
    }

    /// Returns the contents of [`ETCD_FILES`].
    fn etcd_files(&self, Issued { certificate, key }: Issued) -> [String; 3] {
        [self.auth.authorities.clone() + &self.auth.etcd_authorities, certificate, key]
    }

    fn etcd_usage(&self, dir: &Path) -> String {
        let [ca, certificate, key] = ETCD_FILES.map(|name| dir.join(name).display().to_string());
        let (urls, hosts) = (self.etcd_endpoints.join(","), self.etcd_endpoints.join(",").replace("https://", ""));
        format!(
            "etcdctl:\n  --endpoints={urls} --cacert={ca} --cert={certificate} --key={key}\n\
             kube-apiserver:\n  --etcd-servers={urls} --etcd-cafile={ca} --etcd-certfile={certificate} --etcd-keyfile={key}\n\
             Patroni:\n  etcd3:\n    hosts: {hosts}\n    protocol: https\n    cacert: {ca}\n    cert: {certificate}\n    key: {key}"
        )
    }
}

/// Returns a name that Kubernetes accepts for a Secret.
fn secret_name(user: &str) -> String {
    let name = user.to_ascii_lowercase().replace(|c: char| !c.is_ascii_alphanumeric(), "-");
    format!("mareedb-{name}").trim_end_matches('-').to_owned()
}

impl CredentialsArgs {
    /// Checks that the credentials would work, and that no file would be overwritten.
    fn check(&self, policy: &v1::Policy, has_etcd: bool, is_new: bool) -> Result<(), Failure> {
        if is_new && self.rights.is_empty() {
            return Err(Failure::Usage(format!(
                "{} is a new user and needs a permission: use --read, --write, --etcd-read, --etcd-write, --power or \
                 --role",
                self.name
            )));
        }
        let PermissionArgs { etcd_read, etcd_write, roles, powers, .. } = &self.rights;
        let problem = match (self.format, &self.dir) {
            (Form::Toml | Form::Secret, Some(_)) => return Err(Failure::Usage("--dir needs --format etcd".into())),
            (Form::Etcd, _) if is_new && [etcd_read, etcd_write, roles, powers].iter().all(|it| it.is_empty()) => {
                return Err(Failure::Usage(
                    "--read and --write do not cover etcd keys: use --etcd-read or --etcd-write".into(),
                ));
            }
            (Form::Etcd, _) if !has_etcd => "no node serves the etcd API: set etcd.enabled = true".to_owned(),
            (Form::Etcd, _) if policy.etcd.as_ref().is_some_and(|accounts| accounts.enabled) => {
                "the etcd port accepts only its own accounts: use etcdctl user add, or etcdctl auth disable".to_owned()
            }
            (_, Some(dir)) if let Some(name) = ETCD_FILES.iter().find(|name| dir.join(name).exists()) => {
                format!("{} already exists: choose another --dir", dir.join(name).display())
            }
            (_, Some(dir)) => return std::fs::create_dir_all(dir).map_err(|error| Failure::file(dir, &error)),
            (_, None) => return Ok(()),
        };
        Err(Failure::Local(format!("{problem}; nothing was changed")))
    }

    /// Adds a token, or else the certificate with this fingerprint. Returns the token.
    async fn add_token(&self, connection: &Connection, certificate: String) -> Result<String, Failure> {
        let token = v1::TokenChange { user: self.name.clone(), ttl_ms: self.ttl.unwrap_or(0), certificate };
        Ok(apply(connection, v1::AuthChange { add_token: Some(token), ..v1::AuthChange::default() }).await?.token)
    }

    /// Creates a certificate, whose key never leaves this process, and registers it.
    async fn add_certificate(&self, connection: &Connection) -> Result<Issued, Failure> {
        let failed = |error: &dyn std::fmt::Display| Failure::Local(format!("cannot create the certificate: {error}"));
        let now = SystemTime::now();
        let subject = Subject { name: &self.name, cluster: "client", valid: now..now + CERTIFICATE_VALIDITY };
        let issued = subject.credential().map_err(|error| failed(&error))?;
        let fingerprint = PemFile::parse([&*issued.certificate, &issued.key].concat().as_bytes())
            .and_then(|file| Ok(file.certificate()?.fingerprint.clone()));
        self.add_token(connection, fingerprint.map_err(|error| failed(&error))?).await?;
        Ok(issued)
    }

    pub(super) async fn run(self, connection: &Connection, format: Format) -> Result<Exit, Failure> {
        let (status, before) = (get_status(connection).await?, get(connection, false).await?);
        let etcd_endpoints = status.etcd.iter().flat_map(|etcd| &etcd.endpoints);
        let etcd_endpoints = Vec::from_iter(etcd_endpoints.map(|url| url.replace("http://", "https://")));
        let policy = before.policy.unwrap_or_default();
        let is_new = policy.users.iter().all(|user| user.name != self.name);
        self.check(&policy, !etcd_endpoints.is_empty(), is_new)?;
        let mut change = v1::AuthChange::default();
        *if is_new { &mut change.add_user } else { &mut change.change_user } = Some(v1::UserChange {
            name: self.name.clone(),
            grant: Some(self.rights.clone().into()),
            ..Default::default()
        });
        apply(connection, change).await?;
        let endpoints = status.members.into_iter().map(|member| member.addr).collect();
        let cluster = Cluster { endpoints, etcd_endpoints, auth: super::with_authorities(connection).await? };
        let text = match (&self.dir, self.format) {
            (Some(dir), _) => {
                let dir = std::path::absolute(dir).map_err(|error| Failure::file(dir, &error))?;
                let files = cluster.etcd_files(self.add_certificate(connection).await?);
                for ((name, text), mode) in ETCD_FILES.iter().zip(files).zip([0o644, 0o644, 0o600]) {
                    crate::cert::write_file(&dir.join(name), text.as_bytes(), mode, None)?;
                }
                if format == Format::Json {
                    return output::json(
                        &json!({"endpoints": cluster.etcd_endpoints, "files": ETCD_FILES.map(|it| dir.join(it))}),
                    );
                }
                cluster.etcd_usage(&dir)
            }
            (None, Form::Secret) => {
                let token = self.add_token(connection, String::new()).await?;
                let files = ETCD_FILES.into_iter().zip(cluster.etcd_files(self.add_certificate(connection).await?));
                let others = [("credentials.toml", cluster.credentials_file(&token)), ("token", token)];
                let data = serde_json::Map::from_iter(
                    files.chain(others).map(|(name, text)| (name.to_owned(), STANDARD.encode(text).into())),
                );
                let metadata = json!({"name": secret_name(&self.name)});
                return output::json(
                    &json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "data": data}),
                );
            }
            (None, _) => {
                let token = self.add_token(connection, String::new()).await?;
                if format == Format::Json {
                    let authorities = &cluster.auth.authorities;
                    return output::json(
                        &json!({"endpoints": cluster.endpoints, "token": token, "ca_pem": authorities}),
                    );
                }
                output::to_stderr(
                    "Save this on the client as ~/.config/mareedb/credentials.toml, readable only by its user. It is \
                     shown only once.\n",
                );
                cluster.credentials_file(&token).trim_end().to_owned()
            }
        };
        output::line(&text)
    }
}
