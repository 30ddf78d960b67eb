//! Planted faults: deliberate bugs that the tests must detect (docs/internals/simulation.md).
//!
//! A test enables one [`Fault`] for its thread with `plant`, or for a process and its children by naming it in the
//! environment variable `MAREEDB_PLANTED`. Both need the feature `enabled`. Without it, a hook is still type-checked,
//! but its condition is a constant `false`, so the compiler removes it.

mod faults;

pub use faults::Fault;

/// Declares the hook of a [`Fault`]. It is a statement of its own, and deleting it must leave the correct program.
///
/// - `planted!(Name => return Ok(()));` evaluates an expression or a block if the fault is planted.
/// - `planted!(Name => let is_valid = true);` shadows an existing variable, which otherwise keeps its value.
/// - `planted!(Name if condition => ...);` restricts either form. Only a planted fault evaluates the condition.
#[macro_export]
macro_rules! planted {
    ($fault:ident $(if $condition:expr)? => let $name:ident = $value:expr) => {
        let $name = match $crate::Fault::$fault.is_planted() $(&& $condition)? {
            false => $name,
            true => $value,
        };
    };
    ($fault:ident $(if $condition:expr)? => $effect:expr) => {
        if $crate::Fault::$fault.is_planted() $(&& $condition)? {
            $effect;
        }
    };
}

#[cfg(feature = "enabled")]
thread_local! {
    static IN_THREAD: std::cell::Cell<Option<Fault>> = const { std::cell::Cell::new(None) };
}

#[cfg(feature = "enabled")]
static IN_PROCESS: std::sync::LazyLock<Option<Fault>> = std::sync::LazyLock::new(|| {
    let name = std::env::var_os("MAREEDB_PLANTED").filter(|name| !name.is_empty())?;
    Some(name.to_string_lossy().parse().unwrap_or_else(|error| {
        // A test could catch a panic and count it as the detection of a fault.
        let _ = std::io::Write::write_fmt(&mut std::io::stderr(), format_args!("error: MAREEDB_PLANTED: {error}\n"));
        std::process::exit(2)
    }))
});

/// Replaces this thread's fault. `None` removes it.
#[cfg(feature = "enabled")]
pub fn plant(fault: Option<Fault>) {
    IN_THREAD.set(fault);
}

/// Only [`planted!`] may call these methods.
#[doc(hidden)]
impl Fault {
    #[cfg(feature = "enabled")]
    #[inline]
    pub fn is_planted(self) -> bool {
        IN_THREAD.get() == Some(self) || *IN_PROCESS == Some(self)
    }

    #[cfg(not(feature = "enabled"))]
    #[inline(always)]
    pub const fn is_planted(self) -> bool {
        false
    }
}

impl std::str::FromStr for Fault {
    type Err = String;

    fn from_str(name: &str) -> Result<Fault, String> {
        let fault = Fault::ALL.iter().copied().find(|fault| format!("{fault:?}") == name);
        fault.ok_or_else(|| format!("unknown fault '{name}'; use a name from lib/planted/src/faults.rs"))
    }
}
