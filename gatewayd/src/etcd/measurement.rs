//! Records a call in the native request metrics and in etcd's. Both share the same two readings of the clock.

use super::calls::{Call, Handler};
use super::json::grpc_type;
use crate::router::Router;
use crate::service::etcd::EtcdError;
use futures::FutureExt;
use std::ops::Deref;
use std::time::Instant;
use tonic::Code;

/// A call in progress. It is recorded when this is dropped, as cancelled unless it has an outcome.
///
/// A unary call borrows the router, because a reference count would be shared between all workers.
pub(super) struct Measurement<R: Deref<Target = Router>> {
    router: R,
    call: &'static Call,
    started: Instant,
    code: Code,
    native_code: &'static str,
}

impl<R: Deref<Target = Router>> Measurement<R> {
    pub(super) fn start(router: R, call: &'static Call) -> Measurement<R> {
        router.metrics.etcd_calls.count_start(call.index());
        Measurement { router, call, started: Instant::now(), code: Code::Cancelled, native_code: "CANCELLED" }
    }

    pub(super) fn set_outcome(&mut self, error: Option<&EtcdError>) {
        (self.code, self.native_code) = error.map_or((Code::Ok, "OK"), |error| (error.code(), error.label()));
    }
}

impl<R: Deref<Target = Router>> Drop for Measurement<R> {
    fn drop(&mut self) {
        let (metrics, took) = (&self.router.metrics, self.started.elapsed());
        metrics.etcd_calls.count_end(self.call.index(), self.code, took);
        // The native metrics count each watch and renewal instead of its stream.
        if !matches!(self.call.handler, Handler::Stream(_)) || grpc_type(self.call.method) != "bidi_stream" {
            metrics.count_request(self.call.operation.label(), self.native_code, took);
        }
    }
}

/// Awaits the only response of a call, and records it. An `async fn` would store the large future twice.
pub(super) fn measure<T>(
    router: &Router,
    call: &'static Call,
    response: impl Future<Output = Result<T, EtcdError>>,
) -> impl Future<Output = Result<T, EtcdError>> {
    let mut measurement = Measurement::start(router, call);
    response.map(move |response| {
        measurement.set_outcome(response.as_ref().err());
        response
    })
}
