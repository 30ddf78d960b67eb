//! The `cluster bft` and `cluster guard` commands, and the BFT mode output of other commands.

use crate::failure::{Exit, Failure};
use crate::output::{self, Format, base64, readable};
use crate::table::{aligned, thousands};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use clap::Args;
use mareedb_api::v1;
use mareedb_api::values::{TrustState, ValidatorState};
use mareedb_client::Connection;
use mareedb_client::Repeat;
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;

/// Requests the validators and their votes.
pub async fn get_bft(connection: &Connection) -> Result<v1::BftStatus, Failure> {
    let call =
        connection.call(Repeat::Read, async |channel, _| Connection::cluster(channel).bft(v1::BftRequest {}).await);
    Ok(call.await?.into_inner())
}

/// Runs `cluster bft`.
pub async fn status(connection: &Connection, format: Format) -> Result<Exit, Failure> {
    let status = get_bft(connection).await?;
    let shown = match format {
        Format::Table => output::bytes(render(&status).as_bytes()),
        Format::Json => output::json(&status),
    };
    let is_voting = |it: &v1::Validator| it.state == ValidatorState::Voting.as_str();
    let exit = if !status.has_quorum && status.state != TrustState::Off.as_str() {
        Exit::NoQuorum
    } else if status.validators.iter().all(is_voting) {
        Exit::Success
    } else {
        Exit::Degraded
    };
    output::verdict(shown, exit)
}

fn row(status: &v1::BftStatus, validator: &v1::Validator) -> Vec<String> {
    let mark = |has: bool| {
        if status.round.is_none() {
            "-"
        } else if has {
            "yes"
        } else {
            "no"
        }
        .to_owned()
    };
    let voted = validator.last_heights.iter().filter(|voted| **voted).count();
    let skipped = if validator.is_passed_over { "; skipped as proposer" } else { "" };
    vec![
        validator.name.clone(),
        thousands(validator.height),
        mark(validator.has_prevoted),
        mark(validator.has_precommitted),
        format!("{voted}/{}", validator.last_heights.len()),
        thousands(validator.votes_missed),
        format!("{}{skipped}", validator.state_text),
    ]
}

fn render(status: &v1::BftStatus) -> String {
    let mut out = format!("BFT mode. {}\n", status.text);
    if status.validators.is_empty() {
        return out;
    }
    let proposer = status.proposer.as_deref().unwrap_or("no validator");
    let next = match status.round {
        Some(round) => format!("round {round}, {proposer} proposes"),
        None => format!("nothing to decide, {proposer} proposes next"),
    };
    out += &format!("Height {}, decided in round {}. Now: {next}.\n", thousands(status.height), status.block_round);
    let header = ["VALIDATOR", "HEIGHT", "PREVOTE", "PRECOMMIT", "LAST HEIGHTS", "MISSED", "STATE"].map(str::to_owned);
    let rows = status.validators.iter().map(|validator| row(status, validator));
    out += &aligned(&[header.to_vec()].into_iter().chain(rows).collect::<Vec<_>>());
    let count = |number, noun| format!("{} {noun}{}", thousands(number), if number == 1 { "" } else { "s" });
    out += &format!(
        "Since consensusd on {} started: {}, {}, {}.\nGenesis: {}\n",
        status.observed_by,
        count(status.blocks, "block"),
        count(status.commands, "command"),
        count(status.rounds_failed, "failed round"),
        status.genesis
    );
    for guard in &status.guards {
        let keys: Vec<String> = guard.keys.iter().map(|key| base64(key)).collect();
        out += &format!("Guard on '{}': {}\n", readable(&guard.prefix), keys.join(" "));
    }
    out + &pending(status)
}

/// Formats the changes that are awaiting approval, one per line.
fn pending(status: &v1::BftStatus) -> String {
    let lines = status.pending.iter().map(|change| {
        let (by, quorum) = (&change.approved_by, status.quorum);
        format!("Awaiting approvals, {} of {quorum} ({}): {}\n", by.len(), by.join(", "), change.text)
    });
    lines.collect::<Vec<_>>().concat()
}

/// Reports that this node has approved a change that still needs more approvals.
pub fn print_approval(status: &v1::BftStatus, format: Format) -> Result<Exit, Failure> {
    if format == Format::Json {
        return output::json(status);
    }
    output::line(&format!(
        "{} approved the change; the approval is valid for one hour. The change takes effect once {} validators \
         approve it: run the same command on the others.\n{}",
        status.observed_by,
        status.quorum,
        pending(status).trim_end()
    ))
}

/// Require signed writes for a key prefix.
#[derive(Args)]
pub struct Guard {
    /// Key prefix to guard. Use '' for all keys.
    prefix: OsString,
    /// Public key that may sign writes under the prefix, as printed by 'key show'. Can be repeated. Replaces the
    /// guard's current keys.
    #[arg(long, value_name = "PUBLIC_KEY", value_parser = public_key, required_unless_present = "end")]
    key: Vec<[u8; 32]>,
    /// Remove the guard.
    #[arg(long, conflicts_with = "key")]
    end: bool,
}

fn public_key(text: &str) -> Result<[u8; 32], &'static str> {
    let key = STANDARD.decode(text.trim()).ok().and_then(|key| key.try_into().ok());
    key.ok_or("expected 32 bytes in base64, as printed by: maree-db-cli key show FILE")
}

impl Guard {
    pub async fn run(mut self, connection: &Connection, format: Format) -> Result<Exit, Failure> {
        self.key.sort_unstable();
        self.key.dedup();
        let keys = self.key.iter().map(|key| key.to_vec().into()).collect();
        let request = v1::GuardRequest { prefix: self.prefix.into_vec().into(), keys, timeout_ms: 0 };
        let call = connection.call(Repeat::Never, |channel, timeout_ms| {
            let request = v1::GuardRequest { timeout_ms, ..request.clone() };
            async move { Connection::cluster(channel).set_guard(request).await }
        });
        let status = call.await?.into_inner();
        let guard = status.guards.iter().find(|guard| guard.prefix == request.prefix);
        if guard.map_or(&[][..], |guard| &guard.keys) != request.keys || format == Format::Json {
            return print_approval(&status, format);
        }
        let prefix = readable(&request.prefix);
        output::line(&if self.end {
            format!("The guard on '{prefix}' was removed.")
        } else {
            format!("Keys with the prefix '{prefix}' accept only signed writes.")
        })
    }
}
