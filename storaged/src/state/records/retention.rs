//! Decides how long superseded versions stay readable.
//!
//! Retention uses logged time. A revision clock that jumps forward would end it early, and one that is set back would
//! extend it until the wall clock catches up.

use super::StateRecord;
use crate::state::keys::KEY_BYTES_MAX;
use mareedb_ipc::wire::Revision;

/// Number of marks per retention period. Versions are therefore retained at most an eighth longer than configured.
const MARKS: u64 = 8;
/// Maximum number of stored marks, regardless of changes to the setting.
const MARKS_MAX: usize = 32;

/// Returns whether the marks of a received state are valid. Invalid marks could retain old versions forever, or make
/// them unreadable.
pub(super) fn is_valid(state: &StateRecord) -> bool {
    let are_valid = |marks: &[(u64, Revision)], oldest: Revision| {
        let is_ascending = marks.is_sorted_by(|a, b| a.0 < b.0 && a.1 <= b.1);
        let last = marks.last().is_none_or(|(at, revision)| *at <= state.logged_ms && *revision <= state.clock);
        marks.len() <= MARKS_MAX && is_ascending && last && oldest <= state.clock
    };
    let retained = &state.extension.retained;
    are_valid(&state.marks, state.oldest)
        && retained.is_sorted_by(|a, b| a.id < b.id)
        && retained
            .iter()
            .all(|it| are_valid(&it.marks, it.oldest) && it.id <= state.clock && it.prefix.len() <= KEY_BYTES_MAX)
}

/// Advances the oldest readable revision after an entry. It never moves backwards, because earlier versions may already
/// be removed (SM-6).
///
/// `before` is the logged time and revision before the entry. It lets versions from before a long pause expire as soon
/// as the pause is over.
pub(crate) fn advance(state: &mut StateRecord, before: (u64, Revision)) {
    let after = (state.logged_ms, state.clock);
    advance_one(&mut state.marks, &mut state.oldest, state.rules.history_ms, before, after);
    for retained in &mut state.extension.retained {
        advance_one(&mut retained.marks, &mut retained.oldest, retained.history_ms, before, after);
    }
}

fn advance_one(
    marks: &mut Vec<(u64, Revision)>,
    oldest: &mut Revision,
    retention_ms: u64,
    before: (u64, Revision),
    (now, clock): (u64, Revision),
) {
    let since = marks.last().map(|(at, _)| now.saturating_sub(*at));
    if since.is_none_or(|since| since >= (retention_ms / MARKS).max(1)) {
        match marks.last_mut() {
            Some(last) if last.0 == before.0 => last.1 = before.1,
            Some(last) if last.0 < before.0 && before.0 < now => marks.push(before),
            _ => {}
        }
        marks.push((now, clock));
    }
    let is_expired = |at: &u64| now.saturating_sub(*at) >= retention_ms;
    if let Some(newest) = marks.iter().rposition(|(at, _)| is_expired(at)) {
        *oldest = marks[newest].1.max(*oldest);
        marks.drain(..newest);
    }
    let excess = marks.len().saturating_sub(MARKS_MAX);
    marks.drain(..excess);
}

#[cfg(test)]
mod tests {
    use super::*;
    use mareedb_ipc::wire::stable::command::Rules;

    /// For any timing of entries, the whole retention period is readable, and at most an eighth more is retained.
    #[test]
    fn history_is_retained_for_the_configured_time_and_little_longer() {
        let retention_ms = 800;
        let rules = Rules { history_ms: retention_ms, ..Rules::default() };
        let mut state = StateRecord::initial(&rules);
        // The time of each new revision, at which the earlier ones were superseded.
        let mut revisions: Vec<(u64, Revision)> = Vec::new();
        let mut random = 1u64;
        for entry in 0..20_000u64 {
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            let elapsed = match random >> 60 {
                0 => 0,
                15 if entry % 50 == 0 => 10 * retention_ms,
                factor => factor * factor,
            };
            let before = (state.logged_ms, state.clock);
            state.logged_ms += elapsed;
            // The revision clock may jump or stall.
            state.clock = Revision(state.clock.0 + 1 + (random >> 40) % 100_000);
            advance(&mut state, before);
            assert!(is_valid(&state));
            revisions.push((state.logged_ms, state.clock));
            // The state one retention period ago is that of the last revision up to that time.
            let then = state.logged_ms.saturating_sub(retention_ms);
            let at = revisions.partition_point(|(at, _)| *at <= then);
            if let Some((_, readable)) = at.checked_sub(1).map(|at| revisions[at]) {
                assert!(state.oldest <= readable, "entry {entry}");
            }
            // An entry's elapsed time precedes it, so anything older than 9/8 of the retention period before the last
            // pause must have expired.
            let long_ago = before.0.saturating_sub(retention_ms + retention_ms / MARKS + 1);
            let at = revisions.partition_point(|(at, _)| *at < long_ago);
            if let Some((_, expired)) = at.checked_sub(1).map(|at| revisions[at]) {
                assert!(state.oldest >= expired, "entry {entry}");
            }
        }
    }
}
