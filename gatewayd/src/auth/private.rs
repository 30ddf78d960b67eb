//! The secrets that are stored with the policy, and never leave the cluster. [`v1::Policy`](mareedb_api::v1::Policy) has
//! no such fields, so no export, backup or response can contain them, and no import can set them (ETCD-10).

use super::password::random;
use crate::text::hex;
use mareedb_api::{ApiError, ErrorCode};
use mareedb_ipc::world::wall_ms;
use mareedb_tls::issue::{Issued, Subject};
use prost::Message;
use std::time::{Duration, SystemTime};

const AUTHORITY_LIFETIME: Duration = Duration::from_hours(30 * 365 * 24);

#[derive(Clone, PartialEq, Message)]
#[prost(skip_debug)]
struct Authority {
    #[prost(string, tag = "1")]
    certificate: String,
    #[prost(string, tag = "2")]
    key: String,
}

#[derive(Clone, PartialEq, Message)]
#[prost(skip_debug)]
pub(crate) struct Private {
    /// The key that signs login tokens. A policy that was written by release 0.2.0 has none.
    #[prost(bytes = "vec", optional, tag = "7")]
    pub(super) login_key: Option<Vec<u8>>,
    /// The CA of the nodes' server certificates, followed by its successor during a rotation.
    #[prost(message, repeated, tag = "10")]
    authorities: Vec<Authority>,
}

/// A change to the cluster's CAs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Rotation {
    /// Create the first CA if there is none.
    None,
    /// Add a second CA.
    Start,
    /// Drop the first CA.
    Finish,
}

impl Private {
    /// Returns the CA from which nodes issue their certificates.
    pub(crate) fn authority(&self) -> Option<Issued> {
        self.authorities.first().map(|it| Issued { certificate: it.certificate.clone(), key: it.key.clone() })
    }

    /// Returns the certificates that clients need to trust, as PEM.
    pub(crate) fn certificates(&self) -> String {
        self.authorities.iter().map(|it| it.certificate.as_str()).collect()
    }

    /// Generates the login key if there is none.
    pub(crate) fn complete(&mut self) {
        self.login_key.get_or_insert_with(|| random::<32>().into());
    }

    pub(crate) fn rotate(&mut self, rotation: Rotation, cluster: &str) -> Result<(), ApiError> {
        if rotation == Rotation::Finish && self.authorities.len() > 1 {
            self.authorities.remove(0);
        }
        while self.authorities.len() <= usize::from(rotation == Rotation::Start) {
            // Two CAs of the same cluster must have different names.
            let name = format!("CA {}", hex(&random::<4>()));
            let now = SystemTime::UNIX_EPOCH + Duration::from_millis(wall_ms());
            let Issued { certificate, key } = Subject { name: &name, cluster, valid: now..now + AUTHORITY_LIFETIME }
                .authority()
                .map_err(|error| ApiError::new(ErrorCode::NotReady, format!("cannot create a CA: {error}")))?;
            self.authorities.push(Authority { certificate, key });
        }
        Ok(())
    }
}
