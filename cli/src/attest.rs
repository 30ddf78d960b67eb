//! `get --verify`: a read that more validators have signed than can lie.

use crate::failure::Failure;
use crate::output;
use crate::tamperlock::files::Kept;
use clap::Args;
use mareedb_api::v1;
use mareedb_client::Repeat;
use mareedb_client::{Connection, idempotency_key};
use mareedb_trust::attested::{AttestedText, Held};
use mareedb_trust::checkpoint::chain_origin;
use mareedb_trust::keys::Keys;
use std::path::PathBuf;

const UNKNOWN_VALIDATORS: &str = "it names validators that the file lacks\n\
    If the members have changed, pin their keys: maree-db-cli tamperlock verify --since FILE --save NEW_FILE";

/// No cluster has more validators.
const SIGNATURES_MAX: usize = mareedb_config::bounds::BFT_VALIDATORS_MAX;

/// The options of `get`.
#[derive(Args)]
pub struct VerifyOption {
    /// In BFT mode: takes the answer only if more validators have signed it than can lie. Exit code 12 if not.
    #[arg(long, conflicts_with_all = ["revision", "stale", "max_staleness"])]
    pub verify: bool,
    /// For --verify: a file of 'tamperlock checkpoint', which has the validators' keys.
    #[arg(long, value_name = "FILE", env = "MAREEDB_TRUST")]
    trust: Option<PathBuf>,
}

/// Verifies an answer, by the keys of a checkpoint or else by its own.
fn verify(answer: &v1::Attestation, key: &[u8], nonce: &str, trusted: Option<&Kept>) -> Result<(), String> {
    let keys = match trusted {
        Some(kept) if kept.evidence.checkpoint().origin != chain_origin(&answer.cluster_id, 1) => {
            return Err(format!("it is of another cluster than {}", kept.path.display()));
        }
        Some(kept) => kept.evidence.keys.clone().ok_or_else(|| format!("{} has no keys", kept.path.display()))?,
        None => {
            let named: Vec<String> = answer.validators.iter().map(|it| it.key.clone()).collect();
            Keys::parse(&named, 0).map_err(|why| format!("its keys are malformed: {why}"))?
        }
    };
    let held = Held {
        value: &answer.value,
        create_revision: answer.create_revision,
        mod_revision: answer.mod_revision,
        version: answer.version,
    };
    let text = AttestedText::new(&answer.cluster_id, nonce, key, answer.exists.then_some(held));
    let signatures = answer.validators.iter().map(|it| &it.signature[..]);
    let signatures: Vec<&[u8]> = signatures.filter(|it| !it.is_empty()).take(SIGNATURES_MAX).collect();
    let verified = text.verify(&keys, &signatures);
    verified
        .map(drop)
        .map_err(|(signed, needed)| format!("{signed} validators have signed its answer, and {needed} have to"))
}

/// Whether an answer names a validator that is not pinned.
fn names_others(answer: &v1::Attestation, kept: &Kept) -> bool {
    let pinned = kept.evidence.keys.iter().flat_map(Keys::all);
    answer.validators.iter().any(|named| pinned.clone().all(|key| key.to_string() != named.key))
}

impl VerifyOption {
    /// Reads a key; `None`: it is attested not to exist.
    pub async fn get(self, connection: &Connection, key: Vec<u8>) -> Result<Option<v1::Item>, Failure> {
        let trusted = self.trust.map(Kept::load).transpose()?;
        let request = v1::AttestRequest { key: key.into(), nonce: idempotency_key()?, timeout_ms: 0 };
        let asked = connection.call(Repeat::Read, |channel, timeout_ms| {
            let request = v1::AttestRequest { timeout_ms, ..request.clone() };
            async move { Connection::trust(channel).attest(request).await }
        });
        let answer = asked.await?.into_inner();
        verify(&answer, &request.key, &request.nonce, trusted.as_ref()).map_err(|why| {
            let what = format!("{} has answered, and {why}", connection.endpoint());
            if trusted.as_ref().is_some_and(|kept| names_others(&answer, kept)) {
                return Failure::Unproved(format!("{what}; {UNKNOWN_VALIDATORS}"));
            }
            Failure::Broken(format!("{what}\nAsk another node with --endpoint."))
        })?;
        if trusted.is_none() {
            output::to_stderr(
                "note: the keys came from the node that answered. To trust no single node, save them once and name the file:\n      \
                 maree-db-cli tamperlock checkpoint FILE; maree-db-cli get --verify --trust FILE KEY\n",
            );
        }
        Ok(answer.exists.then_some(v1::Item {
            expires_unix_ms: 0,
            lease: 0,
            on_expiry: None,
            key: request.key,
            value: answer.value,
            create_revision: answer.create_revision,
            mod_revision: answer.mod_revision,
            version: answer.version,
            ..v1::Item::default()
        }))
    }
}
