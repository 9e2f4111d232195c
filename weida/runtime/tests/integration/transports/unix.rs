//! Tests specific to the Unix socket transport. See
//! `docs/internals/wire-protocol.md#local-transports`.

use weida::Limits;

pub(super) use self::server::Server;

mod bounds;
mod client;
mod file;
mod framing;
mod hostile;
mod hostile_server;
mod parked;
mod preface;
mod server;

/// A RESET chunk with CANCELED, the server's response to any frame that has no reply.
pub(super) const RESET_CANCELED: &str = "02 0300000000000000";

/// Returns limits for a test that runs on a `SteppedClock`.
pub(super) fn short_timeouts() -> Limits {
    Limits {
        hello_timeout_ms: 500,
        header_timeout_ms: 500,
        ..Limits::default()
    }
}
