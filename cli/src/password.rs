//! Reads passwords from the terminal without echo, or from standard input. Passwords are never accepted as arguments,
//! which other users could see.

use crate::failure::Failure;
use std::io::{self, IsTerminal};

/// Prompts for a password. Returns `None` if there is no terminal.
pub fn prompt(prompt: &str) -> Option<String> {
    io::stderr().is_terminal().then(|| rpassword::prompt_password(prompt).ok())?
}

/// Reads a user's new password, either by prompting twice or from the first line of standard input.
///
/// # Errors
/// Returns an error if the password is empty or the two entries do not match.
pub fn new(user: &str) -> Result<String, Failure> {
    let failed = |error: io::Error| {
        Failure::Local(format!(
            "the password cannot be read: {error}\n       \
             Type it in a terminal, or send it to standard input as UTF-8."
        ))
    };
    let password = if io::stdin().is_terminal() {
        let typed = rpassword::prompt_password(format!("New password for {user}: ")).map_err(failed)?;
        if !typed.is_empty() && typed != rpassword::prompt_password("Retype password: ").map_err(failed)? {
            return Err(Failure::Usage("the passwords do not match; nothing was changed".into()));
        }
        typed
    } else {
        let line = io::stdin().lines().next().transpose().map_err(failed)?;
        line.unwrap_or_default().trim_start_matches('\u{feff}').to_owned()
    };
    if password.is_empty() {
        let reason = "no password given: type one, or send it to standard input. Use --no-password for users with a \
             token or a certificate";
        return Err(Failure::Usage(reason.into()));
    }
    Ok(password)
}
