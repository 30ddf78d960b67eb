//! Settings for many services. Each service caches its own and the common settings, and never sees a partial update.
//!
//! ```text
//! example-settings set KEY=VALUE...      set keys atomically; a key is common/NAME or SERVICE/NAME
//! example-settings follow SERVICE        print the service's settings after each change
//! example-settings at TIME               print all settings as of TIME, up to 30 days ago
//! ```

#![allow(clippy::print_stdout, reason = "the example prints its results")]

use mareedb_client::{Client, Connection, Error, ErrorCode, Repeat, prefix, time, v1};
use std::collections::BTreeMap;
use std::time::Duration;

const SETTINGS: &str = "settings/";
const HISTORY_MS: u64 = 30 * 24 * 3_600_000;

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes.strip_prefix(SETTINGS.as_bytes()).unwrap_or(bytes)).into()
}

fn show(revision: u64, settings: &BTreeMap<String, String>) {
    let all: Vec<String> = settings.iter().map(|(key, value)| format!("{key}={value}")).collect();
    println!("{revision} {}", all.join(" "));
}

async fn set(db: &Client, pairs: &[&str]) -> Result<u64, Error> {
    let set = Some(v1::RetainedPrefix { prefix: SETTINGS.into(), history_ms: HISTORY_MS, oldest_revision: 0 });
    let set_retention = db.connection().call(Repeat::Harmless, |channel, timeout_ms| {
        let request = v1::RetentionRequest { set: set.clone(), timeout_ms };
        async move { Connection::kv(channel).retention(request).await }
    });
    set_retention.await?;
    let mut txn = db.txn();
    for pair in pairs {
        txn = match pair.split_once('=') {
            Some((key, value)) => txn.put(format!("{SETTINGS}{key}"), value),
            None => txn.delete(format!("{SETTINGS}{pair}")),
        };
    }
    Ok(txn.await?.revision)
}

/// Reads the settings and follows their changes until the watch fails.
async fn follow(db: &Client, service: &str) -> Result<(), Error> {
    let prefixes = ["common", service].map(|name| format!("{SETTINGS}{name}/"));
    let ranges = prefixes.iter().map(prefix).collect();
    let mut watch = db.watch_by(v1::WatchRequest { ranges, ..v1::WatchRequest::default() }).await?;
    let mut settings = BTreeMap::new();
    for prefix in prefixes {
        let request =
            v1::RangeRequest { prefix: Some(prefix.into()), revision: watch.revision(), ..v1::RangeRequest::default() };
        settings.extend(db.list_by(request).await?.items.iter().map(|item| (text(&item.key), text(&item.value))));
    }
    let mut revision = watch.revision();
    loop {
        show(revision, &settings);
        for change in watch.changes().await? {
            revision = change.revision;
            match change.item {
                Some(item) => settings.insert(text(&change.key), text(&item.value)),
                None => settings.remove(&text(&change.key)),
            };
        }
    }
}

async fn at(db: &Client, at_unix_ms: u64) -> Result<(), Error> {
    let list = db
        .list_by(v1::RangeRequest { prefix: Some(SETTINGS.into()), at_unix_ms, ..v1::RangeRequest::default() })
        .await?;
    show(list.revision, &list.items.iter().map(|item| (text(&item.key), text(&item.value))).collect());
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let endpoints = std::env::var("MAREEDB_ENDPOINT").unwrap_or_else(|_| "127.0.0.1:7001".into());
    let db = Client::connect(endpoints.split(',')).await?.with_timeout(Duration::from_secs(30));
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["set", ref pairs @ ..] if !pairs.is_empty() => println!("{}", set(&db, pairs).await?),
        ["follow", service] => {
            while let Err(error) = follow(&db, service).await {
                if !error.is_temporary() && error.code() != Some(ErrorCode::RevisionCompacted) {
                    return Err(error.into());
                }
            }
        }
        ["at", when] => at(&db, time::parse(when)?).await?,
        _ => {
            return Err("usage: example-settings set KEY=VALUE... | follow SERVICE | at TIME".into());
        }
    }
    Ok(())
}
