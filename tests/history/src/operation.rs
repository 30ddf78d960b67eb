//! [`Operation`]: a client's request with its times and its outcome.
//!
//! Operations are logical. The database offers puts, gets, deletes and conditional transactions. An increment, a
//! transfer or a list append is implemented as a read followed by a conditional transaction, but a history records it
//! as one operation with one outcome. The client may map the names of sets, counters and banks to any keys, as long as
//! two names never share a key.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;

/// One operation of a client.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Operation {
    /// The client's number. A client sends one request at a time, so the operations of a process never overlap.
    pub process: u64,
    /// Name of the node to which the request was sent. After retries, it may be any of them.
    pub node: String,
    /// The time at which the request was sent, in ns on the history's clock.
    pub start_ns: u64,
    /// The time at which the client received the outcome or gave up, or `None` if the client died first.
    pub end_ns: Option<u64>,
    /// The request.
    pub call: Call,
    /// The outcome, including the response.
    pub outcome: Outcome,
}

/// A client's request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Call {
    /// Reads a key. Returns [`Response::Value`].
    Get {
        /// The key.
        key: String,
        /// The consistency level of the read.
        consistency: Consistency,
    },
    /// Writes a key. Returns [`Response::Written`].
    Put {
        /// The key.
        key: String,
        /// The new value. It should be unique for the key, so that a read identifies the write that it observed.
        value: String,
    },
    /// Deletes a key. Returns [`Response::Deleted`].
    Delete {
        /// The key.
        key: String,
    },
    /// Writes a key if it has the expected value. Returns [`Response::Swapped`], even if the condition did not hold.
    CompareAndSwap {
        /// The key.
        key: String,
        /// The expected value, or `None` if the key must be absent.
        expected: Option<String>,
        /// The new value.
        new: String,
    },
    /// Appends to lists and reads lists atomically. Returns [`Response::Lists`].
    Lists(Vec<MicroOp>),
    /// Adds an element to a set. Returns [`Response::Written`].
    SetAdd {
        /// The set.
        set: String,
        /// The element; a client adds each element at most once.
        element: u64,
    },
    /// Reads a whole set. Returns [`Response::Set`].
    SetRead {
        /// The set.
        set: String,
        /// The consistency level of the read.
        consistency: Consistency,
    },
    /// Adds to a counter, which starts at 0. Returns [`Response::Incremented`].
    Increment {
        /// The counter.
        counter: String,
        /// The amount to add.
        amount: u64,
    },
    /// Reads a counter. Returns [`Response::Count`].
    CounterRead {
        /// The counter.
        counter: String,
        /// The consistency level of the read.
        consistency: Consistency,
    },
    /// Creates all accounts of a bank, before any other operation on it. Returns [`Response::Written`].
    BankOpen {
        /// The bank.
        bank: String,
        /// Opening balance of each account.
        accounts: BTreeMap<String, i64>,
    },
    /// Moves money between two accounts of a bank. Returns [`Response::Written`], or [fails](Outcome::Failed) if the
    /// funds are insufficient.
    Transfer {
        /// The bank.
        bank: String,
        /// The account to debit.
        from: String,
        /// The account to credit.
        to: String,
        /// The amount, which must be positive.
        amount: i64,
    },
    /// Reads all accounts of a bank at one revision. Returns [`Response::Accounts`].
    BankRead {
        /// The bank.
        bank: String,
        /// The consistency level of the read.
        consistency: Consistency,
    },
}

/// One step of [`Call::Lists`]. Later steps see the effects of earlier ones.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum MicroOp {
    /// Appends an element to the end of a list.
    Append {
        /// The list. An absent list counts as empty.
        key: String,
        /// The element. It must be unique within the list, so that a read identifies the append that it observed.
        element: u64,
    },
    /// Reads a list.
    Read {
        /// The list.
        key: String,
    },
}

/// The consistency level of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Consistency {
    /// The read reflects every write that was acknowledged before it started.
    Linearizable,
    /// The read reflects every write that was acknowledged at least this many ms before it started
    /// (`max_staleness_ms=`).
    MaxStalenessMs(u64),
    /// The read may return an old state.
    Stale,
    /// The read returns the state at this revision (`?revision=`).
    At(#[serde(with = "decimal")] u64),
}

