//! Compiles the Rust code that the manual shows. Programs that follow the manual of 0.4.0 or a later release must keep
//! compiling, so add to these functions, but do not adapt them to a change in a library.

#![expect(dead_code, reason = "the functions are only compiled")]

#[expect(unused_variables, clippy::print_stdout, reason = "this is the text of docs/clients.md")]
async fn example() -> Result<(), mareedb_client::Error> {
    use mareedb_client::{Client, prefix};
    use std::time::Duration;

    let db = Client::connect(["node1:7001", "node2:7001"]).await?; // discovers the other members
    db.put("a/1", "x").if_absent().ttl(Duration::from_secs(60)).await?;

    let lease = db.lease(Duration::from_secs(10)).await?; // renewed until it is dropped
    let lock = db.lock("job", &lease).await?;
    let is_done = db.txn().when(lock.is_held()).put("a/2", "y").await?.succeeded; // fenced

    let (list, mut watch) = db.list_and_watch(prefix("a/")).await?;
    loop {
        println!("{:?}", watch.changes().await?); // the changes of one revision
    }
}

/// Uses the items of the client that the manual names in its prose.
async fn client_items(lease: &mareedb_client::Lease) -> Result<(), mareedb_client::Error> {
    use mareedb_client::{Client, Credentials, Error, ErrorCode, Security, v1};

    let db = Client::connect_with(["node1:7001"], Security::new(&Credentials::default())?).await?;
    let db = db.with_timeout(std::time::Duration::from_secs(1));
    let mut request = v1::RangeRequest { limit: 10, ..Default::default() };
    let _ = (db.list_by(request.clone()).await?.items, db.next_page(&mut request).await?.revision);
    let _ = (db.read_range(request.clone()).await?.age, db.read_page(&mut request).await?.mixed_revisions);
    let _ = matches!(db.put("a/1", "x").await, Err(Error::OutcomeUnknown { .. }));
    let _ = ErrorCode::ALL.iter();
    lease.lost().await;
    Ok(())
}

/// Uses the types of `mareedb-api` that the manual names.
fn api_items(status: &mareedb_api::v1::NodeStatusResponse) {
    use mareedb_api::{rest, v1};

    let (short, full) = (rest::NodeStatus::from(status), rest::FullNodeStatus::from(status));
    let _ = (&short.daemons[0].name, &full.daemons[0].base.name, &full.daemons[0].threads, full.groups[0].shard);
    let _ = v1::RestoreResponse { records: 1, ..Default::default() };
    let _ = v1::full::RestoreResponse { pending: 1, ..Default::default() };
}

#[test]
fn the_rust_example_of_the_manual_is_compiled() {
    let compiled: Vec<&str> = include_str!("rust_client.rs").lines().map(str::trim).collect();
    let blocks: Vec<&str> = include_str!("../../../docs/clients.md").split("```rust\n").skip(1).collect();
    assert!(!blocks.is_empty());
    for block in blocks {
        let lines: Vec<&str> = block.lines().take_while(|line| *line != "```").map(str::trim).collect();
        assert!(compiled.windows(lines.len()).any(|window| window == lines), "add this code to this file: {lines:#?}");
    }
}
