//! etcd's Watch call. A stream multiplexes any number of watches, each of which subscribes to the same kind of feed as
//! a native watch ([`crate::service::watch`]). A message is produced only when the transport asks for one, so a slow
//! client costs no more than its cursors.

mod create;
mod events;
mod progress;
mod ready;
mod reply;
mod requests;
mod stream;
#[cfg(test)]
mod tests;

pub(crate) use events::Part;
pub(crate) use reply::{EVENTS_FIELD, WatchReply};

use super::{EtcdError, EtcdService};
use crate::auth::Caller;
use crate::router::Router;
use crate::service::watch::{Feeds, WatchService};
use futures::stream::{BoxStream, unfold};
use futures::{StreamExt, TryStreamExt};
use mareedb_api::{ApiError, etcd as pb};
use requests::{Incoming, Requests};
use std::sync::Arc;
use stream::WatchStream;
use tokio::sync::Semaphore;

/// The watch id of a response that concerns all watches of a stream, or none.
const NO_WATCH: i64 = -1;
/// Maximum number of streams that assemble a message of a large revision at the same time.
const LARGE_MESSAGES_MAX: usize = 2;

/// The state that all watch streams of a node share.
pub(super) struct Watches {
    pub(super) feeds: Arc<Feeds>,
    /// Bounds the memory of large messages until they are complete and count against the watch budget.
    large_messages: Semaphore,
    /// The memory from which a message is sent in parts. Some JSON clients expect each message in one HTTP chunk, so
    /// this is as large as the budget allows. It is small in tests.
    held_bytes_max: usize,
}

impl Watches {
    pub(super) fn new(router: &Router, watches: &WatchService) -> Watches {
        Watches {
            feeds: watches.etcd_feeds.clone(),
            large_messages: Semaphore::new(LARGE_MESSAGES_MAX),
            held_bytes_max: if cfg!(test) { 2_000 } else { router.memory.sizes.watch_message },
        }
    }
}

/// Returns an error after which clients resume their watches on a new stream. Go's client gives up after any other
/// code, and after `no leader`.
fn interrupted(error: ApiError) -> EtcdError {
    EtcdError::Other(tonic::Code::Unavailable, error.message)
}

impl EtcdService {
    /// Serves a watch stream like [`Self::watch_replies`], for a caller that reads the events instead of encoding them.
    pub(crate) fn watch(
        self: &Arc<Self>,
        caller: Caller,
        requests: Incoming,
    ) -> BoxStream<'static, Result<(pb::WatchResponse, Part), EtcdError>> {
        self.watch_replies(caller, requests).map_ok(|(reply, part)| (reply.to_response(), part)).boxed()
    }

    /// Serves a watch stream. It outlives `requests`, and ends only after an error.
    pub(crate) fn watch_replies(
        self: &Arc<Self>,
        caller: Caller,
        requests: Incoming,
    ) -> BoxStream<'static, Result<(WatchReply, Part), EtcdError>> {
        let stream = Box::new(WatchStream::new(self.clone(), caller, Requests::new(requests)));
        let responses = unfold(Some(stream), |stream| async {
            let mut stream = stream?;
            let response = stream.next().await;
            let continues = response.is_ok();
            Some((response, continues.then_some(stream)))
        });
        responses.boxed()
    }
}
