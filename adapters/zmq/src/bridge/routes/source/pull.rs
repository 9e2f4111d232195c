//! A PULL socket, or the receiving half of a duplex socket, as the source of a route.
//!
//! The socket is read only after the route has accepted all earlier messages, so a full route
//! applies backpressure to the PUSH peers.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;

use tokio_util::sync::CancellationToken;
use weida_engine::{DropCause, Outcome};

use super::input::RouteInput;
use crate::bridge::SocketPattern;
use crate::bridge::socket_context::SocketContext;
use crate::message::Message;

/// The task of a PULL socket.
#[derive(Debug)]
pub(crate) struct PullSource {
    pub(crate) socket_context: Arc<SocketContext>,
    pub(crate) input: RouteInput,
}

impl PullSource {
    /// Reads until `stop` is cancelled. On shutdown, the receive queues are drained. On a reload,
    /// unread messages stay queued for the next route.
    pub(crate) async fn run(mut self, stop: CancellationToken, shutdown: &CancellationToken) {
        let mut stopped = pin!(stop.cancelled());
        loop {
            let next = async {
                self.input.flush().await;
                self.socket_context.recv().await
            };
            let message = tokio::select! {
                biased;
                () = &mut stopped => break,
                message = next => message,
            };
            let Some(message) = message else { return };
            let count = self.read_batch(message);
            // A reload may close the route as soon as this task yields.
            let _: Poll<()> = poll_fn(|cx| Poll::Ready(self.input.poll_flush(cx))).await;
            crate::bridge::consume_budget(count).await;
        }
        // Peers do not resend the messages that the socket has already received.
        let mut remaining = self.socket_context.socket.shared.unread_messages();
        self.input.flush().await;
        while remaining > 0
            && shutdown.is_cancelled()
            && let Some(message) = self.socket_context.try_recv()
        {
            remaining = remaining.saturating_sub(self.read_batch(message));
            self.input.flush().await;
        }
    }

    fn read_batch(&mut self, first: Message) -> usize {
        let Self {
            socket_context,
            input,
        } = self;
        let is_router = socket_context.config.pattern == SocketPattern::Router;
        socket_context.read_batch(first, |peer, frames, now| {
            if is_router
                && let (Some(id), Some(principal)) = (&peer.routing_id, &peer.session.principal)
                && !principal.is_anonymous()
                && !socket_context.routing_ids.lock().claim(id, principal, now)
            {
                return input.discard(frames, &Outcome::Dropped(DropCause::NotAuthorized));
            }
            input.push(peer, frames, now);
        })
    }
}
