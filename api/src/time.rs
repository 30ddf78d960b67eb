//! Parses and formats timestamps, and extracts them from revisions.

use chrono::{DateTime, SecondsFormat};

/// Number of counter bits below the millisecond timestamp in a revision.
pub(crate) const COUNTER_BITS: u32 = 18;

/// The error returned for an invalid timestamp.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid time '{0}': use a time after 1970 with a time zone, such as 2026-12-18T10:00Z or \
     2026-12-18T11:00:30.5+01:00"
)]
pub struct NoTime(String);

/// Parses an RFC 3339 timestamp into Unix milliseconds.
///
/// Seconds are optional. A space before an unsigned offset is read as `+`, because URL decoding turns `+` into a space.
///
/// # Errors
/// Returns [`NoTime`] if the timestamp is malformed, has no time zone or is not after the Unix epoch.
pub fn parse(text: &str) -> Result<u64, NoTime> {
    let parse = || {
        let (date, time) = text.trim().split_once(['T', 't', ' '])?;
        let normalised = format!("{date}T{}", time.replace(" +", "+").replace(" -", "-").replace(' ', "+"));
        let formats = ["%Y-%m-%dT%H:%M:%S%.f%#z", "%Y-%m-%dT%H:%M%#z"];
        let time = formats.iter().find_map(|format| DateTime::parse_from_str(&normalised, format).ok())?;
        u64::try_from(time.timestamp_millis()).ok().filter(|ms| *ms > 0)
    };
    parse().ok_or_else(|| NoTime(text.to_owned()))
}

/// Formats Unix milliseconds as an RFC 3339 timestamp in UTC.
pub fn show(unix_ms: u64) -> String {
    let time = i64::try_from(unix_ms).ok().and_then(DateTime::from_timestamp_millis);
    time.map_or_else(|| format!("{unix_ms} ms"), |time| time.to_rfc3339_opts(SecondsFormat::Millis, true))
}

/// Returns the time at which `revision` was assigned, in Unix milliseconds.
pub fn of_revision(revision: u64) -> u64 {
    revision >> COUNTER_BITS
}

/// Returns the highest revision that can be assigned at a time in Unix milliseconds.
pub fn last_revision_at(unix_ms: u64) -> u64 {
    (unix_ms << COUNTER_BITS) | ((1 << COUNTER_BITS) - 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_zone_is_required_and_seconds_are_optional() {
        let ten = parse("2026-12-18T10:00:00.000Z").unwrap();
        assert_eq!(show(ten), "2026-12-18T10:00:00.000Z");
        for same in
            ["2026-12-18T10:00Z", "2026-12-18 11:00+01:00", "2026-12-18T11:00:00 01:00", "2026-12-18 05:00:00 -0500"]
        {
            assert_eq!(parse(same), Ok(ten), "{same}");
        }
        for invalid in ["2026-12-18T10:00", "2026-12-18", "1969-01-01T00:00Z", "yesterday", ""] {
            assert!(parse(invalid).is_err(), "{invalid}");
        }
    }
}
