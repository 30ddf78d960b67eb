//! Creates certificates as kubeadm and cert-manager do: in separate files, named by a common name, with any key format.

use mareedb_client::{Credentials, Security};
use mareedb_testbed::cluster::Node;
use mareedb_testbed::tls::{Authority, set_security};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, SanType, SigningKey};
use std::fs;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, SystemTime};

/// The algorithm and the encoding of a private key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyFormat {
    RsaPkcs1,
    RsaPkcs8,
    EcdsaSec1,
    EcdsaPkcs8,
}

fn openssl(arguments: &str, file: &Path) {
    let output = Command::new("openssl").args(arguments.split(' ')).arg(file).output().expect("openssl should run");
    assert!(output.status.success(), "{output:?}");
}

/// Generates a key, and writes it to `file`.
fn write_key(format: KeyFormat, file: &Path) -> KeyPair {
    let algorithm = match format {
        KeyFormat::RsaPkcs1 | KeyFormat::RsaPkcs8 => "RSA -pkeyopt rsa_keygen_bits:2048",
        KeyFormat::EcdsaSec1 | KeyFormat::EcdsaPkcs8 => "EC -pkeyopt ec_paramgen_curve:P-256",
    };
    let pkcs8 = file.with_extension("pkcs8");
    openssl(&format!("genpkey -algorithm {algorithm} -out"), &pkcs8);
    let text = fs::read_to_string(&pkcs8).unwrap();
    match format {
        KeyFormat::RsaPkcs8 | KeyFormat::EcdsaPkcs8 => fs::write(file, &text).unwrap(),
        _ => openssl(&format!("pkey -traditional -in {} -out", pkcs8.display()), file),
    }
    KeyPair::from_pem(&text).unwrap()
}

/// Writes a key to `file`, followed by a self-signed certificate of X.509 version 1.
pub fn write_version_1(format: KeyFormat, file: &Path) {
    let key = write_key(format, file);
    let certificate = subject("client", YEAR).self_signed(&key).unwrap();
    // Recent versions of the libraries write only version 3. Without extensions, the version field is the difference.
    let element = |tag: u8, content: &[u8]| match u16::try_from(content.len()).unwrap().to_be_bytes() {
        [0, short @ ..=0x7f] => [&[tag, short], content].concat(),
        [0, low] => [&[tag, 0x81, low], content].concat(),
        [high, low] => [&[tag, 0x82, high, low], content].concat(),
    };
    let (mut fields, mut rest) = (Vec::new(), split_element(split_element(certificate.der()).1).1);
    while !rest.is_empty() {
        let field = split_element(rest).0;
        fields.push(field);
        rest = &rest[field.len()..];
    }
    let signed = element(0x30, &fields[1..7].concat());
    let signature = element(0x03, &[&[0], &key.sign(&signed).unwrap()[..]].concat());
    let der = file.with_extension("der");
    fs::write(&der, element(0x30, &[&signed[..], fields[2], &signature].concat())).unwrap();
    let pem = file.with_extension("crt");
    openssl(&format!("x509 -inform DER -in {} -out", der.display()), &pem);
    fs::write(file, [fs::read(file).unwrap(), fs::read(pem).unwrap()].concat()).unwrap();
}

/// Returns the encoding and the content of the first DER element.
fn split_element(bytes: &[u8]) -> (&[u8], &[u8]) {
    let (header, length) = match bytes[1] {
        0x81 => (3, usize::from(bytes[2])),
        0x82 => (4, usize::from(u16::from_be_bytes([bytes[2], bytes[3]]))),
        short => (2, usize::from(short)),
    };
    (&bytes[..header + length], &bytes[header..header + length])
}

/// Returns the parameters of a certificate that was issued a year ago and stays valid for `left`.
pub fn subject(common_name: &str, left: Duration) -> CertificateParams {
    let now = rcgen::date_time_ymd(1970, 1, 1) + SystemTime::UNIX_EPOCH.elapsed().unwrap();
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, common_name);
    (params.not_before, params.not_after) = (now - YEAR, now + left);
    params
}

/// The usual lifetime of a certificate.
pub const YEAR: Duration = Duration::from_secs(365 * 86_400);

/// Adds IP addresses and URIs to a certificate.
pub fn with_names(mut params: CertificateParams, hosts: &[Ipv4Addr], uris: &[&str]) -> CertificateParams {
    params.subject_alt_names.extend(hosts.iter().map(|host| SanType::IpAddress((*host).into())));
    params.subject_alt_names.extend(uris.iter().map(|uri| SanType::URI((*uri).try_into().unwrap())));
    params
}

/// A CA that knows nothing of Maree-DB.
pub struct ForeignCa {
    dir: PathBuf,
    issuer: CertifiedIssuer<'static, KeyPair>,
    /// The intermediate certificates that follow each certificate of this CA.
    chain: String,
}

fn authority(name: &str) -> CertificateParams {
    let mut params = subject(name, 10 * YEAR);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params
}

impl ForeignCa {
    /// Creates a root CA with an RSA key, whose certificate is `ca.crt` in `dir`.
    pub fn new(dir: &Path) -> ForeignCa {
        let key = write_key(KeyFormat::RsaPkcs1, &dir.join("ca.key"));
        let issuer = CertifiedIssuer::self_signed(authority("etcd-ca"), key).unwrap();
        fs::write(dir.join("ca.crt"), issuer.pem()).unwrap();
        ForeignCa { dir: dir.to_owned(), issuer, chain: String::new() }
    }

    /// Creates a CA below this one.
    pub fn intermediate(&self) -> ForeignCa {
        let key = KeyPair::generate().unwrap();
        let issuer = CertifiedIssuer::signed_by(authority("intermediate"), key, &self.issuer).unwrap();
        ForeignCa { dir: self.dir.clone(), chain: issuer.pem() + &self.chain, issuer }
    }

    /// Returns the path of a file in the CA's directory.
    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    /// Writes `NAME.crt` and `NAME.key`. Also writes both to `NAME.pem`, and returns that path.
    pub fn issue(&self, name: &str, params: &CertificateParams, format: KeyFormat) -> PathBuf {
        let [certificate_file, key_file, both] = ["crt", "key", "pem"].map(|kind| self.path(&format!("{name}.{kind}")));
        let chain = params.signed_by(&write_key(format, &key_file), &self.issuer).unwrap().pem() + &self.chain;
        fs::write(certificate_file, &chain).unwrap();
        fs::write(&both, fs::read_to_string(key_file).unwrap() + &chain).unwrap();
        both
    }

    /// Makes a node's etcd port present `server.crt` and accept this CA's clients. The testbed's clients then trust
    /// this CA beside `ours`.
    pub fn install(&self, node: &Node, ours: &Authority) {
        for (setting, name) in [("cert_file", "server.crt"), ("key_file", "server.key"), ("client_ca_file", "ca.crt")] {
            node.add_setting("etcd", &format!("{setting} = '{}'", self.path(name).display())).unwrap();
        }
        let both = [ours.file("ca"), self.path("ca.crt")].map(|file| fs::read_to_string(file).unwrap());
        fs::write(self.path("both.crt"), both.concat()).unwrap();
        let credentials = Credentials { ca: Some(self.path("both.crt")), ..Credentials::default() };
        set_security(node, &Security::new(&credentials).unwrap());
    }
}
