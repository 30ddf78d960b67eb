//! Displays the certificates in a file, or those that a node presents to clients.

use crate::failure::{Exit, Failure};
use crate::output::{self, Format, readable};
use crate::table::aligned;
use mareedb_api::time;
use mareedb_client::{TLS_FAILS, read_pem_file};
use mareedb_tls::Certificate;
use mareedb_tls::rustls::pki_types::CertificateDer;
use serde::Serialize;
use std::io;
use std::net::{IpAddr, TcpStream, ToSocketAddrs};
use std::path::Path;
use x509_parser::extensions::GeneralName;
use x509_parser::parse_x509_certificate;

/// The displayed details of a certificate.
#[derive(Serialize)]
pub struct CertificateInfo {
    /// The file or endpoint that the certificate came from.
    source: String,
    /// The node or user identity as a URI, or the X.509 subject if there is none.
    names: String,
    pub is_ca: bool,
    addresses: Vec<String>,
    issuer: String,
    expires_unix_ms: u64,
    pub sha256: String,
    /// SHA-256 fingerprint of the certificate that this one replaced.
    #[serde(skip_serializing_if = "Option::is_none")]
    replaces_sha256: Option<String>,
}

impl CertificateInfo {
    pub fn replacing(self, replaces_sha256: Option<String>) -> CertificateInfo {
        CertificateInfo { replaces_sha256, ..self }
    }
}

/// Returns the host names and IP addresses for which a certificate is valid.
pub fn addresses(der: &CertificateDer<'_>) -> Vec<String> {
    let parsed = parse_x509_certificate(der).ok();
    let names = parsed.as_ref().and_then(|(_, it)| it.subject_alternative_name().ok()?);
    let address = |name: &GeneralName<'_>| match *name {
        GeneralName::DNSName(name) => Some(readable(name.as_bytes())),
        GeneralName::IPAddress(bytes) => {
            let (ipv4, ipv6) =
                (<[u8; 4]>::try_from(bytes).map(IpAddr::from), <[u8; 16]>::try_from(bytes).map(IpAddr::from));
            ipv4.or(ipv6).ok().map(|address| address.to_string())
        }
        _ => None,
    };
    names.iter().flat_map(|names| &names.value.general_names).filter_map(address).collect()
}

fn describe<'a>(
    source: &str,
    all: impl Iterator<Item = &'a CertificateDer<'static>>,
) -> Result<Vec<CertificateInfo>, Failure> {
    let info = |der| {
        let (read, (_, parsed)) = (Certificate::read(der)?, parse_x509_certificate(der).ok()?);
        let names = read.identity.map_or_else(|| parsed.subject().to_string(), |it| it.to_string());
        Some(CertificateInfo {
            source: source.into(),
            names: readable(names.as_bytes()),
            is_ca: parsed.is_ca(),
            addresses: addresses(der),
            issuer: readable(parsed.issuer().to_string().as_bytes()),
            expires_unix_ms: read.expires_unix_s.saturating_mul(1_000),
            sha256: read.fingerprint,
            replaces_sha256: None,
        })
    };
    let all: Option<Vec<CertificateInfo>> = all.map(info).collect();
    all.filter(|all| !all.is_empty()).ok_or_else(|| {
        Failure::Local(format!(
            "{source} contains no certificate, or one that is not X.509 version 3\n       \
             Use an X.509 version 3 certificate in PEM format."
        ))
    })
}

/// Reads the certificates in a file, starting with the one that matches its private key.
pub fn from_file(path: &Path) -> Result<Vec<CertificateInfo>, Failure> {
    describe(&path.strip_prefix(".").unwrap_or(path).display().to_string(), read_pem_file(path)?.0.certificates())
}

fn fetch_from_node(endpoint: &str) -> io::Result<Vec<CertificateDer<'static>>> {
    let mut connected = Err(io::ErrorKind::AddrNotAvailable.into());
    for address in endpoint.to_socket_addrs()? {
        connected = connected.or_else(|_| TcpStream::connect_timeout(&address, crate::TIMEOUT));
    }
    let mut stream = connected?;
    stream.set_read_timeout(Some(crate::TIMEOUT))?;
    mareedb_tls::server_certificates(&mut stream, crate::address::bare_host(endpoint))
}

/// Formats a table with one row per certificate.
pub fn table(all: &[CertificateInfo]) -> String {
    let row = |it: &CertificateInfo| {
        vec![
            it.source.clone(),
            it.names.clone(),
            format!("{:.10}", time::show(it.expires_unix_ms)),
            it.addresses.join(", "),
        ]
    };
    let header = ["FILE", "NAMES", "UNTIL", "ADDRESSES"].map(str::to_owned).to_vec();
    aligned(&[header].into_iter().chain(all.iter().map(row)).collect::<Vec<_>>())
}

fn render(it: &CertificateInfo) -> String {
    let left = match it.expires_unix_ms.checked_sub(crate::now_ms()) {
        Some(ms) => format!("{} days left", ms / 86_400_000),
        None => "expired".into(),
    };
    let lines = [
        (if it.is_ca { "CA:" } else { "Names:" }, it.names.clone()),
        ("Addresses:", it.addresses.join(", ")),
        ("Issuer:", it.issuer.clone()),
        ("Until:", format!("{} ({left})", time::show(it.expires_unix_ms))),
        ("SHA-256:", it.sha256.clone()),
    ];
    let lines = lines.into_iter().filter(|(_, value)| !value.is_empty());
    aligned(&lines.map(|(name, value)| vec![name.into(), value]).collect::<Vec<_>>())
}

pub fn run(source: &str, format: Format) -> Result<Exit, Failure> {
    // Avoid resolving a file name as a host name.
    let all = if Path::new(source).exists() || !source.contains(':') && source.parse::<IpAddr>().is_err() {
        from_file(Path::new(source))?
    } else {
        let endpoint = crate::config::endpoint(source)?;
        let presented = fetch_from_node(&endpoint).map_err(|error| match mareedb_tls::tls_error(&error) {
            Some(reason) => Failure::Local(format!("{endpoint}: {TLS_FAILS}{}", mareedb_tls::explain(reason))),
            None => Failure::NoConnection(vec![(endpoint.clone(), error.to_string())]),
        })?;
        describe(&endpoint, presented.iter())?
    };
    match format {
        Format::Json => output::json(&all),
        Format::Table => output::bytes(all.iter().map(render).collect::<Vec<_>>().join("\n").as_bytes()),
    }
}
