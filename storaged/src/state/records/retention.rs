//! Decides how long superseded versions can be read. By logged time: a revision clock that jumps would end that early, or, when it is set
//! back, extend it until the wall clock has caught up.

use super::StateRecord;
use crate::state::keys::KEY_BYTES_MAX;
use mareedb_ipc::wire::Revision;

/// Marks in the retention time. So versions are kept for an eighth longer at most.
const MARKS: u64 = 8;
/// The most marks that are kept, however the setting has changed.
const MARKS_MAX: usize = 32;

/// Whether the marks of a received state are possible. With others, old versions could be kept for ever, or not be readable at all.
pub(super) fn is_sound(state: &StateRecord) -> bool {
    let are_sound = |marks: &[(u64, Revision)], oldest: Revision| {
        let grow = marks.is_sorted_by(|a, b| a.0 < b.0 && a.1 <= b.1);
        let last = marks.last().is_none_or(|(at, revision)| *at <= state.logged_ms && *revision <= state.clock);
        marks.len() <= MARKS_MAX && grow && last && oldest <= state.clock
    };
    let retained = &state.extension.retained;
    are_sound(&state.marks, state.oldest)
        && retained.is_sorted_by(|a, b| a.id < b.id)
        && retained
            .iter()
            .all(|it| are_sound(&it.marks, it.oldest) && it.id <= state.clock && it.prefix.len() <= KEY_BYTES_MAX)
}

/// Advances the oldest revision that can be read, after an entry. It never goes back, since versions before it may be removed already
/// (SM-6).
///
/// `before`: logged time and revision before the entry. By them versions from before a long pause expire as soon as the pause is over.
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
    keep: u64,
    before: (u64, Revision),
    (now, clock): (u64, Revision),
) {
    let since = marks.last().map(|(at, _)| now.saturating_sub(*at));
    if since.is_none_or(|since| since >= (keep / MARKS).max(1)) {
        match marks.last_mut() {
            Some(last) if last.0 == before.0 => last.1 = before.1,
            Some(last) if last.0 < before.0 && before.0 < now => marks.push(before),
            _ => {}
        }
        marks.push((now, clock));
    }
    let past = |at: &u64| now.saturating_sub(*at) >= keep;
    if let Some(newest) = marks.iter().rposition(|(at, _)| past(at)) {
        *oldest = marks[newest].1.max(*oldest);
        marks.drain(..newest);
    }
    let many = marks.len().saturating_sub(MARKS_MAX);
    marks.drain(..many);
}

#[cfg(test)]
mod tests {
    use super::*;
    use mareedb_ipc::wire::lasting::command::Rules;

    /// Whatever the entries' times: all of the last `keep` ms can be read, and no more than an eighth longer is kept.
    #[test]
    fn the_past_is_kept_for_its_time_and_not_much_longer() {
        let keep = 800;
        let rules = Rules { history_ms: keep, ..Rules::default() };
        let mut state = StateRecord::first(&rules);
        // Times at which there was a new revision: those before it were superseded then.
        let mut revisions: Vec<(u64, Revision)> = Vec::new();
        let mut random = 1u64;
        for entry in 0..20_000u64 {
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            let elapsed = match random >> 60 {
                0 => 0,
                15 if entry % 50 == 0 => 10 * keep,
                by => by * by,
            };
            let before = (state.logged_ms, state.clock);
            state.logged_ms += elapsed;
            // The revision clock may leap and stand still.
            state.clock = Revision(state.clock.0 + 1 + (random >> 40) % 100_000);
            advance(&mut state, before);
            assert!(is_sound(&state));
            revisions.push((state.logged_ms, state.clock));
            // The state as of `keep` ago is the one of the last revision up to then.
            let then = state.logged_ms.saturating_sub(keep);
            let at = revisions.partition_point(|(at, _)| *at <= then);
            if let Some((_, readable)) = at.checked_sub(1).map(|at| revisions[at]) {
                assert!(state.oldest <= readable, "entry {entry}");
            }
            // An entry's time passes before it: what was there at `keep` and an eighth before the last pause is gone.
            let long_ago = before.0.saturating_sub(keep + keep / MARKS + 1);
            let at = revisions.partition_point(|(at, _)| *at < long_ago);
            if let Some((_, gone)) = at.checked_sub(1).map(|at| revisions[at]) {
                assert!(state.oldest >= gone, "entry {entry}");
            }
        }
    }
}
