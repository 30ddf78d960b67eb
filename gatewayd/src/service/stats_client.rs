//! Requests the statistics of other nodes over gRPC, and bounds the size of their responses.

use crate::diagnostics::NodeReport;
use crate::limits::decoding::{ElementLimit, LimitedCodec};
use crate::router::Router;
use crate::tls::Method;
use hyper_util::rt::TokioIo;
use mareedb_api::v1;
use mareedb_api::values::AuthMode;
use mareedb_ipc::world::wall_ms;
use mareedb_ipc::{BOUNDS_US, Role, SAMPLE_BYTES_MAX};
use prost::Message;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::{Channel, Endpoint};

/// Maximum time to wait for a response.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(900);
/// Maximum response size, which fits all samples of a series plus the last hour's samples of many nodes.
const RESPONSE_BYTES_MAX: usize = 16 << 20;
const _: () = assert!(2_160 * SAMPLE_BYTES_MAX * 4 < RESPONSE_BYTES_MAX);

/// The limits on a response's size and number of parts in BFT mode, where a node is never asked for the statistics of
/// other nodes (BFT-14).
const BFT_RESPONSE_BYTES_MAX: usize = 3 << 20;
const BFT_PARTS_MAX: usize = 100_000;
/// A nesting depth that exceeds that of any valid response.
const DEPTH: u32 = 6;
const _: () = assert!(2_160 * SAMPLE_BYTES_MAX + REMAINDER_BYTES_MAX < BFT_RESPONSE_BYTES_MAX);

/// Maximum size of one part of a slow request's trace. Its key takes at most 400 bytes, and each step about 30.
const SLOW_PART_BYTES_MAX: usize = 2 << 10;
const SLOW_STEPS_MAX: usize = 64;
/// Maximum size of a journal.
const JOURNAL_BYTES_MAX: usize = 256 << 10;
/// Maximum size of the rest of a response, which describes daemons, rings and replicas.
const REMAINDER_BYTES_MAX: usize = 256 << 10;
/// The limits on a daemon's name and threads. The overview repeats the name for each thread (BFT-14).
const DAEMON_NAME_BYTES_MAX: usize = 64;
const THREADS_MAX: usize = 1_024;
/// Maximum number of a node's certificates, each of which can become a finding (BFT-14).
const CERTIFICATES_MAX: usize = 64;

#[derive(Clone)]
pub(crate) struct Client {
    grpc: Grpc<Channel>,
    parts: ElementLimit,
}

/// Queries whether a node that is not yet a member requires authentication. Returns `None` if it does not report that.
pub(crate) async fn new_node_requires_auth(router: &Router, addr: &str) -> Option<bool> {
    let request = v1::VitalsRequest { slow_since_unix_ms: u64::MAX, ..v1::VitalsRequest::default() };
    match query_stats(&mut client(router, addr, None, router.peers().tls.methods()[0])?, request).await {
        Ok(report) => Some(report.stats.status?.security?.auth_mode == AuthMode::Closed.as_str()),
        // That node does not know this one as a member, so a denial means that it requires credentials.
        Err(StatsError::Denied) => Some(true),
        Err(StatsError::NoResponse) => None,
    }
}

/// Creates a client that connects on first use, as this node. It accepts only a member, unless `name` is `None`.
pub(crate) fn client(router: &Router, addr: &str, name: Option<&str>, method: Method) -> Option<Client> {
    let (peers, node) = (router.shared_peers(), Arc::new((addr.to_owned(), name.map(str::to_owned))));
    let endpoint = Endpoint::from_shared(format!("http://{addr}")).ok()?;
    let connect = tower::service_fn(move |_| {
        let (peers, node) = (peers.clone(), node.clone());
        async move {
            let (addr, name) = &*node;
            let stream = TcpStream::connect(addr).await?;
            stream.set_nodelay(true)?;
            let (stream, proven) = peers.tls.connect(stream, method, &[]).await?;
            let is_named = |name| peers.tls.is_member(&proven, std::iter::once(name));
            let is_unverifiable = proven.certificate.is_none() && peers.tls.is_upgrading();
            match name.as_ref().is_none_or(is_named) || is_unverifiable {
                true => Ok(TokioIo::new(stream)),
                false => Err(std::io::Error::other("another node responds at the member's address")),
            }
        }
    });
    let channel = endpoint.connect_timeout(RESPONSE_TIMEOUT).connect_with_connector_lazy(connect);
    let (bytes_max, parts_max) =
        if router.is_bft() { (BFT_RESPONSE_BYTES_MAX, BFT_PARTS_MAX) } else { (RESPONSE_BYTES_MAX, usize::MAX) };
    Some(Client {
        grpc: Grpc::new(channel).max_decoding_message_size(bytes_max),
        parts: ElementLimit { max: parts_max, depth: DEPTH, code: mareedb_api::ErrorCode::BadRequest },
    })
}

