//! Writes histories in Jepsen's EDN format, for external checkers such as Knossos and Elle.
//!
//! The output has one map per line, in time order: `:invoke` when an operation starts, then `:ok`, `:fail` or `:info`
//! (unknown outcome). A client gets a new process number after `:info`, because that terminates a Jepsen process. As in
//! Jepsen, a compare-and-swap whose condition did not hold is a `:fail`.
//!
//! | Call | `:f` | `:value` |
//! |---|---|---|
//! | get, put, delete | `:read`, `:write`, `:write` | the value or `nil` |
//! | compare-and-swap | `:cas` | `[expected new]` |
//! | lists | `:txn` | `[[:append "x" 1] [:r "x" [1]]]` |
//! | set | `:add`, `:read` | the element; `#{1 2}` |
//! | counter | `:add`, `:read` | the number |
//! | bank | `:transfer`, `:read` | `{:from "a" :to "b" :amount 1}`; `{"a" 1 "b" 2}` |
//!
//! [`Scope::All`] writes all operations. Except for lists, it pairs each value with the object's name (`["x" value]`),
//! as Jepsen does for independent keys. [`Scope::One`] writes one object in the plain form that the checkers expect.
//!
//! `:f` is `:stale-read` for stale reads, `:recent-read` for bounded-staleness reads, and `:past-read` for reads at a
//! revision. [`Scope::One`] omits these reads, because external checkers have no model for them.

use crate::{Call, Consistency, History, MicroOp, Object, Operation, Outcome, Response};
use std::collections::HashMap;
use std::fmt::Write as _;
use std::io::{self, Write};

/// Selects the operations to write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope<'a> {
    /// The operations on all objects.
    All,
    /// The operations on one object.
    One(Object<'a>),
}

/// The start or end of an operation.
struct Event<'a> {
    at_ns: u64,
    /// Breaks ties between events with the same timestamp.
    rank: u64,
    is_start: bool,
    process: u64,
    operation: &'a Operation,
}

/// Writes a history as EDN.
///
/// # Errors
/// Returns any error from the writer.
pub fn write(to: &mut impl Write, history: &History, scope: Scope<'_>) -> io::Result<()> {
    for (index, event) in events(history, scope).iter().enumerate() {
        let kind = if event.is_start { "invoke" } else { outcome(event.operation) };
        let mut value = String::new();
        let known = !event.is_start && kind == "ok";
        render(&mut value, event.operation, known);
        if let (Scope::All, Some(name)) = (scope, name(&event.operation.call)) {
            value = format!("[{} {value}]", quoted(name));
        }
        writeln!(
            to,
            "{{:index {index}, :type :{kind}, :process {}, :f :{}, :value {value}, :time {}, :node {}}}",
            event.process,
            function(&event.operation.call),
            event.at_ns,
            quoted(&event.operation.node),
        )?;
    }
    Ok(())
}

fn events<'a>(history: &'a History, scope: Scope<'_>) -> Vec<Event<'a>> {
    let operations = || {
        history.operations().iter().filter(|operation| match scope {
            Scope::All => true,
            Scope::One(object) => operation.call.object() == object && is_standard(&operation.call),
        })
    };
    let stride = operations().map(|operation| operation.process + 1).max().unwrap_or(1);
    let mut clients: HashMap<u64, Client> = HashMap::new();
    let mut events = Vec::new();
    for operation in operations() {
        let client = clients.entry(operation.process).or_insert(Client { number: operation.process, last: None });
        let start = (operation.start_ns, client.start_rank(operation.start_ns));
        let end_ns = operation.end_ns.unwrap_or(operation.start_ns);
        let end = (end_ns, if end_ns == start.0 { start.1 + 1 } else { 1 });
        for ((at_ns, rank), is_start) in [(start, true), (end, false)] {
            events.push(Event { at_ns, rank, is_start, process: client.number, operation });
        }
        client.last = Some(end);
        if outcome(operation) == "info" {
            client.number += stride;
        }
    }
    events.sort_by_key(|event| (event.at_ns, event.rank));
    events
}

/// A client's state while its operations are written.
struct Client {
    /// The client's current process number.
    number: u64,
    /// The end time of the client's last operation, and the rank of that event.
    last: Option<(u64, u64)>,
}

