//! Builds a node's TLS configurations from the files that its settings name.

use crate::NodeCertificate;
use crate::client_configs::PortConfigs;
use crate::etcd_port::EtcdPort;
use crate::pem_file::{KeyProblem, pem_error};
use crate::verify::ClientVerifier;
use crate::{NodeTls, PemError, PemFile};
use mareedb_planted::planted;
use rustls::pki_types::CertificateDer;
use std::collections::BTreeMap;

/// The contents of a node's certificate files, by the name of their setting, such as `tls.file`.
pub type Files = BTreeMap<String, Vec<u8>>;

/// The reason why a set of [`Files`] is unusable.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct FileError {
    /// The setting that names the unusable file.
    pub setting: &'static str,
    /// What is wrong with the file.
    pub reason: PemError,
}

fn blame(setting: &'static str) -> impl Fn(PemError) -> FileError {
    move |reason| FileError { setting, reason }
}

/// Parses a certificate with its chain. Its key is in the same file, unless `key_setting` names another.
fn with_key(files: &Files, setting: &'static str, key_setting: &'static str) -> Result<Option<PemFile>, FileError> {
    let Some(bytes) = files.get(setting) else { return Ok(None) };
    let Some(key) = files.get(key_setting) else {
        let file = PemFile::parse(bytes).map_err(blame(setting))?;
        let reason = format!("has no private key: concatenate the key and the certificate, or set {key_setting}");
        return match file.own() {
            Ok(_) => Ok(Some(file)),
            Err(PemError::Version1) => Err(blame(setting)(PemError::Version1)),
            Err(_) => Err(blame(setting)(pem_error(reason))),
        };
    };
    let key = PemFile::private_key(key).map_err(blame(key_setting))?;
    let certificates = PemFile::all_certificates(bytes).map_err(blame(setting))?;
    PemFile::with_key(certificates, &key).map(Some).map_err(|problem| match problem {
        KeyProblem::Unsupported => blame(key_setting)(problem.into()),
        KeyProblem::NoCertificate => {
            blame(setting)(pem_error(format!("has no certificate that matches the key in {key_setting}")))
        }
    })
}

/// Parses a file of CA certificates, which must contain a usable one.
fn authorities(files: &Files, setting: &'static str) -> Result<Option<Vec<CertificateDer<'static>>>, FileError> {
    let parse = |bytes: &Vec<u8>| {
        let authorities = PemFile::parse(bytes)?.authorities;
        crate::roots(&authorities).map(|_| authorities)
    };
    files.get(setting).map(parse).transpose().map_err(blame(setting))
}

impl NodeTls {
    /// Validates the certificate files of node `name`, and builds its configurations. Without `tls.file`, these present
    /// `generated`, the certificate from the cluster's own CA. That CA identifies neither nodes nor users.
    ///
    /// # Errors
    /// Returns an error if a file is unusable, or if the files do not belong together.
    pub fn from_files(
        files: &Files,
        generated: Option<&PemFile>,
        cluster: &str,
        name: &str,
        now_unix_s: u64,
    ) -> Result<NodeTls, FileError> {
        let mut file = with_key(files, "tls.file", "tls.key_file")?;
        // The chain in `tls.file` is then only presented, and adds nothing to the trusted CAs.
        if let (Some(file), Some(trusted)) = (&mut file, authorities(files, "tls.ca_file")?) {
            file.authorities = trusted;
        }
        let parse_public = |bytes: &Vec<u8>| PemFile::parse(bytes).and_then(|it| it.own().map(drop).map(|()| it));
        let public = files.get("tls.public_file").map(parse_public).transpose().map_err(blame("tls.public_file"))?;
        let for_etcd = with_key(files, "etcd.cert_file", "etcd.key_file")?;
        // SEC-18: these CAs are given only to the etcd port.
        let client_cas = authorities(files, "etcd.client_ca_file")?;
        planted!(ClientCaAdmitsNodes => for file in file.iter_mut() {
            file.authorities.extend(client_cas.iter().flatten().cloned());
        });

        let own = file.as_ref().map(|file| NodeCertificate::new(file, cluster, name, now_unix_s));
        let own = own.transpose().map_err(blame("tls.file"))?;
        let trusted = own.as_ref().map_or(&[][..], |own| &own.authorities);
        let (presented, public) = (file.as_ref().or(generated), public.as_ref());
        let configs = ClientVerifier::trusting(trusted).and_then(|it| PortConfigs::new(presented, public, &it));
        let has_etcd_files = for_etcd.is_some() || client_cas.is_some();
        let etcd = has_etcd_files.then(|| EtcdPort::new((presented, public), trusted, for_etcd.as_ref(), client_cas));
        Ok(NodeTls {
            own,
            public: public.map(PemFile::server_validity).transpose().map_err(blame("tls.public_file"))?,
            configs: configs.map_err(blame("tls.file"))?,
            etcd: etcd.transpose().map_err(blame("etcd.cert_file"))?,
        })
    }
}