impl Consistency {
    /// Returns the time, in ns, of the oldest state that a read starting at `start_ns` may return, or `None` if there
    /// is no such bound.
    pub(crate) fn freshness_cutoff(self, start_ns: u64) -> Option<u64> {
        match self {
            Consistency::Linearizable => Some(start_ns),
            Consistency::MaxStalenessMs(ms) => Some(start_ns.saturating_sub(ms.saturating_mul(1_000_000))),
            Consistency::Stale | Consistency::At(_) => None,
        }
    }
}

/// Whether an operation took effect.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Outcome {
    /// The operation succeeded.
    Ok(Response),
    /// The operation failed with this error code and will never take effect. Failed reads are not checked.
    Failed(String),
    /// The operation may have taken effect, or may still do so. Holds an error code such as `OUTCOME_UNKNOWN`, or a
    /// connection error.
    Unknown(String),
}

/// The response to a successful operation. A revision is `None` if the API did not return one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Response {
    /// The result of reading a key.
    Value {
        /// The value, or `None` if the key was absent.
        value: Option<String>,
        /// The key's `mod_revision`, or `None` if the key was absent.
        #[serde(with = "decimal::option", default, skip_serializing_if = "Option::is_none")]
        revision: Option<u64>,
    },
    /// The result of a write.
    Written {
        /// The revision of the write.
        #[serde(with = "decimal::option", default, skip_serializing_if = "Option::is_none")]
        revision: Option<u64>,
    },
    /// The result of a delete.
    Deleted {
        /// Whether the key existed.
        deleted: bool,
        /// The revision of the delete.
        #[serde(with = "decimal::option", default, skip_serializing_if = "Option::is_none")]
        revision: Option<u64>,
    },
    /// The result of a compare-and-swap.
    Swapped {
        /// Whether the condition held and the new value was written.
        succeeded: bool,
        /// The revision of the transaction.
        #[serde(with = "decimal::option", default, skip_serializing_if = "Option::is_none")]
        revision: Option<u64>,
    },
    /// The result of a [`Call::Lists`] transaction.
    Lists {
        /// One entry per step of the call: the list that was read, or `None` for an append.
        results: Vec<Option<Vec<u64>>>,
        /// The revision of the transaction.
        #[serde(with = "decimal::option", default, skip_serializing_if = "Option::is_none")]
        revision: Option<u64>,
    },
    /// The result of reading a set.
    Set {
        /// The elements, in any order.
        elements: Vec<u64>,
    },
    /// The result of an increment.
    Incremented {
        /// The counter's value after the increment, if the client knows it.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        value: Option<u64>,
        /// The revision of the increment.
        #[serde(with = "decimal::option", default, skip_serializing_if = "Option::is_none")]
        revision: Option<u64>,
    },
    /// The result of reading a counter.
    Count {
        /// The counter's value, or 0 if its key is absent.
        value: u64,
    },
    /// The result of reading a bank.
    Accounts {
        /// The balance of each account found.
        balances: BTreeMap<String, i64>,
    },
}

/// The object that an operation accesses. Each object can be checked independently.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Object<'a> {
    /// A key that is read, written, deleted and compared.
    Register(&'a str),
    /// A set.
    Set(&'a str),
    /// A counter.
    Counter(&'a str),
    /// A bank.
    Bank(&'a str),
    /// All lists together, since one transaction may touch any of them.
    Lists,
}

impl fmt::Display for Object<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Object::Register(name) => write!(f, "register {name}"),
            Object::Set(name) => write!(f, "set {name}"),
            Object::Counter(name) => write!(f, "counter {name}"),
            Object::Bank(name) => write!(f, "bank {name}"),
            Object::Lists => write!(f, "lists"),
        }
    }
}

