//! Validates `log.level` independently of the logging library.
//!
//! The library treats an unknown word as a log target and disables all other targets, so a misspelt level would silence
//! the log.

use crate::nearest::nearest;
use crate::validate::{Findings, add_finding};

/// Maximum length of `log.level`, which is the size of the buffer that the supervisor shares with the daemons.
pub const LEVEL_BYTES_MAX: usize = 1024;
const LEVELS: [&str; 6] = ["error", "warn", "info", "debug", "trace", "off"];
const KEY: &str = "log.level";

pub(crate) fn check_level(text: &str, findings: &mut Findings) {
    if text.len() > LEVEL_BYTES_MAX {
        let bytes = text.len();
        add_finding(findings, KEY, format!("is {bytes} bytes long, but the maximum is {LEVEL_BYTES_MAX}"));
        return;
    }
    for part in text.split(',') {
        if part.trim() != part || part.contains(char::is_control) {
            add_finding(findings, KEY, format!("contains {part:?}: remove spaces and control characters"));
        } else if !part.contains(['=', '[']) && !LEVELS.iter().any(|level| level.eq_ignore_ascii_case(part)) {
            let intended =
                nearest(part, &LEVELS).map(|level| format!(" (did you mean '{level}'?)")).unwrap_or_default();
            add_finding(
                findings,
                KEY,
                format!(
                    "'{part}' is not a log level{intended}: expected one of {}, or a per-component level such as \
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
    fn levels_and_filters_are_accepted() {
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
        for (bad, intended) in [
            ("warning", "'warning' is not a log level (did you mean 'warn'?)"),
            ("inof", "'inof' is not a log level (did you mean 'info'?)"),
            ("", "'' is not a log level: expected one of error, warn, info, debug, trace, off,"),
            ("info,", "'' is not a log level"),
            ("mareedb_storaged=debug,verbose", "'verbose' is not a log level"),
            ("info, mareedb_storaged=debug", "\" mareedb_storaged=debug\""),
            ("info,mareedb\0_storaged=debug", "control characters"),
        ] {
            let messages = messages(bad);
            assert!(matches!(&messages[..], [message] if message.contains(intended)), "{bad:?}: {messages:?}");
        }
        let long = "info,".repeat(LEVEL_BYTES_MAX);
        assert_eq!(messages(&long), ["is 5120 bytes long, but the maximum is 1024"]);
    }
}
