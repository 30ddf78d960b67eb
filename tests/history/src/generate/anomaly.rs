//! Anomalies that the store can have, to test the checkers.

use crate::{Call, Consistency};

/// A fault of the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Anomaly {
    /// An acknowledged write is not applied.
    LostWrite,
    /// A write that failed is applied.
    FailedWrite,
    /// A linearizable read shows an old version.
    StaleRead,
    /// A write is applied again a little later.
    Twice,
    /// A compare-and-swap succeeds without regard to its condition.
    BlindSwap,
    /// A list transaction reads an old version of its lists, and overwrites the new one.
    LostUpdate,
    /// A transfer is applied to the payer only, until the next write.
    HalfTransfer,
    /// A write has the same revision as the one before it.
    OldRevision,
    /// A stale read shows a value that was never committed.
    Uncommitted,
}

impl Anomaly {
    /// Whether the anomaly can affect such a call.
    pub(super) fn affects(self, call: &Call) -> bool {
        match self {
            Anomaly::LostWrite | Anomaly::FailedWrite | Anomaly::OldRevision => {
                !call.is_read() && !matches!(call, Call::BankOpen { .. })
            }
            Anomaly::Twice => {
                matches!(call, Call::Increment { .. } | Call::Transfer { .. } | Call::Lists(_) | Call::Put { .. })
                    && !call.is_read()
            }
            Anomaly::StaleRead => {
                call.is_read()
                    && !matches!(
                        call,
                        Call::Get { consistency: Consistency::Stale | Consistency::At(_), .. }
                            | Call::SetRead { consistency: Consistency::Stale, .. }
                            | Call::CounterRead { consistency: Consistency::Stale, .. }
                            | Call::BankRead { consistency: Consistency::Stale, .. }
                    )
            }
            Anomaly::BlindSwap => matches!(call, Call::CompareAndSwap { .. }),
            Anomaly::LostUpdate => matches!(call, Call::Lists(_)) && !call.is_read(),
            Anomaly::HalfTransfer => matches!(call, Call::Transfer { .. }),
            Anomaly::Uncommitted => {
                matches!(call, Call::Get { consistency: Consistency::Stale | Consistency::At(_), .. })
            }
        }
    }
}
