//! [`Operation`]: a client's request with its times and its outcome.
//!
//! Operations are logical. The database has puts, gets, deletes and transactions with conditions; an increment, a transfer or an append to a list is a
//! read and a conditional transaction there, but one operation with one outcome in a history. The names of sets, counters and banks are the client's,
//! which can map them to any keys, as long as two names never share one.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;

/// One operation of a client.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Operation {
    /// Number of the client. It sends one request at a time: the operations of a process never overlap.
    pub process: u64,
    /// Name of the node to which the request was sent first.
    pub node: String,
    /// When it was sent, in ns on the history's clock.
    pub start_ns: u64,
    /// When the client had the outcome or gave up, on the same clock; `None`: unknown, because the client died.
    pub end_ns: Option<u64>,
    /// The request.
    pub call: Call,
    /// Whether it took effect, with the answer.
    pub outcome: Outcome,
}

/// A client's request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Call {
    /// Reads a key. Answered with [`Answer::Value`].
    Get {
        /// The key.
        key: String,
        /// How fresh the answer must be.
        consistency: Consistency,
    },
    /// Writes a key. Answered with [`Answer::Written`].
    Put {
        /// The key.
        key: String,
        /// Its new value. It should not be written twice to the same key, so that a read shows which write it saw.
        value: String,
    },
    /// Deletes a key. Answered with [`Answer::Deleted`].
    Delete {
        /// The key.
        key: String,
    },
    /// Writes a key if it has the expected value. Answered with [`Answer::Swapped`], also when the condition did not hold.
    CompareAndSwap {
        /// The key.
        key: String,
        /// The value that it must have; `None`: it must be absent.
        expected: Option<String>,
        /// The value that it gets.
        new: String,
    },
    /// Appends to lists and reads lists atomically. Answered with [`Answer::Lists`].
    Lists(Vec<Micro>),
    /// Adds an element to a set. Answered with [`Answer::Written`].
    SetAdd {
        /// The set.
        set: String,
        /// The element; a client adds each element at most once.
        element: u64,
    },
    /// Reads a whole set. Answered with [`Answer::Set`].
    SetRead {
        /// The set.
        set: String,
        /// How fresh the answer must be.
        consistency: Consistency,
    },
    /// Adds to a counter, which starts at 0. Answered with [`Answer::Incremented`].
    Increment {
        /// The counter.
        counter: String,
        /// What is added.
        amount: u64,
    },
    /// Reads a counter. Answered with [`Answer::Count`].
    CounterRead {
        /// The counter.
        counter: String,
        /// How fresh the answer must be.
        consistency: Consistency,
    },
    /// Creates all accounts of a bank, before any other operation on it. Answered with [`Answer::Written`].
    BankOpen {
        /// The bank.
        bank: String,
        /// Opening balance of each account.
        accounts: BTreeMap<String, i64>,
    },
    /// Moves money between two accounts of a bank. Answered with [`Answer::Written`]; without enough money it has
    /// [failed](Outcome::Failed).
    Transfer {
        /// The bank.
        bank: String,
        /// The account that pays.
        from: String,
        /// The account that is paid.
        to: String,
        /// How much, above 0.
        amount: i64,
    },
    /// Reads all accounts of a bank at one revision. Answered with [`Answer::Accounts`].
    BankRead {
        /// The bank.
        bank: String,
        /// How fresh the answer must be.
        consistency: Consistency,
    },
}

/// One step of [`Call::Lists`]. Later steps see the effects of earlier ones.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Micro {
    /// Appends an element to the end of a list.
    Append {
        /// The list; an absent one is empty.
        key: String,
        /// The element. It must not be appended to the same list twice, so that a read shows which append it saw.
        element: u64,
    },
    /// Reads a list.
    Read {
        /// The list.
        key: String,
    },
}

/// How fresh an answer must be.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Consistency {
    /// It shows every write that was acknowledged before the read began.
    Linearizable,
    /// It shows every write that was acknowledged so many ms before the read began (`max_staleness_ms=`).
    MaxStalenessMs(u64),
    /// It may show an old state.
    Stale,
    /// It shows the state at this revision (`?revision=`).
    At(#[serde(with = "decimal")] u64),
}

