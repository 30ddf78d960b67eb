//! Checks `log.level` without the library that applies it.
//!
//! That library takes a word that is no level for a part of the program, and silences all others: a misspelt level would silence
//! the log.

use crate::nearest::nearest;
use crate::validate::{Findings, add_finding};

/// The longest `log.level`: the memory that the supervisor shares with the daemons has so much room.
pub const LEVEL_BYTES_MAX: usize = 1024;
const LEVELS: [&str; 6] = ["error", "warn", "info", "debug", "trace", "off"];
const KEY: &str = "log.level";

pub(crate) fn check_level(text: &str, findings: &mut Findings) {
    if text.len() > LEVEL_BYTES_MAX {
        let bytes = text.len();
        add_finding(findings, KEY, format!("has {bytes} bytes: at most {LEVEL_BYTES_MAX}"));
        return;
    }
    for part in text.split(',') {
        if part.trim() != part || part.contains(char::is_control) {
            add_finding(findings, KEY, format!("has {part:?} in it: leave out spaces and control characters"));
        } else if !part.contains(['=', '[']) && !LEVELS.iter().any(|level| level.eq_ignore_ascii_case(part)) {
            let meant = nearest(part, &LEVELS).map(|level| format!(" (did you mean '{level}'?)")).unwrap_or_default();
            add_finding(
                findings,
                KEY,
                format!(
                    "'{part}' is no level{meant}: {}, or one of them for a part of the node, as in \
                     consensusd=debug",
                    LEVELS.join(", ")
                ),
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn messages(text: &str) -> Vec<String> {
        let mut findings = Findings::new();
        check_level(text, &mut findings);
        assert!(findings.iter().all(|(key, _)| key == KEY));
        findings.into_iter().map(|(_, message)| message).collect()
    }

    #[test]
    fn levels_and_filters_are_taken() {
        let longest = format!("info,x={}", "y".repeat(LEVEL_BYTES_MAX - 7));
        for good in [
            "info",
            "WARN",
            "off",
            "trace",
            "info,mareedb_consensusd=debug",
            "mareedb_storaged=debug",
            "warn,mareedb_gatewayd[request]=debug",
            "mareedb_gatewayd[request]",
            longest.as_str(),
        ] {
            assert_eq!(messages(good), [""; 0], "{good}");
        }
    }

    #[test]
    fn a_misspelt_level_does_not_silence_the_log() {
        for (bad, meant) in [
            ("warning", "'warning' is no level (did you mean 'warn'?)"),
            ("inof", "'inof' is no level (did you mean 'info'?)"),
            ("", "'' is no level: error, warn, info, debug, trace, off,"),
            ("info,", "'' is no level"),
            ("mareedb_storaged=debug,verbose", "'verbose' is no level"),
            ("info, mareedb_storaged=debug", "\" mareedb_storaged=debug\""),
            ("info,mareedb\0_storaged=debug", "control characters"),
        ] {
            let messages = messages(bad);
            assert!(matches!(&messages[..], [message] if message.contains(meant)), "{bad:?}: {messages:?}");
        }
        let long = "info,".repeat(LEVEL_BYTES_MAX);
        assert_eq!(messages(&long), ["has 5120 bytes: at most 1024"]);
    }
}
