//! Anomalies that can be injected into the model store to test the checkers.

use crate::{Call, Consistency};

/// A bug in the model store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Anomaly {
    /// An acknowledged write is not applied.
    LostWrite,
    /// A write that failed is applied.
    FailedWrite,
    /// A linearizable read returns an old version.
    StaleRead,
    /// A write is applied again a little later.
    Twice,
    /// A compare-and-swap succeeds regardless of its condition.
    BlindSwap,
    /// A list transaction reads an old version of its lists, and overwrites the new one.
    LostUpdate,
    /// A transfer debits the payer, but does not credit the payee until the next write.
    HalfTransfer,
    /// A write has the same revision as the one before it.
    OldRevision,
    /// A stale read returns a value that was never committed.
    Uncommitted,
}

impl Anomaly {
    /// Returns whether the anomaly can affect `call`.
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
