//! Follows the leader of an election.

use super::queue::Queue;
use super::{EtcdError, WatchResponses, next_events, revision_of};
use futures::StreamExt;
use futures::stream::{BoxStream, try_unfold};
use mareedb_api::etcd as pb;
use mareedb_ipc::wire::Revision;
use pb::event::EventType;

struct Observer {
    queue: Queue,
    /// The leader that was last reported, or `None` while the queue is empty.
    leader: Option<pb::KeyValue>,
    /// The watch of the queue and its unprocessed events, or `None` if the leader must be read again.
    watch: Option<(WatchResponses, std::vec::IntoIter<pb::Event>)>,
}

impl Observer {
    async fn next(&mut self) -> Result<pb::LeaderResponse, EtcdError> {
        loop {
            let Some((responses, events)) = &mut self.watch else {
                // Boxed to keep idle observers small.
                match Box::pin(self.read_leader()).await? {
                    Some(response) => return Ok(response),
                    None => continue,
                }
            };
            let Some(event) = events.next() else {
                match next_events(responses).await? {
                    Some(more) => *events = more.into_iter(),
                    None => self.watch = None,
                }
                continue;
            };
            // The first key that is written to an empty queue becomes its leader.
            let is_leader = |kv: &pb::KeyValue| self.leader.as_ref().is_none_or(|leader| leader.key == kv.key);
            match (event.r#type(), event.kv.filter(is_leader)) {
                (_, None) => {}
                (EventType::Delete, Some(_)) => self.watch = None,
                // A transaction has deleted the leader's key and created it again, at the end of the queue.
                (EventType::Put, Some(kv)) if kv.version == 1 && self.leader.is_some() => self.watch = None,
                (EventType::Put, Some(kv)) => {
                    let header = self.queue.service.header(Revision(kv.mod_revision.cast_unsigned()));
                    self.leader = Some(kv);
                    return Ok(pb::LeaderResponse { header, kv: self.leader.clone() });
                }
            }
        }
    }

    /// Reads the leader and watches the queue from there. Returns the leader unless it has already been reported.
    async fn read_leader(&mut self) -> Result<Option<pb::LeaderResponse>, EtcdError> {
        let Queue { service, caller, .. } = &self.queue;
        let response = self.queue.head(service.router.deadline(0)?).await?;
        let ((key, range_end), start_revision) = (self.queue.bounds(), revision_of(response.header) + 1);
        let watch = pb::WatchCreateRequest { key, range_end, start_revision, fragment: true, ..Default::default() };
        self.watch = Some((service.watch_all(caller, vec![watch]), Vec::new().into_iter()));
        let has_changed = std::mem::replace(&mut self.leader, response.kv.clone()) != response.kv;
        Ok((has_changed && response.kv.is_some()).then_some(response))
    }
}

/// Returns a stream of the queue's leaders and their values. It ends only after an error.
pub(super) fn leaders(queue: Queue) -> BoxStream<'static, Result<pb::LeaderResponse, EtcdError>> {
    let observer = Observer { queue, leader: None, watch: None };
    try_unfold(observer, |mut observer| async { Ok(Some((observer.next().await?, observer))) }).boxed()
}
