//! Seat bookings. A customer holds a set of seats atomically and pays before the hold expires. No seat is sold twice.
//!
//! ```text
//! example-seats hold CUSTOMER SECONDS SEAT...
//! example-seats pay CUSTOMER SEAT...
//! example-seats count
//! ```

#![allow(clippy::print_stdout, reason = "the example prints its results")]

use mareedb_client::v1::op;
use mareedb_client::{Client, Error, compare, prefix};
use std::time::Duration;

const SEATS: &str = "seats/";

/// Holds seats that are free, or extends the hold if this customer already has them.
async fn hold(db: &Client, customer: &str, ttl_ms: u64, seats: &[&str]) -> Result<bool, Error> {
    let (mut txn, held) = (db.txn(), format!("held by {customer}"));
    for key in seats.iter().map(|seat| format!("{SEATS}{seat}")) {
        txn = txn.when(compare::absent_or_value(&key, &held));
        txn = txn.then(op::Op::Put(op::Put {
            key: key.into(),
            value: held.clone().into(),
            ttl_ms,
            ..op::Put::default()
        }));
    }
    Ok(txn.await?.succeeded)
}

/// Sells seats that the customer still holds. A put without a TTL makes the key permanent.
async fn pay(db: &Client, customer: &str, seats: &[&str]) -> Result<bool, Error> {
    let mut txn = db.txn();
    for key in seats.iter().map(|seat| format!("{SEATS}{seat}")) {
        txn = txn.when(compare::value(&key, format!("held by {customer}"))).put(&key, format!("sold to {customer}"));
    }
    if txn.await?.succeeded {
        return Ok(true);
    }
    // An earlier run may have paid.
    let sold = seats.iter().map(|seat| compare::value(format!("{SEATS}{seat}"), format!("sold to {customer}")));
    Ok(sold.fold(db.txn(), mareedb_client::Txn::when).await?.succeeded)
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let endpoints = std::env::var("MAREEDB_ENDPOINT").unwrap_or_else(|_| "127.0.0.1:7001".into());
    let db = Client::connect(endpoints.split(',')).await?.with_timeout(Duration::from_secs(30));
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["hold", customer, seconds, ref seats @ ..] => {
            let ttl_ms = seconds.parse::<std::num::NonZeroU32>()?.get();
            println!("{}", if hold(&db, customer, u64::from(ttl_ms) * 1000, seats).await? { "held" } else { "taken" });
        }
        ["pay", customer, ref seats @ ..] => {
            println!("{}", if pay(&db, customer, seats).await? { "sold" } else { "too late" })
        }
        ["count"] => println!("{} held or sold", db.count(prefix(SEATS)).await?),
        _ => {
            return Err("usage: example-seats hold CUSTOMER SECONDS SEAT... | pay CUSTOMER SEAT... | count".into());
        }
    }
    Ok(())
}