/// Queries all other members concurrently. Returns each member's name and its response, if any.
pub(crate) async fn query_other_members(
    router: &Router,
    request: v1::VitalsRequest,
) -> Vec<(String, Option<v1::VitalsResponse>)> {
    // Just after consensusd has restarted, the view lists only the initial members.
    let Some(view) = router.calls().last_complete_view().or_else(|| router.view()) else {
        return Vec::new();
    };
    let others = view.members.iter().filter(|member| Some(member.id) != view.me.id);
    let responses = others.map(|member| {
        let client = client(router, &member.addr, Some(&member.name), router.peers().method(&member.addr))
            .filter(|_| member.online);
        let (name, request) = (member.name.clone(), request.clone());
        async move {
            let report = match client {
                Some(mut client) => query_stats(&mut client, request).await.ok(),
                None => None,
            };
            (name, report.map(|report| report.stats))
        }
    });
    futures::future::join_all(responses.collect::<Vec<_>>()).await
}

/// The reason why a node returned no statistics.
pub(crate) enum StatsError {
    /// The node requires credentials.
    Denied,
    NoResponse,
}

pub(crate) async fn query_stats(client: &mut Client, request: v1::VitalsRequest) -> Result<NodeReport, StatsError> {
    let started = Instant::now();
    let (includes_others, includes_journal) = (request.others, request.journal_since_unix_ms.is_some());
    let read = async {
        client.grpc.ready().await.map_err(|error| tonic::Status::unavailable(error.to_string()))?;
        let path = PathAndQuery::from_static("/mareedb.v1.Vitals/Read");
        let mut response: v1::VitalsResponse =
            client.grpc.unary(tonic::Request::new(request), path, LimitedCodec::new(client.parts)).await?.into_inner();
        response.others.retain(|_| includes_others);
        response.journal.take_if(|_| !includes_journal);
        Ok::<_, tonic::Status>(response)
    };
    match timeout(RESPONSE_TIMEOUT, read).await {
        Ok(Ok(response)) => Ok(NodeReport {
            stats: bounded(response).ok_or(StatsError::NoResponse)?,
            at_ms: wall_ms(),
            round_trip_us: u64::try_from(started.elapsed().as_micros()).unwrap_or(u64::MAX),
        }),
        Ok(Err(status)) if matches!(status.code(), tonic::Code::Unauthenticated | tonic::Code::PermissionDenied) => {
            Err(StatsError::Denied)
        }
        _ => Err(StatsError::NoResponse),
    }
}

/// Drops the parts of a response that no correct node would send, which bounds the memory used to store and process it.
/// Returns `None` if the whole response is invalid.
fn bounded(mut stats: v1::VitalsResponse) -> Option<v1::VitalsResponse> {
    let (mut samples, mut slow, mut others) =
        (std::mem::take(&mut stats.samples), std::mem::take(&mut stats.slow), std::mem::take(&mut stats.others));
    let journal = stats.journal.take().filter(|journal| journal.encoded_len() <= JOURNAL_BYTES_MAX);
    if stats.encoded_len() > REMAINDER_BYTES_MAX {
        return None;
    }
    if let Some(status) = &mut stats.status {
        bound_status(status);
    }
    samples.retain(is_valid);
    slow.retain(|part| part.encoded_len() <= SLOW_PART_BYTES_MAX && part.steps.len() <= SLOW_STEPS_MAX);
    // BFT-14: a string that is encoded twice keeps the capacity of its longer value, but its copy does not.
    let slow = slow.as_slice().to_vec();
    for node in &mut others {
        node.samples.retain(is_valid);
    }
    Some(v1::VitalsResponse { samples, slow, others, journal, ..stats })
}

