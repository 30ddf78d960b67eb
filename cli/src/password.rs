//! Reads passwords: from the keyboard without showing them, or from standard input. Never from an argument, which others could see.

use crate::failure::Failure;
use std::io::{self, IsTerminal};

/// Asks at the terminal; `None`: there is none.
pub fn ask(prompt: &str) -> Option<String> {
    io::stderr().is_terminal().then(|| rpassword::prompt_password(prompt).ok())?
}

/// A user's new password: typed twice, or the first line of standard input.
///
/// # Errors
/// There is none, or the two differ.
pub fn new(user: &str) -> Result<String, Failure> {
    let failed = |error: io::Error| Failure::Local(format!("the password cannot be read: {error}"));
    let password = if io::stdin().is_terminal() {
        let typed = rpassword::prompt_password(format!("New password of {user}: ")).map_err(failed)?;
        if !typed.is_empty() && typed != rpassword::prompt_password("Again: ").map_err(failed)? {
            return Err(Failure::Usage("the two passwords differ; nothing was changed".into()));
        }
        typed
    } else {
        let line = io::stdin().lines().next().transpose().map_err(failed)?;
        line.unwrap_or_default().trim_start_matches('\u{feff}').to_owned()
    };
    if password.is_empty() {
        let why = "no password is given: type one, or send it to standard input. --no-password is for users with a token or a certificate";
        return Err(Failure::Usage(why.into()));
    }
    Ok(password)
}
