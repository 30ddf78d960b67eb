//! The consensus mode, which the configuration fixes for the lifetime of the process.

use super::bft::BftMode;
use super::groups::Engine;
use super::raft::RaftMode;
use crate::bft::{GROUP, Validator};
use crate::group::Group;
use crate::replica::Replica;
use mareedb_ipc::wire::GroupId;

/// The parts of the main loop that depend on the consensus mode.
pub(super) enum Mode {
    Raft(Box<RaftMode>),
    Bft(Box<BftMode>),
}

impl Mode {
    pub(super) fn raft(&self) -> Option<&RaftMode> {
        match self {
            Mode::Raft(raft) => Some(raft),
            Mode::Bft(_) => None,
        }
    }

    /// Returns this node's Raft replica of a group if it is running.
    pub(super) fn replica(&self, group: GroupId) -> Option<&Replica> {
        self.raft()?.groups().get(group)
    }

    /// Returns this node's validator if it is running.
    pub(super) fn validator_mut(&mut self) -> Option<&mut Validator> {
        match self {
            Mode::Raft(_) => None,
            Mode::Bft(bft) => bft.validator_mut(),
        }
    }

    /// Returns this node's Raft replica or BFT validator for a group.
    pub(super) fn group_mut(&mut self, id: GroupId) -> Option<&mut dyn Group> {
        match self.engine() {
            Engine::Raft(groups, ..) => Some(groups.get_mut(id)?),
            Engine::Bft(validator) => Some(validator.filter(|_| id == GROUP)?),
        }
    }

    pub(super) fn engine(&mut self) -> Engine<'_> {
        match self {
            Mode::Raft(raft) => raft.engine(),
            Mode::Bft(bft) => Engine::Bft(bft.validator_mut()),
        }
    }
}
