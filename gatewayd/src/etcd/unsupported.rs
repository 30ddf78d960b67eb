//! Explains what to use instead of the parts of etcd's API that are not served.

use super::Format;
use super::calls::json_route;
use crate::service::etcd::EtcdError;
use tonic::Code;

/// The start of a gRPC method, the start of its JSON route, and its replacement. The first match applies.
const REPLACEMENTS: &[(&str, &str, &str)] = &[
    ("Maintenance/Downgrade", "maintenance/downgrade", "see docs/members.md for upgrades and rollbacks"),
    ("KV/RangeStream", "kv/rangestream", "RangeStream is available only over gRPC"),
];

/// Returns the error for a path that is not in the table of calls.
pub(super) fn explain(format: Format, path: &str, rest_port: u16) -> EtcdError {
    let replacement = REPLACEMENTS.iter().find(|(method, route, _)| match format {
        Format::Grpc => path.strip_prefix("/etcdserverpb.").is_some_and(|path| path.starts_with(method)),
        Format::Json => json_route(path).is_some_and(|path| path.starts_with(route)),
    });
    let advice = match (replacement, format) {
        (Some((.., advice)), _) => advice,
        (None, Format::Grpc) => "this port serves only the etcd calls that docs/etcd.md lists",
        (None, Format::Json) => {
            let message = format!(
                "unknown path: this port serves only etcd's v3 API, under /v3/. The console and Maree-DB's \
                 REST API are on port {rest_port}"
            );
            return EtcdError::Other(Code::NotFound, message);
        }
    };
    EtcdError::Other(Code::Unimplemented, format!("Maree-DB does not implement this call: {advice}"))
}
