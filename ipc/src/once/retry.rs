//! Decides how a write is retried, and what its client may be told if it fails (ONCE-1).

use crate::wire::stable::command::Outcome;
use crate::wire::stable::forwarded::ConsensusError;
use mareedb_planted::planted;

/// The state of a write that has no outcome yet. `R` is its request, which has a group and a sequence number.
#[derive(Debug, PartialEq, Eq)]
pub enum WriteState<R> {
    /// No request can take effect. The next attempt chooses a group and takes a new number.
    Unnumbered,
    /// The request is in no log, because every attempt so far was rejected.
    NotProposed(R),
    /// The request may be in a log. PART-4: it must be resent to the same group, even if its keys have moved.
    Uncertain(R),
}

/// The result of an attempt that did not execute the write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Attempt {
    /// It reached no log, and the next one may succeed.
    NotProposed,
    /// It may have reached a log.
    Unanswered,
    /// It reached no log, and the next one would be rejected too.
    Rejected,
    /// The group has forgotten the session, together with the outcomes of earlier attempts.
    SessionUnknown,
    /// The group has recorded that it does not own the keys, which decides all attempts with this number.
    WrongPartition,
    /// The group has not reached the write's format level. It may or may not have recorded that.
    LevelPending,
    /// The group has recorded that a transaction holds one of the keys, which decides all attempts with this number.
    Blocked,
}

/// What is known about a write that has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failure {
    /// It has had no effect, and never will.
    NotApplied,
    /// It may have taken effect, or may still do so.
    OutcomeUnknown,
}

impl Attempt {
    /// Classifies an error from consensusd.
    pub fn of_error(error: &ConsensusError) -> Attempt {
        use ConsensusError as E;
        match error {
            E::Uncertain => Attempt::Unanswered,
            E::NotLeader { .. } | E::NoQuorum | E::NotReady | E::Overloaded => Attempt::NotProposed,
            E::Rejected(_) | E::Forbidden(_) | E::TooLarge(_) => Attempt::Rejected,
        }
    }

    /// Classifies an outcome, or returns `None` if it is final. `needs_level` says whether the write uses an operation
    /// that every member supports, but that a group may not have enabled yet.
    pub fn of_outcome(outcome: &Outcome, needs_level: bool) -> Option<Attempt> {
        match outcome {
            Outcome::SessionUnknown => Some(Attempt::SessionUnknown),
            Outcome::WrongEpoch { .. } => Some(Attempt::WrongPartition),
            Outcome::Blocked { .. } => Some(Attempt::Blocked),
            Outcome::Unsupported if needs_level => Some(Attempt::LevelPending),
            _ => None,
        }
    }
}

impl<R> WriteState<R> {
    /// Returns the request that the next attempt must send, if there is one.
    pub fn request(&self) -> Option<&R> {
        match self {
            WriteState::Unnumbered => None,
            WriteState::NotProposed(request) | WriteState::Uncertain(request) => Some(request),
        }
    }

    /// Gives an unnumbered write its request.
    ///
    /// # Panics
    /// Panics if it has one already.
    pub fn number(&mut self, request: R) {
        assert!(self.request().is_none(), "ONCE-1: a write must not have two requests");
        *self = WriteState::NotProposed(request);
    }

    /// Returns what the client must be told if no further attempt is made.
    pub fn failure(&self) -> Failure {
        if matches!(self, WriteState::Uncertain(_)) { Failure::OutcomeUnknown } else { Failure::NotApplied }
    }

    /// Returns the state in which the write is retried.
    ///
    /// # Errors
    /// Returns the failure if it must not be retried.
    pub fn after(self, attempt: Attempt) -> Result<WriteState<R>, Failure> {
        use WriteState::{NotProposed, Uncertain, Unnumbered};
        planted!(UncertaintyForgotten if attempt == Attempt::Rejected => return Err(Failure::NotApplied));
        planted!(RetryRenumbered if attempt == Attempt::Unanswered => return Ok(Unnumbered));
        match (self, attempt) {
            (state, Attempt::NotProposed) => Ok(state),
            // A rejection does not rule out that an earlier attempt takes effect.
            (state, Attempt::Rejected) => Err(state.failure()),
            (Unnumbered, _) | (_, Attempt::WrongPartition | Attempt::Blocked) => Ok(Unnumbered),
            (NotProposed(request) | Uncertain(request), Attempt::Unanswered) => Ok(Uncertain(request)),
            (NotProposed(_), Attempt::SessionUnknown | Attempt::LevelPending) => Ok(Unnumbered),
            (Uncertain(_), Attempt::SessionUnknown) => Err(Failure::OutcomeUnknown),
            // An earlier attempt may still arrive after the level has been raised.
            (Uncertain(request), Attempt::LevelPending) => Ok(Uncertain(request)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn once_1_a_write_that_may_be_in_a_log_keeps_its_number_or_fails_as_unknown() {
        use WriteState::{NotProposed, Uncertain, Unnumbered};
        for (attempt, if_not_proposed, if_uncertain) in [
            (Attempt::NotProposed, Ok(NotProposed(7)), Ok(Uncertain(7))),
            (Attempt::Unanswered, Ok(Uncertain(7)), Ok(Uncertain(7))),
            (Attempt::Rejected, Err(Failure::NotApplied), Err(Failure::OutcomeUnknown)),
            (Attempt::SessionUnknown, Ok(Unnumbered), Err(Failure::OutcomeUnknown)),
            (Attempt::WrongPartition, Ok(Unnumbered), Ok(Unnumbered)),
            (Attempt::Blocked, Ok(Unnumbered), Ok(Unnumbered)),
            (Attempt::LevelPending, Ok(Unnumbered), Ok(Uncertain(7))),
        ] {
            let next = [NotProposed(7), Uncertain(7)].map(|state| state.after(attempt));
            assert_eq!(next, [if_not_proposed, if_uncertain], "{attempt:?}");
        }
    }
}
