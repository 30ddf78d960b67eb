//! The `lease` command.

use crate::failure::{Exit, Failure};
use crate::kv::key_or_random;
use crate::output::{self, Format, readable};
use clap::Subcommand;
use mareedb_api::rest::{self, Decimal, Encoding, RevokeAnswer};
use mareedb_api::{ApiError, ErrorCode, time, v1};
use mareedb_client::{Client, Connection, Repeat};

/// Subcommands of `lease`.
#[derive(Subcommand)]
pub enum Command {
    /// Create a lease and print its ID.
    Grant {
        /// Time to live after the last renewal, for example 10s.
        #[arg(value_parser = crate::ttl_ms)]
        ttl: u64,
        /// Apply the request only once, even if it is retried with the same idempotency key.
        #[arg(long)]
        idempotency_key: Option<String>,
    },
    /// Renew a lease for its full TTL.
    Renew {
        /// Lease ID.
        id: u64,
        /// Keep renewing the lease until this command is stopped or the lease is lost.
        #[arg(long)]
        keep_alive: bool,
    },
    /// Revoke a lease, which expires its keys.
    Revoke {
        /// Lease ID.
        id: u64,
        /// Apply the request only once, even if it is retried with the same idempotency key.
        #[arg(long)]
        idempotency_key: Option<String>,
    },
    /// Show a lease and its keys.
    Show {
        /// Lease ID.
        id: u64,
    },
    /// List the leases.
    List,
}

fn document(lease: &v1::Lease) -> Result<rest::Lease, Failure> {
    rest::Lease::from_proto(lease, Encoding::Base64).map_err(|error| Failure::Local(error.to_string()))
}

fn row(lease: &v1::Lease) -> String {
    format!("{}\tTTL {} ms\texpires no earlier than {}", lease.lease, lease.ttl_ms, time::show(lease.expires_unix_ms))
}

fn show(lease: &v1::Lease, format: Format, text: &str) -> Result<Exit, Failure> {
    match format {
        Format::Table => output::line(text),
        Format::Json => output::json(&document(lease)?),
    }
}

async fn list(connection: &Connection, format: Format) -> Result<Exit, Failure> {
    let mut after = 0;
    loop {
        let page = connection.call(Repeat::Read, async |channel, timeout_ms| {
            Connection::leases(channel).list(v1::ListLeasesRequest { after, limit: 0, timeout_ms }).await
        });
        let leases = page.await?.into_inner().leases;
        for lease in &leases {
            output::line(&if format == Format::Json { output::compact(&document(lease)?)? } else { row(lease) })?;
        }
        match leases.last() {
            Some(last) => after = last.lease,
            None => return Ok(Exit::Success),
        }
    }
}

impl Command {
    pub async fn run(self, connection: Connection, format: Format) -> Result<Exit, Failure> {
        let request =
            |lease, key: &str, timeout_ms| v1::LeaseRequest { lease, idempotency_key: key.to_owned(), timeout_ms };
        match self {
            Command::Grant { ttl, idempotency_key } => {
                let key = key_or_random(idempotency_key)?;
                let lease = connection.call(Repeat::Keyed(&key), async |channel, timeout_ms| {
                    Connection::leases(channel)
                        .grant(v1::GrantRequest { ttl_ms: ttl, idempotency_key: key.clone(), timeout_ms })
                        .await
                });
                let lease = lease.await?.into_inner();
                show(&lease, format, &lease.lease.to_string())
            }
            Command::Renew { id, keep_alive: true } => {
                let lease = Client::from(connection).with_members().await?.keep_alive(id).await?;
                lease.lost().await;
                let reason = format!("the lease {id} {}", lease.why_lost());
                Err(ApiError::new(ErrorCode::NotFound, reason).with_remedy("Grant a new lease.").into())
            }
            Command::Renew { id, .. } => {
                let lease = connection.call(Repeat::Harmless, async |channel, ms| {
                    Connection::leases(channel).renew(request(id, "", ms)).await
                });
                let lease = lease.await?.into_inner();
                show(&lease, format, &format!("renewed for {} ms", lease.ttl_ms))
            }
            Command::Revoke { id, idempotency_key } => {
                let key = key_or_random(idempotency_key)?;
                let call = connection.call(Repeat::Keyed(&key), async |channel, ms| {
                    Connection::leases(channel).revoke(request(id, &key, ms)).await
                });
                let revision = call.await?.into_inner().revision;
                match format {
                    Format::Table => output::line(&format!("revoked at revision {revision}")),
                    Format::Json => output::json(&RevokeAnswer { revision: Decimal(revision) }),
                }
            }
            Command::Show { id } => {
                let lease = connection.call(Repeat::Read, async |channel, ms| {
                    Connection::leases(channel).look(request(id, "", ms)).await
                });
                let lease = lease.await?.into_inner();
                let keys = lease.keys.iter().map(|key| format!("\n  {}", readable(key)));
                let more = if lease.more { "\n  and more" } else { "" };
                show(&lease, format, &format!("{}{}{more}", row(&lease), keys.collect::<String>()))
            }
            Command::List => list(&connection, format).await,
        }
    }
}
