//! How a command fails: one readable line, one line of help, an exit code.

use model::hub::HubError;
use std::fmt;

/// A failure that a person reads.
#[derive(Clone, Debug)]
pub struct CliError {
    message: String,
    help: String,
    code: u8,
    restart: bool,
}

impl CliError {
    /// A wrong use of the command: exit code 2.
    pub fn usage(message: impl Into<String>, help: impl Into<String>) -> Self {
        Self { message: message.into(), help: help.into(), code: 2, restart: false }
    }

    /// Anything else: exit code 1.
    pub fn new(message: impl fmt::Display, help: impl Into<String>) -> Self {
        Self { message: message.to_string(), help: help.into(), code: 1, restart: false }
    }

    /// A failure that only a bug can cause.
    pub fn bug(message: impl fmt::Display) -> Self {
        Self::new(message, "this is a bug; please report it with the log")
    }

    /// The process must restart from what is on its disk.
    pub fn restart(message: impl fmt::Display) -> Self {
        Self { restart: true, ..Self::new(message, "start it again") }
    }

    /// Whether the process should restart.
    pub fn restarts(&self) -> bool {
        self.restart
    }

    /// What went wrong, without the help.
    pub fn message(&self) -> &str {
        &self.message
    }

    /// The remedy.
    pub fn help(&self) -> &str {
        &self.help
    }

    /// What went wrong and the remedy, in one line.
    pub fn line(&self) -> String {
        format!("{}; {}", self.message, self.help)
    }

    /// The exit code.
    pub fn code(&self) -> u8 {
        self.code
    }
}

impl fmt::Display for CliError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let message: Vec<&str> = self.message.lines().map(str::trim).collect();
        write!(f, "error: {}\nhelp: {}", message.join(" "), self.help)
    }
}

impl std::error::Error for CliError {}

impl From<HubError> for CliError {
    fn from(error: HubError) -> Self {
        let HubError { message, help, usage } = error;
        if usage { Self::usage(message, help) } else { Self::new(message, help) }
    }
}
