//! Implements `get --verify`, which accepts a read only if more validators have signed it than can be Byzantine.

use crate::failure::Failure;
use crate::output;
use crate::tamperlock::files::EvidenceFile;
use clap::Args;
use mareedb_api::v1;
use mareedb_client::Repeat;
use mareedb_client::{Connection, idempotency_key};
use mareedb_trust::attested::{AttestedText, KeyState};
use mareedb_trust::checkpoint::chain_origin;
use mareedb_trust::keys::Keys;
use std::path::PathBuf;

const UNKNOWN_VALIDATORS: &str = "the response lists validators that are not in the trust file\nIf the membership has changed, pin the new \
     keys: maree-db-cli tamperlock verify --since FILE --save NEW_FILE";

/// Maximum number of signatures to verify. No cluster has more validators than this.
const SIGNATURES_MAX: usize = mareedb_config::bounds::BFT_VALIDATORS_MAX;

/// Verification options of `get`.
#[derive(Args)]
pub struct VerifyOption {
    /// In BFT mode, accept the response only if more validators have signed it than can be Byzantine. Exit with code 12
    /// otherwise.
    #[arg(long, conflicts_with_all = ["revision", "stale", "max_staleness"])]
    pub verify: bool,
    /// Checkpoint file with the validator keys that --verify trusts, as written by 'tamperlock checkpoint'.
    #[arg(long, value_name = "FILE", env = "MAREEDB_TRUST")]
    trust: Option<PathBuf>,
}

/// Verifies an attestation against the keys of the trusted checkpoint or, if there is none, against the keys in the
/// attestation itself.
fn verify(
    attestation: &v1::Attestation,
    key: &[u8],
    nonce: &str,
    trusted: Option<&EvidenceFile>,
) -> Result<(), String> {
    let keys = match trusted {
        Some(checkpoint) if checkpoint.evidence.checkpoint().origin != chain_origin(&attestation.cluster_id, 1) => {
            return Err(format!("it comes from a different cluster than {}", checkpoint.path.display()));
        }
        Some(checkpoint) => checkpoint
            .evidence
            .keys
            .clone()
            .ok_or_else(|| format!("{} contains no validator keys", checkpoint.path.display()))?,
        None => {
            let listed: Vec<String> = attestation.validators.iter().map(|it| it.key.clone()).collect();
            Keys::parse(&listed, 0).map_err(|reason| format!("its validator keys are malformed: {reason}"))?
        }
    };
    let held = KeyState {
        value: &attestation.value,
        create_revision: attestation.create_revision,
        mod_revision: attestation.mod_revision,
        version: attestation.version,
    };
    let text = AttestedText::new(&attestation.cluster_id, nonce, key, attestation.exists.then_some(held));
    let signatures = attestation.validators.iter().map(|it| &it.signature[..]);
    let signatures: Vec<&[u8]> = signatures.filter(|it| !it.is_empty()).take(SIGNATURES_MAX).collect();
    let verified = text.verify(&keys, &signatures);
    verified.map(drop).map_err(|(signed, needed)| format!("{signed} validators signed it, but {needed} are required"))
}

/// Returns whether the attestation lists a validator whose key is not pinned.
fn has_unpinned_validators(attestation: &v1::Attestation, checkpoint: &EvidenceFile) -> bool {
    let pinned = checkpoint.evidence.keys.iter().flat_map(Keys::all);
    attestation.validators.iter().any(|listed| pinned.clone().all(|key| key.to_string() != listed.key))
}

impl VerifyOption {
    /// Reads a key and verifies the response. Returns `None` if the validators attest that the key does not exist.
    pub async fn get(self, connection: &Connection, key: Vec<u8>) -> Result<Option<v1::Item>, Failure> {
        let trusted = self.trust.map(EvidenceFile::load).transpose()?;
        let request = v1::AttestRequest { key: key.into(), nonce: idempotency_key()?, timeout_ms: 0 };
        let call = connection.call(Repeat::Read, |channel, timeout_ms| {
            let request = v1::AttestRequest { timeout_ms, ..request.clone() };
            async move { Connection::trust(channel).attest(request).await }
        });
        let attestation = call.await?.into_inner();
        verify(&attestation, &request.key, &request.nonce, trusted.as_ref()).map_err(|reason| {
            let message = format!("cannot verify the response from {}: {reason}", connection.endpoint());
            if trusted.as_ref().is_some_and(|checkpoint| has_unpinned_validators(&attestation, checkpoint)) {
                return Failure::ProofUnavailable(format!("{message}; {UNKNOWN_VALIDATORS}"));
            }
            Failure::InvalidProof(format!("{message}\nTry another node with --endpoint."))
        })?;
        if trusted.is_none() {
            output::to_stderr(
                "note: the validator keys came from the responding node. To avoid trusting a single node, save them \
                 once and pass the file:\n      maree-db-cli tamperlock checkpoint FILE; maree-db-cli get --verify \
                 --trust FILE KEY\n",
            );
        }
        Ok(attestation.exists.then_some(v1::Item {
            expires_unix_ms: 0,
            lease: 0,
            on_expiry: None,
            key: request.key,
            value: attestation.value,
            create_revision: attestation.create_revision,
            mod_revision: attestation.mod_revision,
            version: attestation.version,
            ..v1::Item::default()
        }))
    }
}