impl Client {
    /// Returns the rank of the client's next start event. At equal timestamps, starts sort before ends so that the
    /// operations count as concurrent, unless they belong to the same client.
    fn start_rank(&self, at_ns: u64) -> u64 {
        match self.last {
            Some((last_ns, rank)) if last_ns == at_ns => rank + 1,
            _ => 0,
        }
    }
}

fn outcome(operation: &Operation) -> &'static str {
    match &operation.outcome {
        Outcome::Ok(Response::Swapped { succeeded: false, .. }) | Outcome::Failed(_) => "fail",
        Outcome::Ok(_) => "ok",
        Outcome::Unknown(_) => "info",
    }
}

fn name(call: &Call) -> Option<&str> {
    match call.object() {
        Object::Register(name) | Object::Set(name) | Object::Counter(name) | Object::Bank(name) => Some(name),
        Object::Lists => None,
    }
}

fn function(call: &Call) -> &'static str {
    match call {
        Call::Get { consistency, .. }
        | Call::SetRead { consistency, .. }
        | Call::CounterRead { consistency, .. }
        | Call::BankRead { consistency, .. } => match consistency {
            Consistency::Linearizable => "read",
            Consistency::MaxStalenessMs(_) => "recent-read",
            Consistency::Stale => "stale-read",
            Consistency::At(_) => "past-read",
        },
        Call::Put { .. } | Call::Delete { .. } => "write",
        Call::CompareAndSwap { .. } => "cas",
        Call::Lists(_) => "txn",
        Call::SetAdd { .. } | Call::Increment { .. } => "add",
        Call::BankOpen { .. } => "open",
        Call::Transfer { .. } => "transfer",
    }
}

/// Returns whether external checkers have a model for the operation.
fn is_standard(call: &Call) -> bool {
    !matches!(function(call), "recent-read" | "stale-read" | "past-read" | "open")
}

fn render(to: &mut String, operation: &Operation, known: bool) {
    let response = match &operation.outcome {
        Outcome::Ok(response) if known => Some(response),
        _ => None,
    };
    // Writing into a String cannot fail.
    let _ = match (&operation.call, response) {
        (Call::Put { value, .. }, _) => write!(to, "{}", quoted(value)),
        (Call::CompareAndSwap { expected, new, .. }, _) => {
            let expected = expected.as_deref().map_or("nil".to_owned(), quoted);
            write!(to, "[{expected} {}]", quoted(new))
        }
        (Call::SetAdd { element, .. }, _) => write!(to, "{element}"),
        (Call::Increment { amount, .. }, _) => write!(to, "{amount}"),
        (Call::Transfer { from, to: payee, amount, .. }, _) => {
            write!(to, "{{:from {}, :to {}, :amount {amount}}}", quoted(from), quoted(payee))
        }
        (Call::BankOpen { accounts, .. }, _) => balances(to, accounts),
        (Call::Lists(steps), response) => {
            let results = match response {
                Some(Response::Lists { results, .. }) => Some(results),
                _ => None,
            };
            transaction(to, steps, results.map(Vec::as_slice))
        }
        (_, Some(Response::Value { value: Some(value), .. })) => write!(to, "{}", quoted(value)),
        (_, Some(Response::Set { elements })) => write!(to, "#{{{}}}", joined(elements)),
        (_, Some(Response::Count { value })) => write!(to, "{value}"),
        (_, Some(Response::Accounts { balances: observed })) => balances(to, observed),
        _ => write!(to, "nil"),
    };
}

fn transaction(to: &mut String, steps: &[MicroOp], results: Option<&[Option<Vec<u64>>]>) -> std::fmt::Result {
    to.push('[');
    for (at, step) in steps.iter().enumerate() {
        if at > 0 {
            to.push(' ');
        }
        match step {
            MicroOp::Append { key, element } => write!(to, "[:append {} {element}]", quoted(key))?,
            MicroOp::Read { key } => {
                let read = results.and_then(|results| results.get(at)).and_then(Option::as_ref);
                match read {
                    Some(elements) => write!(to, "[:r {} [{}]]", quoted(key), joined(elements))?,
                    None => write!(to, "[:r {} nil]", quoted(key))?,
                }
            }
        }
    }
    to.push(']');
    Ok(())
}

