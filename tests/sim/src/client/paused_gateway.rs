//! Models a gateway that pauses before forwarding a request. By the time it resumes, the client has given up and other
//! clients have written the same key (ONCE-2).

use super::request::{PROPOSAL_TTL, Reply};
use super::session::Session;
use super::{Client, EPOCH, txn_of};
use mareedb_history::{Call, Outcome};

use mareedb_ipc::wire::gateway::{Deadline, FromConsensus, ToConsensus};
use mareedb_ipc::wire::stable::command::{Command, encode_command};
use mareedb_ipc::world::Timer;
use std::time::Duration;

/// Maximum duration of the pause.
const PAUSE_MS: u64 = 8_000;
/// Maximum number of nodes that the gateway tries after the pause.
const ATTEMPTS: usize = 3;

impl Client {
    /// Writes a key through a gateway that pauses.
    pub(super) async fn write_through_paused_gateway(&mut self, key_index: usize) {
        self.route(format!("k{key_index}").as_bytes());
        // Use a separate session. In a shared one, the next request would tell the group that this request was
        // abandoned.
        let own = Session::new(self.pin(), self.routes.group);
        let shared = std::mem::replace(&mut self.session, own);
        if self.open_session().await {
            self.write_after_pause(key_index).await;
        }
        (self.session, self.is_pinned) = (shared, false);
    }

    async fn write_after_pause(&mut self, key_index: usize) {
        let call = Call::Put { key: format!("k{key_index}"), value: self.value() };
        let command = encode_command(&Command::Write {
            origin: self.session.start_request().origin,
            epoch: EPOCH,
            idempotency: None,
            txn: txn_of(&call),
        });
        // The gateway's readings of the nodes' clocks predate the pause.
        let nodes = 0..self.cluster.nodes.len();
        let clocks: Vec<u64> = nodes.map(|at| self.cluster.world.up_us_of(at)).collect();
        let start_ns = self.cluster.world.now_ns();
        let abandoned = Outcome::Unknown("the gateway is paused".into());
        self.record(start_ns, call, abandoned);
        let pause = Duration::from_millis(self.rng.below(PAUSE_MS));
        Timer::after(pause).await;
        for _ in 0..ATTEMPTS {
            let until = Deadline::after(clocks[self.leader], PROPOSAL_TTL);
            let group = self.routes.group;
            let propose = |call| ToConsensus::Propose { call, group, command: command.clone(), deadline: until };
            match self.call(propose).await {
                Reply::Received(FromConsensus::Proposed { result: Err(error), .. }) => self.follow_error(&error),
                Reply::Received(_) => return,
                Reply::Lost | Reply::Unsent => self.try_another_node(),
            }
        }
    }
}
