//! Verifies a broker's login and socket type, where a connection takes no messages.

use futures_util::future::join_all;
use tokio::time::timeout;
use weida_engine::Untrusted;
use weida_engine::adapter::{ComponentError, ProbeResult};
use weida_engine::config::Secret;

use crate::bridge::SocketPattern;
use crate::bridge::config::settings::{Side, SocketSettings};
use crate::bridge::handshake_errors::{CHECK_HANDSHAKE, remedy_for};
use crate::monitor::EventKind;
use crate::socket::handle::SocketHandle;
use crate::{Context, ContextOptions};

/// Returns one result for each endpoint of a broker.
pub(super) async fn probe(settings: &SocketSettings) -> Vec<ProbeResult> {
    use SocketPattern::{Dealer, Pair, Pub, Pull, Push, Rep, Req, Router, Sub, XPub, XSub};

    match (&settings.side, settings.pattern) {
        (Side::Listener(_), _) => Vec::new(),
        // A `req` socket is a DEALER on the wire.
        (Side::Broker, Pull | Rep | Req | Dealer | Router | Pair) => {
            let step = "the connection, because the peer could send messages over it";
            vec![ProbeResult::not_tried(None, step)]
        }
        (Side::Broker, Pub | XPub | Sub | XSub | Push) => {
            let mut handshakes = Vec::new();
            for endpoint in &settings.connect {
                handshakes.push(handshake(settings, endpoint));
            }
            let results = join_all(handshakes).await.into_iter();
            results
                .map(|result| ProbeResult {
                    route: None,
                    result,
                })
                .collect()
        }
    }
}

async fn handshake(settings: &SocketSettings, endpoint: &str) -> Result<String, ComponentError> {
    let context = Context::with_options(ContextOptions::new().linger_on_exit(false));
    let kind = settings.pattern.socket_type();
    let socket = SocketHandle::new(&context, kind, settings.effective_options())?;
    let mut events = socket.monitor(
        EventKind::HANDSHAKE_SUCCEEDED
            | EventKind::CLOSED
            | EventKind::PEER_ERROR
            | EventKind::HANDSHAKE_FAILED_AUTH
            | EventKind::HANDSHAKE_FAILED_PROTOCOL
            | EventKind::HANDSHAKE_FAILED_NO_DETAIL,
    );
    socket.connect(endpoint, None)?;
    let Ok(Some(event)) = timeout(settings.options.connect_timeout, events.next()).await else {
        let error = ComponentError::new(format!("{endpoint} does not answer"));
        return Err(error.with_help(CHECK_HANDSHAKE));
    };
    if event.kind == EventKind::HANDSHAKE_SUCCEEDED {
        return Ok(format!("connected to {endpoint}"));
    }
    let detail = Secret::redact_all(&event.detail);
    let message = format!("cannot connect to {endpoint}: {:?}", Untrusted(&detail));
    Err(ComponentError::new(message).with_help(remedy_for(&event)))
}
