//! Formats numbers, lists and messages for display.

pub(crate) use mareedb_api::size::show as bytes;
use mareedb_ipc::wire::ETCD_GROUP;

/// Names a group that holds keys: `partition 3` or `the etcd group`.
pub(crate) fn data_group(id: u64) -> String {
    if id == u64::from(ETCD_GROUP.0) { "the etcd group".to_owned() } else { format!("partition {id}") }
}

/// Formats a duration in a suitable unit, such as `1.4 s`, `5 min` or `3 days`.
pub(crate) fn duration(ms: u64) -> String {
    const MINUTE: u64 = 60_000;
    const HOUR: u64 = 60 * MINUTE;
    const DAY: u64 = 24 * HOUR;
    // From minutes upwards, a unit is used only once the value reaches two of it.
    match ms {
        0..1_000 => format!("{ms} ms"),
        1_000..10_000 => format!("{} s", tenths(ms, 1_000)),
        10_000..120_000 => format!("{} s", ms / 1_000),
        120_000..7_200_000 => format!("{} min", ms / MINUTE),
        7_200_000..172_800_000 => format!("{} h", ms / HOUR),
        _ if ms < 14 * DAY => format!("{} days", ms / DAY),
        _ if ms < 60 * DAY => format!("{} weeks", ms / (7 * DAY)),
        _ if ms < 730 * DAY => format!("{} months", ms / (30 * DAY)),
        _ => format!("{} years", ms / (365 * DAY)),
    }
}

/// Formats a duration given in microseconds, such as `0.3 ms` or `64 ms`.
pub(crate) fn micros(us: u64) -> String {
    match us {
        0..10_000 => format!("{} ms", tenths(us, 1_000)),
        _ => duration(us / 1_000),
    }
}

/// Formats a quotient with one decimal place, which is omitted if it is 0.
fn tenths(number: u64, unit: u64) -> String {
    let tenths = number.saturating_mul(10) / unit;
    match tenths % 10 {
        0 => (tenths / 10).to_string(),
        digit => format!("{}.{digit}", tenths / 10),
    }
}

/// Formats a count with its noun, such as `1 node` or `3 nodes`.
pub(crate) fn count(number: usize, noun: &str) -> String {
    match number {
        1 => format!("1 {noun}"),
        _ => format!("{number} {noun}s"),
    }
}

/// Joins names into an English list: `a`, `a and b`, `a, b and c`.
pub(crate) fn list(names: &[&str]) -> String {
    match names {
        [] => String::new(),
        [one] => (*one).to_owned(),
        [first @ .., last] => format!("{} and {last}", first.join(", ")),
    }
}

/// Lists the first few items and counts the rest: `a, b, c and 2 more`.
pub(crate) fn some_of(items: impl IntoIterator<Item: ToString>) -> String {
    let mut items = items.into_iter();
    let mut names: Vec<String> = items.by_ref().take(3).map(|item| item.to_string()).collect();
    names.extend(Some(items.count()).filter(|rest| *rest > 0).map(|rest| format!("{rest} more")));
    list(&Vec::from_iter(names.iter().map(String::as_str)))
}

/// Turns a message into a sentence by capitalising it and adding a full stop if needed.
pub(crate) fn sentence(message: &str) -> String {
    let mut chars = message.chars();
    let first = chars.next().map(|first| first.to_uppercase().to_string());
    let end = if message.ends_with(['.', '!', '?']) { "" } else { "." };
    first.map_or_else(String::new, |first| first + chars.as_str() + end)
}

/// Makes text from another node safe for a terminal by replacing control characters, including newlines, and limiting
/// its length.
pub(crate) fn sanitize(text: &str) -> String {
    const CHARS_MAX: usize = 400;
    let chars = text.chars().map(|c| if c.is_control() { ' ' } else { c });
    let end = text.chars().nth(CHARS_MAX).map(|_| '…');
    chars.take(CHARS_MAX).chain(end).collect()
}

pub(crate) fn hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::new(), |text, byte| format!("{text}{byte:02x}"))
}

/// Formats a key for an error message, truncating it if it is long.
pub(crate) fn display_key(key: &[u8]) -> String {
    const BYTES_MAX: usize = 100;
    match key.get(..BYTES_MAX) {
        Some(prefix) if key.len() > BYTES_MAX => {
            format!("the key '{}'... of {} bytes", prefix.escape_ascii(), key.len())
        }
        _ => format!("the key '{}'", key.escape_ascii()),
    }
}

/// Formats a partition's boundary, truncating it if it is long. As in the CLI, the key is escaped unless it is valid
/// UTF-8 without control characters.
pub(crate) fn boundary(key: &[u8]) -> String {
    const CHARS_MAX: usize = 40;
    match std::str::from_utf8(key) {
        Ok(text) if !text.chars().any(char::is_control) => match text.char_indices().nth(CHARS_MAX) {
            Some((end, _)) => format!("{}…", &text[..end]),
            None => text.to_owned(),
        },
        _ if key.len() > CHARS_MAX => format!("{}…", key[..CHARS_MAX].escape_ascii()),
        _ => key.escape_ascii().to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_have_the_unit_that_fits() {
        let day = 86_400_000;
        for (ms, text) in [
            (400, "400 ms"),
            (1_450, "1.4 s"),
            (14_999, "14 s"),
            (300_000, "5 min"),
            (2 * 3_600_000, "2 h"),
            (3 * day, "3 days"),
            (21 * day, "3 weeks"),
            (215 * day, "7 months"),
            (800 * day, "2 years"),
        ] {
            assert_eq!(duration(ms), text);
        }
    }

    #[test]
    fn microseconds_are_formatted_as_milliseconds() {
        assert_eq!([90, 1_340, 64_200].map(micros), ["0 ms", "1.3 ms", "64 ms"]);
    }

    #[test]
    fn binary_boundaries_are_escaped() {
        assert_eq!(boundary(b""), "");
        assert_eq!(boundary("café/1".as_bytes()), "café/1");
        assert_eq!(boundary(b"user/\x80\xff"), r"user/\x80\xff");
        assert_eq!(boundary(b"a\x00"), r"a\x00");
    }

    #[test]
    fn long_boundaries_are_truncated_between_characters() {
        assert_eq!(boundary("é".repeat(41).as_bytes()), "é".repeat(40) + "…");
        assert_eq!(boundary(&[0xff; 41]), r"\xff".repeat(40) + "…");
    }

    #[test]
    fn lists_and_sentences() {
        assert_eq!(list(&["a"]), "a");
        assert_eq!(list(&["a", "b", "c"]), "a, b and c");
        assert_eq!(sentence("no leader of 1"), "No leader of 1.");
        assert_eq!(sentence(""), "");
    }
}
