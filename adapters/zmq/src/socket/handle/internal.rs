//! The `inproc` sockets that the library opens itself, as libzmq does: for a monitor, and for a ZAP
//! request.

use std::sync::Arc;
use std::time::Duration;

use super::SocketHandle;
use crate::engine::auth::ZapResponse;
use crate::engine::context::Context;
use crate::error::Error;
use crate::message::Message;
use crate::monitor::{EventKind, MonitorEvent};
use crate::options::SocketOptions;
use crate::socket::{DealerSocket, PairSocket};
use crate::zap::ZAP_ENDPOINT;

/// Sends a request to the socket that is bound to `ZAP_ENDPOINT`, and returns its reply.
pub(crate) fn request_zap(context: Context, request: Message) -> ZapResponse {
    Box::pin(async move {
        let dealer = DealerSocket::new(&context)?;
        dealer.connect(ZAP_ENDPOINT)?;
        dealer.send(request).await?;
        dealer.recv().await
    })
}

/// Binds a PAIR socket to an `inproc` endpoint and sends events on it in libzmq's encoding.
pub(crate) fn serve_monitor(
    handle: &SocketHandle,
    endpoint: &str,
    kinds: EventKind,
) -> Result<(), Error> {
    if !endpoint.starts_with("inproc://") {
        return Err(Error::InvalidEndpoint {
            endpoint: endpoint.to_owned(),
            reason: "a monitor endpoint must use inproc://",
        });
    }
    let context = Context {
        inner: Arc::clone(&handle.shared.context),
    };
    let options = SocketOptions {
        send_timeout: Some(SEND_TIMEOUT),
        ..SocketOptions::default()
    };
    let pair = PairSocket::with_options(&context, options)?;
    pair.bind(endpoint)?;
    // libzmq's encoding has 16 bits, which excludes the extensions.
    let mut events = handle.monitor(kinds & EventKind::from_bits_truncate(u16::MAX.into()));
    handle.shared.context.spawn(async move {
        while let Some(event) = events.next().await {
            let message = encode(&event);
            // While no peer is connected, events wait in the bounded queue. They are dropped when
            // the socket closes.
            while let Err(error) = pair.send(message.clone()).await {
                if error != Error::Again || events.is_stopped() {
                    return;
                }
            }
        }
    })
}

/// How long the last events of a closed socket wait for a peer.
const SEND_TIMEOUT: Duration = Duration::from_secs(1);

fn encode(event: &MonitorEvent) -> Message {
    let kind = u16::try_from(event.kind.bits()).unwrap_or(0);
    let mut head = Vec::with_capacity(6);
    head.extend(kind.to_ne_bytes());
    head.extend(event.value.to_ne_bytes());
    Message::multipart([head, event.endpoint.clone().into_bytes()])
}
