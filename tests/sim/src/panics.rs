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
        if !capture(info) {
            print(info);
        }
    }));
}

fn capture(info: &PanicHookInfo<'_>) -> bool {
    LAST.try_with(|last| {
        let mut last = last.borrow_mut();
        let Some(captured) = last.as_mut() else {
            return false;
        };
        let location =
            info.location().map_or_else(String::new, |location| format!("{}:{}", location.file(), location.line()));
        *captured = location;
        if std::env::var_os("RUST_BACKTRACE").is_some() {
            let trace = std::backtrace::Backtrace::force_capture();
            captured.push('\n');
            captured.push_str(&trace.to_string());
        }
        true
    })
    .unwrap_or(false)
}

/// Captures this thread's panics from now on.
pub fn enable_capture() {
    LAST.set(Some(String::new()));
}

/// Returns the message and location of a panic on this thread.
pub fn message(payload: &(dyn Any + Send)) -> String {
    let location = LAST.with_borrow(|last| last.clone().unwrap_or_default());
    format!("{} ({location})", crate::executor::text(payload))
}
