//! How a finding is told: what is wrong, on which node, what it means, and what to do.

use mareedb_api::v1;

/// Levels of findings.
pub(crate) mod level {
    /// Reads or writes wait.
    pub(crate) const BAD: &str = "bad";
    /// Somebody has to act.
    pub(crate) const WARN: &str = "warn";
    /// Somebody may want to act.
    pub(crate) const INFO: &str = "info";
}

/// A finding with its message. Who shows one line shows that.
pub(crate) fn finding(code: &str, message: impl Into<String>) -> v1::Reason {
    v1::Reason { code: code.into(), message: message.into(), level: level::WARN.into(), ..v1::Reason::default() }
}

/// Adds to a finding what people ask next.
pub(crate) trait Explain: Sized {
    /// The level, of [`level`].
    fn level(self, level: &str) -> Self;
    /// The node that it is about.
    fn on(self, node: &str) -> Self;
    /// What is wrong, as a short sentence, and what that means.
    fn says(self, headline: impl Into<String>, means: impl Into<String>) -> Self;
    /// A command, and what it is for.
    fn run(self, text: impl Into<String>, command: impl Into<String>) -> Self;
    /// A page in the browser, and what it is for.
    fn open(self, text: impl Into<String>, link: impl Into<String>) -> Self;
    /// The page of the manual that says more.
    fn see(self, page: &str) -> Self;
}

impl Explain for v1::Reason {
    fn level(mut self, level: &str) -> Self {
        self.level = level.into();
        self
    }

    fn on(mut self, node: &str) -> Self {
        self.node = Some(node.into());
        self
    }

    fn says(mut self, headline: impl Into<String>, means: impl Into<String>) -> Self {
        self.headline = headline.into();
        self.means = means.into();
        self
    }

    fn run(mut self, text: impl Into<String>, command: impl Into<String>) -> Self {
        self.steps.push(v1::Step { text: text.into(), command: command.into(), link: String::new() });
        self
    }

    fn open(mut self, text: impl Into<String>, link: impl Into<String>) -> Self {
        self.steps.push(v1::Step { text: text.into(), command: String::new(), link: link.into() });
        self
    }

    fn see(mut self, page: &str) -> Self {
        self.runbook = page.into();
        self
    }
}
