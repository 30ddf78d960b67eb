//! The certificate that a node issues to itself from the cluster's CA, and presents unless it has the operator's.

use mareedb_config::Config;
use mareedb_tls::PemFile;
use mareedb_tls::issue::{Issued, Subject};
use mareedb_tls::rustls::pki_types::ServerName;
use std::collections::BTreeSet;
use std::error::Error;
use std::net::IpAddr;
use std::time::{Duration, SystemTime};

const LIFETIME: Duration = Duration::from_hours(90 * 24);
const RENEWAL_AGE: Duration = Duration::from_hours(30 * 24);

/// What a certificate is issued from.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Order {
    /// The cluster's CA. Until there is one, the certificate is self-signed.
    pub(crate) authority: Option<Issued>,
    pub(crate) names: BTreeSet<String>,
}

/// Returns the names and addresses under which clients may reach this node.
pub(crate) fn own_names(config: &Config) -> BTreeSet<String> {
    let interfaces = nix::ifaddrs::getifaddrs().into_iter().flatten().filter_map(|it| {
        let address = it.address?;
        let v4 = address.as_sockaddr_in().map(|it| IpAddr::V4(it.ip()));
        Some(v4.or_else(|| Some(address.as_sockaddr_in6()?.ip().into()))?.to_string())
    });
    let machine = nix::unistd::gethostname().ok().and_then(|name| name.into_string().ok());
    let server = &config.server;
    let configured = server.advertise_addr.iter().chain([&server.listen_addr]).chain(&config.tls.names).cloned();
    let all =
        ["localhost".to_owned(), config.node_name()].into_iter().chain(machine).chain(configured).chain(interfaces);
    let is_usable = |name: &String| {
        ServerName::try_from(name.trim_start_matches("*.")).is_ok()
            && !name.parse().is_ok_and(|ip: IpAddr| ip.is_unspecified())
    };
    all.filter(is_usable).collect()
}

pub(super) struct ServerCertificate {
    pub(super) file: PemFile,
    order: Order,
    issued_at: SystemTime,
}

impl ServerCertificate {
    pub(super) fn issue(order: Order, cluster: &str, now: SystemTime) -> Result<ServerCertificate, Box<dyn Error>> {
        let issuer = order.authority.as_ref().map(Issued::issuer).transpose()?;
        let subject = Subject { name: "server", cluster, valid: now..now + LIFETIME };
        let Issued { certificate, key } =
            subject.issue(order.names.iter().cloned().collect(), None, issuer.as_ref())?;
        Ok(ServerCertificate { file: PemFile::parse((certificate + &key).as_bytes())?, order, issued_at: now })
    }

    /// Whether it has to be replaced. That is also the case if the clock was set back.
    pub(super) fn is_due(&self, order: &Order, now: SystemTime) -> bool {
        self.order != *order || !now.duration_since(self.issued_at).is_ok_and(|age| age < RENEWAL_AGE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_certificate_is_renewed_long_before_it_expires_and_when_its_names_change() {
        let mut config = Config::default();
        config.tls.names = vec!["db.example.com".into()];
        let (order, now) = (Order { authority: None, names: own_names(&config) }, SystemTime::now());
        assert!(["db.example.com", "localhost", "127.0.0.1"].iter().all(|name| order.names.contains(*name)));
        let issued = ServerCertificate::issue(order.clone(), "mareedb", now).unwrap();
        let day = Duration::from_hours(24);
        let times = [now - day, now, now + day * 29, now + day * 30];
        assert_eq!(times.map(|time| issued.is_due(&order, time)), [true, false, false, true]);
        assert!(issued.is_due(&Order { names: own_names(&Config::default()), ..order }, now));
    }
}
