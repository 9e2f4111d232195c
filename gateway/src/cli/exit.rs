//! The exit codes of all commands.

use std::process::ExitCode;

use crate::process::ExitStatus;

/// The exit code of a command.
///
/// Codes are ordered by their numbers. A command with several results exits with the highest.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum Exit {
    /// The command succeeded, or the gateway is ready.
    Success = 0,
    /// The command or the gateway failed.
    Failed = 1,
    /// The arguments are invalid.
    Usage = 2,
    /// The configuration is invalid.
    InvalidConfig = 3,
    /// The shutdown lost messages or was aborted.
    DrainExpired = 4,
    /// The data folder is locked or unusable.
    Storage = 5,
    /// A broker is unreachable, rejects the login, or lacks something that a route needs.
    BrokerFailed = 6,
    /// The gateway is unreachable.
    Unreachable = 7,
    /// The gateway is running but not ready.
    NotReady = 8,
}

impl Exit {
    /// Returns the numeric exit code.
    #[must_use]
    pub const fn code(self) -> u8 {
        self as u8
    }
}

impl From<ExitStatus> for Exit {
    fn from(status: ExitStatus) -> Self {
        match status {
            ExitStatus::Drained => Self::Success,
            ExitStatus::Fatal | ExitStatus::Rejoin => Self::Failed,
            ExitStatus::Invalid => Self::InvalidConfig,
            ExitStatus::DrainExpired => Self::DrainExpired,
            ExitStatus::Storage => Self::Storage,
        }
    }
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> Self {
        Self::from(exit.code())
    }
}
