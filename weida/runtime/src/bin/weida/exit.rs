//! Error messages and exit codes.

use std::fmt;
use std::path::Path;
use std::time::Duration;

use weida::{Error, GiveUp};
use weida_core::MAX_PATH_BYTES;

use crate::text::Escaped;

/// Exit code for a usage error, the same as clap's.
pub(crate) const USAGE: u8 = 2;

/// Marks a failed write to a pipe without a reader. It is reported as 1.
const CLOSED_PIPE: u8 = u8::MAX;

/// An error message with its exit code.
#[derive(Debug)]
pub(crate) struct CliError {
    code: u8,
    message: String,
}

impl CliError {
    /// Creates a usage error.
    pub(crate) fn usage(message: impl Into<String>) -> Self {
        Self {
            code: USAGE,
            message: message.into(),
        }
    }

    /// Creates an error for failed local I/O.
    pub(crate) fn io(action: &str, error: std::io::Error) -> Self {
        Self {
            code: 1,
            message: format!("cannot {action}: {error}"),
        }
    }

    /// Creates an error for failed local I/O that describes itself.
    pub(crate) fn local(error: std::io::Error) -> Self {
        Self {
            code: 1,
            message: error.to_string(),
        }
    }

    /// Creates an error for a failed write to stdout.
    pub(crate) fn stdout(error: std::io::Error) -> Self {
        let is_closed = error.kind() == std::io::ErrorKind::BrokenPipe;
        Self {
            code: if is_closed { CLOSED_PIPE } else { 1 },
            message: format!("cannot write to stdout: {error}"),
        }
    }

    /// Returns whether stdout is a pipe whose reader has ended.
    pub(crate) const fn is_closed_pipe(&self) -> bool {
        self.code == CLOSED_PIPE
    }

    /// Creates an error for a failed operation on a local file.
    pub(crate) fn file(action: &str, path: &Path, error: std::io::Error) -> Self {
        Self {
            code: 1,
            message: format!("cannot {action} {}: {error}", path.display()),
        }
    }

    /// Creates an error for a failed initial connection attempt.
    pub(crate) fn dial(url: &str, error: &Error) -> Self {
        let code = match exit_code(error) {
            1 => 7,
            code => code,
        };
        Self {
            code,
            message: format!("{}: {}", Escaped(url), WithHint(error)),
        }
    }

    /// Creates an error for a timeout.
    pub(crate) fn timed_out(url: &str, seconds: u64) -> Self {
        let hint = if url.starts_with("weida://") {
            "; check that the server is running and that no firewall blocks UDP"
        } else {
            ""
        };
        Self {
            code: 7,
            message: format!("{}: no response within {seconds} s{hint}", Escaped(url)),
        }
    }

    /// Creates an error for a request that has timed out.
    pub(crate) fn no_reply(url: &str, timeout: Duration) -> Self {
        Self {
            code: 5,
            message: format!(
                "{}: no complete reply within {} s; the request may still be processed",
                Escaped(url),
                timeout.as_secs_f64()
            ),
        }
    }

    /// Creates an error for a survey without replies.
    pub(crate) fn no_replies(deadline_ms: u64) -> Self {
        Self {
            code: 5,
            message: format!("no response within {deadline_ms} ms"),
        }
    }

    /// Creates an error for a message that was sent but not acknowledged at `level`.
    pub(crate) fn unconfirmed(url: &str, level: &str, reason: &str) -> Self {
        Self {
            code: 1,
            message: format!(
                "{}: the peer's transport received the message, but it was not confirmed as \
                 {level}: {reason}",
                Escaped(url)
            ),
        }
    }

    /// Creates an error for a message that the receiver has refused with `code`. See
    /// `docs/internals/wire-protocol.md#refusal-codes`.
    pub(crate) fn refused(url: &str, code: u64) -> Self {
        let cause = match code {
            64 => "the payload is too large",
            65 => "the destination cannot use its topic",
            66 => "the headers are too large",
            67 => "it has expired",
            68 => "not authorized; check that the gateway's ACL lets this key publish at the path",
            code => return Self::weida(url, &weida::codes::stop_reason(code).into()),
        };
        Self {
            code: exit_code(&Error::Rejected),
            message: format!("{}: the message was refused: {cause}", Escaped(url)),
        }
    }

    /// Creates an error for a failed weida operation.
    pub(crate) fn weida(url: &str, error: &Error) -> Self {
        Self {
            code: exit_code(error),
            message: format!("{}: {}", Escaped(url), WithHint(error)),
        }
    }

    /// Creates an error for a connection that will not be re-established.
    pub(crate) fn disconnected(url: &str, reason: &GiveUp) -> Self {
        let changed = matches!(reason, GiveUp::PeerChanged { .. });
        let reason = reason.to_string();
        let hint = if changed {
            "\nthe server has a new key; if this is expected, update the fingerprint in the address"
        } else {
            ""
        };
        Self {
            code: if changed { 6 } else { 7 },
            message: format!("{}: disconnected: {}{hint}", Escaped(url), Escaped(&reason)),
        }
    }

    /// Returns the exit code.
    pub(crate) fn code(&self) -> u8 {
        if self.is_closed_pipe() { 1 } else { self.code }
    }
}

impl fmt::Display for CliError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

/// Returns the exit code for `error`. Codes 3 to 7 are specific outcomes; all others map to 1,
/// including `Indeterminate`, so that a script does not mistake it for a definite failure.
fn exit_code(error: &Error) -> u8 {
    match error {
        Error::InvalidAddress(..) | Error::InvalidFingerprint(..) | Error::InvalidEndpointPath => {
            USAGE
        }
        Error::Rejected => 3,
        Error::UnknownEndpoint => 4,
        Error::NoReply => 5,
        Error::Untrusted(..) => 6,
        Error::ConnectionLost(..) | Error::NotConnected | Error::Unreachable => 7,
        _ => 1,
    }
}

/// Returns the weida error inside `error`, if reading or writing a transfer caused it.
pub(crate) fn transfer_error(error: &std::io::Error) -> Option<&Error> {
    error.get_ref()?.downcast_ref()
}

/// Formats an error, followed by a hint if there is one.
struct WithHint<'a>(&'a Error);

impl fmt::Display for WithHint<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = self.0.to_string();
        write!(f, "{}", Escaped(&text))?;
        match self.0 {
            Error::Untrusted(presented) => write!(
                f,
                "\nthe server presented {presented}; to trust this key, put it before the '@' in \
                 the address"
            ),
            Error::Indeterminate => write!(
                f,
                "\nthe peer may or may not have received the message; sending it again can \
                 create a duplicate"
            ),
            Error::UnknownEndpoint => write!(
                f,
                "\ncheck the path in the address (a gateway also returns this error when its \
                 ACL denies the path, or the route's destination has no consumer)"
            ),
            Error::InvalidEndpointPath => write!(
                f,
                "\na path must start with '/' and have at most {MAX_PATH_BYTES} bytes and no \
                 control characters"
            ),
            Error::Tls(_) => write!(
                f,
                "\nif the server requires a client certificate, pass --identity FILE"
            ),
            Error::Unsupported => write!(
                f,
                "\nuse `send` for a puller, `request` for a replier and `sub` for a publisher \
                 (to send where a gateway's routes publish, its ACL must name the path in `publish`)"
            ),
            _ => Ok(()),
        }
    }
}
