//! The names that items of this crate had in release 0.2.0.

use crate::{PemError, PemFile};
use rustls::Error;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use std::io::{self, Read, Write};

/// The former name of [`PemFile`].
#[deprecated(note = "use `PemFile`")]
pub type Bundle = PemFile;

/// The former name of [`PemError`].
// Unlike a type alias, a re-export lets a program import the variants.
pub use crate::PemError as Unfit;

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

/// The former name of [`server_certificates`](crate::server_certificates).
///
/// # Errors
/// Returns an error if the server presents no certificate.
#[deprecated(note = "use `server_certificates`")]
pub fn shown_by(stream: &mut (impl Read + Write), host: &str) -> io::Result<Vec<CertificateDer<'static>>> {
    crate::server_certificates(stream, host)
}

/// The former name of [`tls_error`](crate::tls_error).
#[deprecated(note = "use `tls_error`")]
pub fn failure(error: &io::Error) -> Option<&Error> {
    crate::tls_error(error)
}

/// The former name of [`is_plaintext`](crate::is_plaintext).
#[deprecated(note = "use `is_plaintext`")]
pub fn is_plain(error: &Error) -> bool {
    crate::is_plaintext(error)
}
