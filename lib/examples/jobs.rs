//! A job queue. Each job is completed exactly once, and is requeued if its worker dies.
//!
//! ```text
//! example-jobs add NAME TEXT
//! example-jobs work NAME MILLISECONDS
//! ```
//!
//! One transaction moves the oldest job from `ready/` to `running/` and attaches it to the worker's lease. If the lease
//! expires, the job moves back.

#![allow(clippy::print_stdout, reason = "the example prints its results")]

use mareedb_client::v1::{self, op, op_result};
use mareedb_client::{Client, Error, ErrorCode, Lease, Txn, compare, prefix};
use std::time::Duration;

const READY: &str = "jobs/ready/";
const RUNNING: &str = "jobs/running/";
const DONE: &str = "jobs/done/";
/// Time after a worker's last lease renewal at which its job is requeued.
const TTL: Duration = Duration::from_secs(3);

/// Adds a job, unless a job with this name is already queued, running or done.
async fn add(db: &Client, name: &str, text: &str) -> Result<(), Error> {
    let checks = [READY, RUNNING, DONE].map(|stage| compare::absent(format!("{stage}{name}")));
    let is_new = checks.into_iter().fold(db.txn(), Txn::when);
    let response = is_new.put(format!("{READY}{name}"), text).await?;
    println!("{}", if response.succeeded { "added" } else { "known" });
    Ok(())
}

/// Claims the oldest job. Returns its name and the revision at which it was claimed.
async fn take(db: &Client, lease: &Lease) -> Result<Option<(String, u64)>, Error> {
    let take = op::Take {
        prefix: READY.into(),
        order: v1::Order::Oldest.into(),
        to: Some(RUNNING.into()),
        lease: lease.id(),
        put_back: true,
        ttl_ms: 0,
    };
    let mut response = db.txn().then(op::Op::Take(take)).await?;
    Ok(match response.results.pop().and_then(|result| result.result) {
        Some(op_result::Result::Take(op_result::Take { item: Some(job), .. })) => {
            Some((String::from_utf8_lossy(&job.key[READY.len()..]).into(), response.revision))
        }
        _ => None,
    })
}

/// Processes jobs while the lease is alive.
async fn process_jobs(db: &Client, lease: &Lease, worker: &str, time: Duration) -> Result<(), Error> {
    loop {
        // Start watching before checking the queue, so that a job added in between is not missed.
        let mut watch = db.watch(prefix(READY)).await?;
        while let Some((job, taken)) = take(db, lease).await? {
            println!("took {job}");
            // Simulate the work.
            tokio::time::sleep(time).await;
            // Complete the job only if this worker still owns it.
            let running = format!("{RUNNING}{job}");
            let finish = db.txn().when(compare::modified(&running, taken)).delete(&running);
            if finish.put(format!("{DONE}{job}"), worker).await?.succeeded {
                println!("did {job}");
            }
        }
        watch.changes().await?;
    }
}

async fn work(db: &Client, worker: &str, time: Duration) -> Result<(), Error> {
    loop {
        let lease = db.lease(TTL).await?;
        tokio::select! {
            () = lease.lost() => {}
            Err(error) = process_jobs(db, &lease, worker, time) => {
                // Any job that this worker claimed is requeued when the lease expires.
                if !error.is_temporary() && !matches!(error.code(), Some(ErrorCode::NotFound | ErrorCode::RevisionCompacted)) {
                    return Err(error);
                }
            }
        }
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let endpoints = std::env::var("MAREEDB_ENDPOINT").unwrap_or_else(|_| "127.0.0.1:7001".into());
    let db = Client::connect(endpoints.split(',')).await?.with_timeout(Duration::from_secs(30));
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["add", name, text] => add(&db, name, text).await?,
        ["work", name, ms] => work(&db, name, Duration::from_millis(ms.parse()?)).await?,
        _ => return Err("usage: example-jobs add NAME TEXT | work NAME MILLISECONDS".into()),
    }
    Ok(())
}