impl Consistency {
    /// The moment, in ns, whose state or a later one a read shows that began at `start_ns`. `None`: it may show any.
    pub(crate) fn shown_until(self, start_ns: u64) -> Option<u64> {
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
    /// It succeeded.
    Ok(Answer),
    /// It had no effect and will never have one; with the error code. Reads that failed are not checked.
    Failed(String),
    /// It may have taken effect, may do so later, or never; with an error code such as `OUTCOME_UNKNOWN`, or the error of the connection.
    Unknown(String),
}

/// The answer to a successful operation. Revisions are the API's; `None` where it returns none.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Answer {
    /// A key as it was read.
    Value {
        /// Its value; `None` if it was absent.
        value: Option<String>,
        /// Its mod_revision; `None` if it was absent.
        #[serde(with = "decimal::option", default, skip_serializing_if = "Option::is_none")]
        revision: Option<u64>,
    },
    /// A write was done.
    Written {
        /// Its revision.
        #[serde(with = "decimal::option", default, skip_serializing_if = "Option::is_none")]
        revision: Option<u64>,
    },
    /// A delete was done.
    Deleted {
        /// Whether there was something to delete.
        deleted: bool,
        /// Its revision.
        #[serde(with = "decimal::option", default, skip_serializing_if = "Option::is_none")]
        revision: Option<u64>,
    },
    /// A compare-and-swap was decided.
    Swapped {
        /// Whether the condition held, and so the new value was written.
        succeeded: bool,
        /// The revision of the transaction.
        #[serde(with = "decimal::option", default, skip_serializing_if = "Option::is_none")]
        revision: Option<u64>,
    },
    /// A [`Call::Lists`] was done.
    Lists {
        /// For each step in order: what it read, `None` for an append. As many as the call has steps.
        results: Vec<Option<Vec<u64>>>,
        /// The revision of the transaction.
        #[serde(with = "decimal::option", default, skip_serializing_if = "Option::is_none")]
        revision: Option<u64>,
    },
    /// A set as it was read, in any order.
    Set {
        /// Its elements.
        elements: Vec<u64>,
    },
    /// An increment was done.
    Incremented {
        /// What the counter held after it, where the client knows.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        value: Option<u64>,
        /// Its revision.
        #[serde(with = "decimal::option", default, skip_serializing_if = "Option::is_none")]
        revision: Option<u64>,
    },
    /// A counter as it was read; 0 when its key is absent.
    Count {
        /// What it holds.
        value: u64,
    },
    /// A bank as it was read.
    Accounts {
        /// Each account that was there with what it holds.
        balances: BTreeMap<String, i64>,
    },
}

/// The object of an operation. Checkers can check the operations of each object alone.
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
    /// The object that the call reads or writes.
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

    /// Whether the call can have no effect.
    pub fn is_read(&self) -> bool {
        match self {
            Call::Get { .. } | Call::SetRead { .. } | Call::CounterRead { .. } | Call::BankRead { .. } => true,
            Call::Lists(steps) => steps.iter().all(|step| matches!(step, Micro::Read { .. })),
            Call::Put { .. }
            | Call::Delete { .. }
            | Call::CompareAndSwap { .. }
            | Call::SetAdd { .. }
            | Call::Increment { .. }
            | Call::BankOpen { .. }
            | Call::Transfer { .. } => false,
        }
    }

    /// Whether `answer` fits this call.
    pub fn takes(&self, answer: &Answer) -> bool {
        match (self, answer) {
            (Call::Get { .. }, Answer::Value { value, revision }) => value.is_some() || revision.is_none(),
            (
                Call::Put { .. } | Call::SetAdd { .. } | Call::BankOpen { .. } | Call::Transfer { .. },
                Answer::Written { .. },
            )
            | (Call::Delete { .. }, Answer::Deleted { .. })
            | (Call::CompareAndSwap { .. }, Answer::Swapped { .. })
            | (Call::SetRead { .. }, Answer::Set { .. })
            | (Call::Increment { .. }, Answer::Incremented { .. })
            | (Call::CounterRead { .. }, Answer::Count { .. })
            | (Call::BankRead { .. }, Answer::Accounts { .. }) => true,
            (Call::Lists(steps), Answer::Lists { results, .. }) => {
                steps.len() == results.len()
                    && steps
                        .iter()
                        .zip(results)
                        .all(|(step, result)| matches!(step, Micro::Read { .. }) == result.is_some())
            }
            _ => false,
        }
    }
}

impl Operation {
    /// When the operation had ended for certain; `None`: its outcome is unknown, so that it may still take effect.
    pub fn done_ns(&self) -> Option<u64> {
        match self.outcome {
            Outcome::Unknown(_) => None,
            Outcome::Ok(_) | Outcome::Failed(_) => self.end_ns,
        }
    }

    /// The revision of a write; `None`: it is a read, or its answer had none.
    pub fn write_revision(&self) -> Option<u64> {
        match &self.outcome {
            Outcome::Ok(
                Answer::Written { revision }
                | Answer::Deleted { revision, .. }
                | Answer::Swapped { revision, .. }
                | Answer::Incremented { revision, .. },
            ) => *revision,
            Outcome::Ok(Answer::Lists { revision, .. }) if !self.call.is_read() => *revision,
            Outcome::Ok(_) | Outcome::Failed(_) | Outcome::Unknown(_) => None,
        }
    }
}

/// Revisions as decimal strings, as in the API: they exceed the numbers of some JSON libraries. Numbers are accepted, too.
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
                Either::Text(text) => text.parse().map_err(|_| E::custom(format!("'{text}' is no revision"))),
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