/// Shortens the lists whose items take far more memory in an overview or a diagnosis than in the response.
fn bound_status(status: &mut v1::NodeStatusResponse) {
    status.daemons.retain(|daemon| daemon.name.len() <= DAEMON_NAME_BYTES_MAX);
    status.daemons.truncate(Role::DAEMONS.len());
    for daemon in &mut status.daemons {
        daemon.threads.truncate(THREADS_MAX);
    }
    if let Some(security) = &mut status.security
        && security.needed_certificates.len() > CERTIFICATES_MAX
    {
        security.needed_certificates.sort_by_key(|certificate| certificate.expires_unix_ms);
        security.needed_certificates.truncate(CERTIFICATES_MAX);
    }
}

/// Whether a correct node could have recorded this sample.
fn is_valid(sample: &v1::Sample) -> bool {
    let first = usize::try_from(sample.first_bucket).unwrap_or(usize::MAX);
    let end = first.saturating_add(sample.write_counts.len());
    // The last bucket has no upper bound.
    end <= BOUNDS_US.len() + 1 && sample.encoded_len() <= SAMPLE_BYTES_MAX
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bft_14_a_slow_part_does_not_keep_the_memory_of_an_overwritten_field() {
        let encoded = |key: String| v1::SlowPart { key, ..v1::SlowPart::default() }.encode_to_vec();
        let twice = [encoded("k".repeat(1 << 20)), encoded("k".into())].concat();
        let slow = vec![v1::SlowPart::decode(&twice[..]).unwrap()];
        let stats = bounded(v1::VitalsResponse { slow, ..v1::VitalsResponse::default() }).unwrap();
        assert_eq!(stats.slow[0].key, "k");
        assert!(stats.slow[0].key.capacity() <= SLOW_PART_BYTES_MAX);
    }

    fn bounded_status(status: v1::NodeStatusResponse) -> v1::NodeStatusResponse {
        let stats = v1::VitalsResponse { status: Some(status), ..v1::VitalsResponse::default() };
        bounded(stats).unwrap().status.unwrap()
    }

    #[test]
    fn bft_14_the_daemons_and_threads_of_a_report_are_bounded() {
        let daemon = |name: String, threads: usize| v1::Daemon {
            name,
            threads: vec![v1::Thread { name: String::new(), cpu_permille: 10 }; threads],
            ..v1::Daemon::default()
        };
        let mut daemons = vec![daemon("d".repeat(100_000), 1), daemon("gatewayd".into(), 30_000)];
        daemons.resize(1_000, daemon("storaged".into(), 1));
        let status = bounded_status(v1::NodeStatusResponse { daemons, ..v1::NodeStatusResponse::default() });
        let kept: Vec<_> = status.daemons.iter().map(|it| (it.name.as_str(), it.threads.len())).collect();
        assert_eq!(kept, [("gatewayd", THREADS_MAX), ("storaged", 1), ("storaged", 1)]);
    }

    #[test]
    fn bft_14_a_report_keeps_only_the_certificates_that_expire_first() {
        let certificate = |expires_unix_ms| v1::NeededCertificate { expires_unix_ms, ..Default::default() };
        let needed_certificates = (1..=30_000).rev().map(certificate).collect();
        let security = Some(v1::Security { needed_certificates, ..v1::Security::default() });
        let status = bounded_status(v1::NodeStatusResponse { security, ..v1::NodeStatusResponse::default() });
        let kept = status.security.unwrap().needed_certificates;
        assert_eq!((kept.len(), kept[0].expires_unix_ms), (CERTIFICATES_MAX, 1));
    }
}
