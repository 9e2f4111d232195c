//! Disconnect reasons shared by the modules of the NATS client.

use std::time::Duration;

use weida_engine::remedy;
use weida_net::DisconnectKind::{Handshake, LameDuck, Lost, PingTimeout, Refused};
use weida_net::DisconnectKind::{Tls, Unreachable, Unsupported};
use weida_net::{Disconnect, Retry};

/// The delay between connection attempts after a configuration error, which only an operator can
/// fix.
const MISCONFIGURED_RETRY_DELAY: Duration = Duration::from_secs(60);

pub(crate) const LOST: Disconnect = Disconnect::new(Lost, "the connection to the server was lost");
pub(crate) const SILENT: Disconnect = silent("the server did not respond in time");
pub(crate) const TLS: Disconnect = Disconnect::new(Tls, "the TLS handshake with the server failed");
pub(crate) const UNREACHABLE: Disconnect =
    Disconnect::new(Unreachable, "the server cannot be reached").with_remedy(remedy::START_SERVER);
pub(crate) const NO_HANDSHAKE: Disconnect = Disconnect::new(Handshake, "the NATS handshake failed");
pub(crate) const NOT_NATS: Disconnect =
    Disconnect::new(Handshake, "the peer at this address is not a NATS server");
pub(crate) const BAD_LOGIN: Disconnect = refused("the server rejected the credentials").with_remedy(
    "Give the broker the login that the server expects, and reload: `username` with a password, \
     `token_env`, `nkey_seed_file` or `creds_file`.");
pub(crate) const BAD_SEED: Disconnect = refused("the nkey seed or credentials file is invalid")
    .with_remedy("Repair the file in `nkey_seed_file` or `creds_file`.");

pub(crate) const NO_HEADERS: Disconnect =
    misconfigured("the server does not support message headers")
        .with_retry(Retry::Backoff)
        .with_remedy("Upgrade the server to 2.2 or later, and remove its `no_header_support`.");
pub(crate) const NO_INBOX: Disconnect =
    misconfigured("no permission to subscribe to the reply inbox")
        .with_remedy("Allow it on the server, or change `nats.inbox_prefix`.");
pub(crate) const NO_ACK: Disconnect =
    misconfigured("the stream has no_ack, and confirms no message")
        .with_retry(Retry::Backoff)
        .with_remedy("Turn `no_ack` off, or publish to core subjects without `expect_stream`.");
pub(crate) const REFUSED: Disconnect =
    Disconnect::new(Handshake, "the server refused the connection");
pub(crate) const LAME_DUCK: Disconnect =
    Disconnect::new(LameDuck, "the server is shutting down (lame duck mode)")
        .with_retry(Retry::Now);

/// Describes an error that the server sent instead of accepting the connection. It has no code.
pub(crate) fn refusal(text: &str) -> Option<Disconnect> {
    let lower = text.to_ascii_lowercase();
    let is_about_login = lower.contains("authorization") || lower.contains("authentication");
    if is_about_login && !lower.contains("timeout") {
        Some(BAD_LOGIN)
    } else if lower.contains("maximum") && lower.contains("connections") {
        Some(REFUSED.with_remedy(remedy::RAISE_CONNECTION_LIMIT))
    } else {
        None
    }
}

/// The server lacks something that the route needs, but may have it soon.
pub(crate) const fn unavailable(reason: &'static str) -> Disconnect {
    Disconnect::new(Unsupported, reason)
}

/// The route cannot work until an operator changes the server or the configuration.
pub(crate) const fn misconfigured(reason: &'static str) -> Disconnect {
    let retry = Retry::After(MISCONFIGURED_RETRY_DELAY);
    unavailable(reason).broken().with_retry(retry)
}

/// The server stopped responding.
pub(crate) const fn silent(reason: &'static str) -> Disconnect {
    Disconnect::new(PingTimeout, reason)
}

const fn refused(reason: &'static str) -> Disconnect {
    let disconnect = Disconnect::new(Refused, reason).broken();
    disconnect.with_retry(Retry::Slow)
}
