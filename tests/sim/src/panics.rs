//! A panic hook that captures the panics of simulated daemons, so that they can be reported with the seed.

use std::any::Any;
use std::cell::RefCell;
use std::panic::PanicHookInfo;

thread_local! {
    /// The location of the last panic, or `None` if this thread's panics are printed as usual.
    static LAST: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Installs the hook. It affects only threads that have called [`enable_capture`].
pub fn install() {
    let print = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |info| {
        if !keep(info) {
            print(info);
        }
    }));
}

fn keep(info: &PanicHookInfo<'_>) -> bool {
    LAST.try_with(|last| {
        let mut last = last.borrow_mut();
        let Some(kept) = last.as_mut() else {
            return false;
        };
        let place = info.location().map_or_else(String::new, |place| format!("{}:{}", place.file(), place.line()));
        *kept = place;
        if std::env::var_os("RUST_BACKTRACE").is_some() {
            let trace = std::backtrace::Backtrace::force_capture();
            kept.push('\n');
            kept.push_str(&trace.to_string());
        }
        true
    })
    .unwrap_or(false)
}

/// Captures this thread's panics from now on.
pub fn watch() {
    LAST.set(Some(String::new()));
}

/// Returns the message and location of a panic on this thread.
pub fn message(payload: &(dyn Any + Send)) -> String {
    let place = LAST.with_borrow(|last| last.clone().unwrap_or_default());
    format!("{} ({place})", crate::executor::text(payload))
}