impl Call {
    /// Returns the object that the call reads or writes.
    pub fn object(&self) -> Object<'_> {
        match self {
            Call::Get { key, .. } | Call::Put { key, .. } | Call::Delete { key } | Call::CompareAndSwap { key, .. } => {
                Object::Register(key)
            }
            Call::SetAdd { set, .. } | Call::SetRead { set, .. } => Object::Set(set),
            Call::Increment { counter, .. } | Call::CounterRead { counter, .. } => Object::Counter(counter),
            Call::BankOpen { bank, .. } | Call::Transfer { bank, .. } | Call::BankRead { bank, .. } => {
                Object::Bank(bank)
            }
            Call::Lists(_) => Object::Lists,
        }
    }

    /// Returns whether the call is read-only.
    pub fn is_read(&self) -> bool {
        match self {
            Call::Get { .. } | Call::SetRead { .. } | Call::CounterRead { .. } | Call::BankRead { .. } => true,
            Call::Lists(steps) => steps.iter().all(|step| matches!(step, MicroOp::Read { .. })),
            Call::Put { .. }
            | Call::Delete { .. }
            | Call::CompareAndSwap { .. }
            | Call::SetAdd { .. }
            | Call::Increment { .. }
            | Call::BankOpen { .. }
            | Call::Transfer { .. } => false,
        }
    }

    /// Returns whether `response` has the right shape for this call.
    pub fn accepts(&self, response: &Response) -> bool {
        match (self, response) {
            (Call::Get { .. }, Response::Value { value, revision }) => value.is_some() || revision.is_none(),
            (
                Call::Put { .. } | Call::SetAdd { .. } | Call::BankOpen { .. } | Call::Transfer { .. },
                Response::Written { .. },
            )
            | (Call::Delete { .. }, Response::Deleted { .. })
            | (Call::CompareAndSwap { .. }, Response::Swapped { .. })
            | (Call::SetRead { .. }, Response::Set { .. })
            | (Call::Increment { .. }, Response::Incremented { .. })
            | (Call::CounterRead { .. }, Response::Count { .. })
            | (Call::BankRead { .. }, Response::Accounts { .. }) => true,
            (Call::Lists(steps), Response::Lists { results, .. }) => {
                steps.len() == results.len()
                    && steps
                        .iter()
                        .zip(results)
                        .all(|(step, result)| matches!(step, MicroOp::Read { .. }) == result.is_some())
            }
            _ => false,
        }
    }
}

impl Operation {
    /// Returns the time by which the operation had definitely completed, or `None` if its outcome is unknown and it may
    /// still take effect.
    pub fn done_ns(&self) -> Option<u64> {
        match self.outcome {
            Outcome::Unknown(_) => None,
            Outcome::Ok(_) | Outcome::Failed(_) => self.end_ns,
        }
    }

    /// Returns the revision of a write, or `None` for a read or a response without a revision.
    pub fn write_revision(&self) -> Option<u64> {
        match &self.outcome {
            Outcome::Ok(
                Response::Written { revision }
                | Response::Deleted { revision, .. }
                | Response::Swapped { revision, .. }
                | Response::Incremented { revision, .. },
            ) => *revision,
            Outcome::Ok(Response::Lists { revision, .. }) if !self.call.is_read() => *revision,
            Outcome::Ok(_) | Outcome::Failed(_) | Outcome::Unknown(_) => None,
        }
    }
}

/// Serializes revisions as decimal strings, as the API does, because they exceed the integer range of some JSON
/// libraries. Deserialization also accepts numbers.
mod decimal {
    use serde::{Deserialize, Deserializer, Serializer, de::Error};

    #[derive(Deserialize)]
    #[serde(untagged)]
    enum Either<'a> {
        Number(u64),
        Text(#[serde(borrow)] std::borrow::Cow<'a, str>),
    }

    impl Either<'_> {
        fn number<E: Error>(self) -> Result<u64, E> {
            match self {
                Either::Number(number) => Ok(number),
                Either::Text(text) => text.parse().map_err(|_| E::custom(format!("'{text}' is not a valid revision"))),
            }
        }
    }

    pub(super) fn serialize<S: Serializer>(value: &u64, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(value)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<u64, D::Error> {
        Either::deserialize(from)?.number()
    }

    pub(super) mod option {
        use super::Either;
        use serde::{Deserialize, Deserializer, Serializer};

        pub(in super::super) fn serialize<S: Serializer>(value: &Option<u64>, to: S) -> Result<S::Ok, S::Error> {
            match value {
                Some(value) => to.collect_str(value),
                None => to.serialize_none(),
            }
        }

        pub(in super::super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Option<u64>, D::Error> {
            Option::<Either>::deserialize(from)?.map(Either::number).transpose()
        }
    }
}
