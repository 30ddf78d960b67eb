//! The names under which the client library of release 0.2.0 exposed types of this crate.

use crate::{PemError, PemFile};
use rustls::pki_types::PrivateKeyDer;

/// The former name of [`PemFile`].
#[deprecated(note = "use `PemFile`")]
pub type Bundle = PemFile;

/// The former name of [`PemError`].
#[deprecated(note = "use `PemError`")]
pub type Unfit = PemError;

impl PemFile {
    /// The former name of [`PemFile::private_key`].
    ///
    /// # Errors
    /// See [`PemFile::private_key`].
    #[deprecated(note = "use `private_key`")]
    pub fn key_of(bytes: &[u8]) -> Result<PrivateKeyDer<'static>, PemError> {
        PemFile::private_key(bytes)
    }
}
