//! Finds out whether a plain import fits into the quota and onto the disks, before it writes anything (RESTORE-11).

use super::file::Entry;
use super::import::to_put;
use super::replacement::Source;
use crate::failure::Failure;
use crate::output;
use crate::progress::Progress;
use futures::{StreamExt, stream};
use mareedb_api::ErrorCode;
use mareedb_client::{Client, Error};

/// Maximum number of existing keys that are read at a time.
const READS_MAX: usize = 32;

fn rejected(error: Error) -> Failure {
    match Failure::rerunnable(error) {
        Failure::Api(error) if error.code == ErrorCode::QuotaExceeded => {
            let remedy = format!("Nothing was imported. {}", error.remedy);
            Failure::Api(error.with_remedy(remedy))
        }
        other => other,
    }
}

fn is_live(entry: &Result<Entry, (u64, String)>) -> bool {
    entry.as_ref().map_or(true, |entry| to_put(entry).is_some())
}

/// Fails if the entries cannot fit. The existing keys are read only if the result depends on how many are overwritten.
pub async fn check(client: &Client, source: &Source<'_>) -> Result<(), Failure> {
    let Some(nothing) = client.new_additions().await.map_err(rejected)? else {
        output::to_stderr("note: this node's release cannot check whether the keys fit the quota and the disks\n");
        return Ok(());
    };
    let mut all = nothing.clone();
    for entry in (source.entries)().map_err(source.changed)?.filter(is_live) {
        let entry = entry.map_err(source.changed)?;
        all.add(&entry.key, &entry.value, 0);
    }
    match client.check_additions(&all).await {
        Err(error) if error.code() == Some(ErrorCode::QuotaExceeded) => {}
        result => return result.map_err(rejected),
    }
    let superseded = source.superseded()?;
    let mut distinct = nothing.clone();
    for entry in source.without(&superseded)?.filter(is_live) {
        let entry = entry.map_err(source.changed)?;
        distinct.add(&entry.key, &entry.value, 0);
    }
    client.check_additions(&distinct.at_best()).await.map_err(rejected)?;
    let with_existing = async |entry: Result<Entry, _>| {
        let entry = entry.map_err(source.changed)?;
        let existing = client.get(&entry.key).await.map_err(rejected)?;
        Ok::<_, Failure>((entry, existing.map_or(0, |it| it.key.len() + it.value.len())))
    };
    let mut compared =
        stream::iter(source.without(&superseded)?.filter(is_live)).map(with_existing).buffered(READS_MAX);
    let (mut exact, mut progress) = (nothing, Progress::new());
    while let Some((entry, existing_bytes)) = compared.next().await.transpose()? {
        exact.add(&entry.key, &entry.value, existing_bytes as u64);
        progress.show(&format!("checking the quota: line {}", entry.line));
    }
    client.check_additions(&exact).await.map_err(rejected)
}
