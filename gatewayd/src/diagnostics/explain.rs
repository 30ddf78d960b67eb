//! Builds findings, which describe a problem, the affected node, the impact and the remedy.

use mareedb_api::v1;

/// Severity levels of findings.
pub(crate) mod level {
    /// Reads or writes are blocked.
    pub(crate) const BAD: &str = "bad";
    /// Operator action is required.
    pub(crate) const WARN: &str = "warn";
    /// Operator action is optional.
    pub(crate) const INFO: &str = "info";
}

/// Creates a finding at the warning level. Clients that display only one line show `message`.
pub(crate) fn finding(code: &str, message: impl Into<String>) -> v1::Reason {
    v1::Reason { code: code.into(), message: message.into(), level: level::WARN.into(), ..v1::Reason::default() }
}

/// Builder methods that add details and remedies to a finding.
pub(crate) trait Explain: Sized {
    /// Sets the severity to one of the constants in [`level`].
    fn level(self, level: &str) -> Self;
    /// Sets the affected node.
    fn with_node(self, node: &str) -> Self;
    /// Sets a short headline and a longer explanation.
    fn with_summary(self, headline: impl Into<String>, explanation: impl Into<String>) -> Self;
    /// Adds a remedy step that runs `command`. `text` states its purpose.
    fn with_command(self, text: impl Into<String>, command: impl Into<String>) -> Self;
    /// Adds a remedy step that opens `link` in a browser. `text` states its purpose.
    fn with_link(self, text: impl Into<String>, link: impl Into<String>) -> Self;
    /// Sets the documentation page that has more details.
    fn with_runbook(self, page: &str) -> Self;
}

impl Explain for v1::Reason {
    fn level(mut self, level: &str) -> Self {
        self.level = level.into();
        self
    }

    fn with_node(mut self, node: &str) -> Self {
        self.node = Some(node.into());
        self
    }

    fn with_summary(mut self, headline: impl Into<String>, explanation: impl Into<String>) -> Self {
        self.headline = headline.into();
        self.means = explanation.into();
        self
    }

    fn with_command(mut self, text: impl Into<String>, command: impl Into<String>) -> Self {
        self.steps.push(v1::Step { text: text.into(), command: command.into(), link: String::new() });
        self
    }

    fn with_link(mut self, text: impl Into<String>, link: impl Into<String>) -> Self {
        self.steps.push(v1::Step { text: text.into(), command: String::new(), link: link.into() });
        self
    }

    fn with_runbook(mut self, page: &str) -> Self {
        self.runbook = page.into();
        self
    }
}