fn balances(to: &mut String, accounts: &std::collections::BTreeMap<String, i64>) -> std::fmt::Result {
    to.push('{');
    for (at, (name, balance)) in accounts.iter().enumerate() {
        let comma = if at > 0 { ", " } else { "" };
        write!(to, "{comma}{} {balance}", quoted(name))?;
    }
    to.push('}');
    Ok(())
}

fn joined(elements: &[u64]) -> String {
    let texts: Vec<String> = elements.iter().map(u64::to_string).collect();
    texts.join(" ")
}

/// Formats `text` as an EDN string literal.
fn quoted(text: &str) -> String {
    let mut out = String::with_capacity(text.len() + 2);
    out.push('"');
    for c in text.chars() {
        match c {
            '"' => out.push_str("\\\""),
            '\\' => out.push_str("\\\\"),
            '\n' => out.push_str("\\n"),
            '\r' => out.push_str("\\r"),
            '\t' => out.push_str("\\t"),
            c => out.push(c),
        }
    }
    out.push('"');
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(process: u64, start_ns: u64, end_ns: Option<u64>, call: Call, outcome: Outcome) -> Operation {
        Operation { process, node: "a".to_owned(), start_ns, end_ns, call, outcome }
    }

    fn text(operations: Vec<Operation>, scope: Scope<'_>) -> String {
        let history = History::new(operations).expect("the history should be valid");
        let mut bytes = Vec::new();
        write(&mut bytes, &history, scope).expect("write failed");
        String::from_utf8(bytes).expect("invalid UTF-8")
    }

    fn sample() -> Vec<Operation> {
        let key = || "x".to_owned();
        vec![
            at(
                0,
                10,
                Some(30),
                Call::Put { key: key(), value: "a\"b".to_owned() },
                Outcome::Unknown("OUTCOME_UNKNOWN".to_owned()),
            ),
            at(
                0,
                40,
                Some(50),
                Call::Get { key: key(), consistency: Consistency::Linearizable },
                Outcome::Ok(Response::Value { value: Some("a\"b".to_owned()), revision: Some(7) }),
            ),
            at(
                1,
                20,
                Some(45),
                Call::CompareAndSwap { key: key(), expected: None, new: "c".to_owned() },
                Outcome::Ok(Response::Swapped { succeeded: false, revision: None }),
            ),
            at(
                1,
                60,
                Some(70),
                Call::Get { key: key(), consistency: Consistency::Stale },
                Outcome::Ok(Response::Value { value: None, revision: None }),
            ),
        ]
    }

    #[test]
    fn register_output_matches_knossos_format() {
        let expected = r#"{:index 0, :type :invoke, :process 0, :f :write, :value "a\"b", :time 10, :node "a"}
{:index 1, :type :invoke, :process 1, :f :cas, :value [nil "c"], :time 20, :node "a"}
{:index 2, :type :info, :process 0, :f :write, :value "a\"b", :time 30, :node "a"}
{:index 3, :type :invoke, :process 2, :f :read, :value nil, :time 40, :node "a"}
{:index 4, :type :fail, :process 1, :f :cas, :value [nil "c"], :time 45, :node "a"}
{:index 5, :type :ok, :process 2, :f :read, :value "a\"b", :time 50, :node "a"}
"#;
        assert_eq!(text(sample(), Scope::One(Object::Register("x"))), expected);
    }

    #[test]
    fn scope_all_includes_object_names() {
        let all = text(sample(), Scope::All);
        assert!(all.contains(r#":f :stale-read, :value ["x" nil], :time 70"#), "{all}");
        assert_eq!(all.lines().count(), 8);
    }

    #[test]
    fn transaction_output_matches_elle_format() {
        let call = Call::Lists(vec![
            MicroOp::Append { key: "x".to_owned(), element: 2 },
            MicroOp::Read { key: "x".to_owned() },
        ]);
        let outcome = Outcome::Ok(Response::Lists { results: vec![None, Some(vec![1, 2])], revision: None });
        let text = text(vec![at(3, 0, Some(5), call, outcome)], Scope::One(Object::Lists));
        let expected = r#"{:index 0, :type :invoke, :process 3, :f :txn, :value [[:append "x" 2] [:r "x" nil]], :time 0, :node "a"}
{:index 1, :type :ok, :process 3, :f :txn, :value [[:append "x" 2] [:r "x" [1 2]]], :time 5, :node "a"}
"#;
        assert_eq!(text, expected);
    }
}
