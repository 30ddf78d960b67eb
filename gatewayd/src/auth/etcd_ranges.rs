//! The permissions on etcd keys that no prefix can represent: single keys, other ranges, and writing without reading.

use super::Keys;
use bytes::Bytes;
use mareedb_api::etcd as pb;
use mareedb_api::keys::after_prefix;
use mareedb_ipc::wire::stable::etcd::Span;
use pb::permission::Type;

const TYPES: [(&str, Type); 3] = [("read", Type::Read), ("write", Type::Write), ("readwrite", Type::Readwrite)];

fn escape(bytes: &[u8]) -> String {
    let is_plain = |byte: u8| byte.is_ascii_graphic() && !b"%:".contains(&byte);
    bytes.iter().map(|&byte| if is_plain(byte) { char::from(byte).into() } else { format!("%{byte:02X}") }).collect()
}

fn unescape(text: &str) -> Option<Bytes> {
    let mut parts = text.split('%');
    let mut bytes = parts.next()?.as_bytes().to_vec();
    for part in parts {
        let (digits, rest) = part.split_at_checked(2)?;
        bytes.push(u8::from_str_radix(digits, 16).ok()?);
        bytes.extend(rest.as_bytes());
    }
    Some(bytes.into())
}

/// Returns whether etcd accepts the range of a permission.
pub(crate) fn is_valid(pb::Permission { key, range_end, .. }: &pb::Permission) -> bool {
    !key.is_empty() && (range_end.is_empty() || range_end[..] == [0] || key < range_end)
}

/// Returns the form in which the policy stores a permission, or `None` if its type is unknown.
pub(crate) fn format(permission: &pb::Permission) -> Option<String> {
    let (name, _) = TYPES.into_iter().find(|(_, kind)| i32::from(*kind) == permission.perm_type)?;
    Some(format!("{name}:{}:{}", escape(&permission.key), escape(&permission.range_end)))
}

/// Reverses [`format()`]. It rejects any other spelling, under which the permission could not be revoked.
pub(crate) fn parse(text: &str) -> Option<pb::Permission> {
    let (name, bounds) = text.split_once(':')?;
    let ((_, kind), (key, range_end)) = (TYPES.into_iter().find(|(known, _)| *known == name)?, bounds.split_once(':')?);
    let permission = pb::Permission { perm_type: kind.into(), key: unescape(key)?, range_end: unescape(range_end)? };
    (is_valid(&permission) && format(&permission)? == text).then_some(permission)
}

/// Sorted spans that neither overlap nor touch. As in etcd, several permissions may cover a range together.
#[derive(Default)]
pub(super) struct Spans(Vec<Span>);

impl Spans {
    /// Creates the union of `prefixes` and of the `ranges` whose type is not `excluded`. It is empty if there are no
    /// such ranges, because the prefixes are also checked by themselves.
    pub(super) fn new(ranges: &[String], excluded: Type, prefixes: Vec<String>) -> Spans {
        let permissions = ranges.iter().filter_map(|text| parse(text)).filter(|it| it.perm_type() != excluded);
        let mut all = Vec::from_iter(permissions.map(|it| Span::new(it.key, it.range_end)));
        if all.is_empty() {
            return Spans::default();
        }
        all.extend(
            prefixes.into_iter().map(|prefix| Span { end: after_prefix(prefix.as_bytes()), start: prefix.into() }),
        );
        // No key is empty, so these start before all keys.
        all.iter_mut().filter(|span| span.start[..] == [0]).for_each(|span| span.start.clear());
        all.sort_unstable_by(|one, other| one.start.cmp(&other.start));
        all.dedup_by(|later, first| {
            let is_joined = first.end.is_empty() || later.start <= first.end;
            if is_joined && !ends_within(&later.end, &first.end) {
                first.end = later.end.clone();
            }
            is_joined
        });
        Spans(all)
    }

    /// Whether one span covers all of `keys`, up to the end of a range (SEC-2).
    pub(super) fn covers(&self, keys: Keys<'_>) -> bool {
        let (Keys::One(first) | Keys::Prefix(first) | Keys::Range(first, _)) = keys;
        let before = self.0.partition_point(|span| span.start[..] <= *first);
        self.0[..before].last().is_some_and(|span| {
            span.contains(first)
                && match keys {
                    Keys::One(_) => true,
                    Keys::Prefix(prefix) => ends_within(&after_prefix(prefix), &span.end),
                    Keys::Range(_, end) => ends_within(end, &span.end),
                }
        })
    }

    pub(super) fn all(&self) -> &[Span] {
        &self.0
    }
}

/// Compares two exclusive ends, of which an empty one is the end of the key space.
fn ends_within(end: &[u8], limit: &[u8]) -> bool {
    limit.is_empty() || (!end.is_empty() && end <= limit)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_stored_spelling_is_parsed() {
        let permission = parse("write:a%3A%00%FF:b").unwrap();
        assert_eq!((permission.perm_type(), &permission.key[..]), (Type::Write, &b"a:\0\xff"[..]));
        for text in ["", "read:a", "read::b", "read:b:a", "all:a:", "read:%61:", "read:%f:", "read:%aé:", "read:a:b:c"]
        {
            assert_eq!(parse(text), None, "{text}");
        }
    }

    #[test]
    fn sec_2_a_range_is_covered_only_without_a_gap() {
        let ranges = ["read:a:c", "read:b:b0", "write:e:f", "read:g:", "readwrite:x:%00"].map(String::from);
        let spans = Spans::new(&ranges, Type::Write, vec!["c".into()]);
        for (start, end, expected) in [
            ("a", "d", true),
            ("a", "d0", false),
            ("e", "f", false),
            ("g", "g\0", true),
            ("g", "h", false),
            ("w", "", false),
            ("y", "", true),
            ("a", "", false),
        ] {
            assert_eq!(spans.covers(Keys::Range(start.as_bytes(), end.as_bytes())), expected, "{start}..{end}");
        }
        assert!(!spans.covers(Keys::Prefix(b"g")) && !spans.covers(Keys::ALL));
    }
}
