//! Runs a session and cleans up after it. Its resources are released before waiting for the client
//! to close.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;

use futures_util::FutureExt;
use tokio_util::sync::CancellationToken;
use tracing::debug;

use super::super::context::ServerContext;
use super::super::shared_limits::PublishFinisher;
use super::super::stream::Stream;
use crate::broker::io::{WriteBuffer, close};
use crate::broker::session::{ConnectionHandle, DisconnectRequest, SessionGuard};
use crate::listener::connection::{
    CloseReason, ConnectionDriver, ReleasedConnection, ServedConnection, UnackedPublishes,
};
use crate::metrics::{CloseCause, ListenerMetrics};
use crate::routes::listener::{ClientEvent, SessionIngress};
use crate::state::Connection;

/// An admitted client whose session is about to be served.
pub(super) struct AdmittedClient {
    pub(super) session_guard: SessionGuard,
    pub(super) gauge: SessionGaugeGuard,
}

/// A client whose session is being served. This is all that the task of an idle client holds.
pub(super) struct ServedClient {
    connection: ServedConnection,
    /// Dropped after the connection on a panic, so that the client ID is freed only after the
    /// driver has returned its messages.
    connected: AdmittedClient,
    server: Arc<ServerContext>,
    stop: CancellationToken,
}

/// Counts one session in the connected gauge. If it is dropped without a close reason, its task has
/// panicked, and an internal error is counted.
pub(super) struct SessionGaugeGuard {
    metrics: Arc<ListenerMetrics>,
    has_ended: bool,
}

impl SessionGaugeGuard {
    pub(super) fn new(metrics: &Arc<ListenerMetrics>) -> Self {
        metrics.session_connected();
        Self {
            metrics: Arc::clone(metrics),
            has_ended: false,
        }
    }

    fn record_close(&mut self, closed: CloseCause) {
        self.has_ended = true;
        self.metrics.count_closed(closed);
    }
}

impl Drop for SessionGaugeGuard {
    fn drop(&mut self) {
        if !self.has_ended {
            self.metrics.count_closed(CloseCause::Internal);
        }
        self.metrics.session_disconnected();
    }
}

impl ServedClient {
    /// Tells the routes that the client has connected.
    pub(super) fn new(
        server: Arc<ServerContext>,
        (connection, connected): (ServedConnection, AdmittedClient),
        stop: CancellationToken,
    ) -> Self {
        let client = Self {
            connection,
            connected,
            server,
            stop,
        };
        if client.stop.is_cancelled() {
            // The shutdown may have been broadcast before this session was registered.
            client.handle().close(DisconnectRequest::Shutdown);
        }
        publish_event(&client.server, &client.connected, ClientEvent::Connected);
        client
    }

    pub(super) fn handle(&self) -> &Arc<ConnectionHandle> {
        &self.connected.session_guard.client_handle
    }

    /// Serves the client until the connection ends. Pass the result to [`close`](Self::close).
    ///
    /// # Cancel safety
    ///
    /// Cancel safe.
    pub(super) fn serve(&mut self) -> impl Future<Output = (Box<ConnectionDriver>, CloseReason)> {
        poll_fn(move |cx| self.connection.poll(cx))
    }

    /// Releases the session and closes the connection. The future is boxed, because it needs more
    /// memory than an idle client should hold.
    pub(super) fn close(
        self,
        (driver, close_reason): (Box<ConnectionDriver>, CloseReason),
    ) -> Pin<Box<impl Future<Output = ()>>> {
        Box::pin(clean_up(
            self.server,
            self.connected,
            driver,
            self.stop,
            close_reason,
        ))
    }
}

/// Passes an event to the current routes, unless a shutdown has already reported the client.
fn publish_event(server: &ServerContext, connected: &AdmittedClient, event: ClientEvent) {
    let has_reported_shutdown = server.sessions.has_reported_shutdown.read();
    if !*has_reported_shutdown {
        let successor = server.successor();
        let client = &connected.session_guard.client_handle;
        let current = successor.as_deref().unwrap_or(server);
        current.routes.publish_event(client, event);
    }
}

async fn clean_up(
    server: Arc<ServerContext>,
    mut connected: AdmittedClient,
    driver: Box<ConnectionDriver>,
    stop: CancellationToken,
    close_reason: CloseReason,
) {
    connected.gauge.record_close(close_reason.cause);
    debug!(
        parent: &connected.session_guard.client_handle.span(),
        reason = close_reason.cause.as_str(),
        "connection ended"
    );
    let session = Arc::clone(connected.session_guard.client_handle.session());
    let policy = &mut connected.session_guard.on_disconnect;
    if !close_reason.publish_will {
        policy.will = None;
    }
    if policy.expiry_secs > 0
        && let Some(secs) = close_reason.expiry_secs
    {
        policy.expiry_secs = server.session_expiry(secs, &session.key().principal);
    }
    if close_reason.cause == CloseCause::QueueFull {
        policy.expiry_secs = 0;
    }
    policy.keep_will_stored = stop.is_cancelled()
        && close_reason.cause == CloseCause::Shutdown
        && policy.expiry_secs > 0
        && session.persister().is_durable();
    let will = policy.take_immediate_will();
    let ReleasedConnection {
        stream,
        write,
        connection,
        mut handler,
        mut acks,
    } = driver.release(will);
    handler.flush(|serial, verdict| acks.settle(serial, verdict));
    // The client's next connection waits for the session, so its messages cannot overtake these.
    if handler.has_waiting_qos0() {
        // Another client needs the slot of an evicted one.
        if close_reason.cause != CloseCause::Evicted
            && let Some(_permit) = server.shared.finisher.try_reserve(&handler)
        {
            let settled = |serial, verdict| acks.settle(serial, verdict);
            handler.wait_for_qos0(settled).await;
        }
        handler.shed_qos0();
        handler.flush(|serial, verdict| acks.settle(serial, verdict));
    }
    // If no route results are outstanding, drop `acks` now. That records the state of the QoS 2
    // exchanges for a client that has already reconnected.
    let acks = (!handler.is_idle()).then_some(acks);
    // A takeover waits for the session guard, so this event precedes that of the next connection.
    let event = ClientEvent::Disconnected(close_reason.cause);
    publish_event(&server, &connected, event);
    drop((connected.session_guard, connected.gauge));
    if let Some(acks) = acks {
        Box::pin(finish(&server.shared.finisher, handler, acks)).await;
    }
    send_disconnect(stream, write, connection, close_reason).await;
}

/// Passes publishes that are still in their routes to the `PublishFinisher`, or waits for them here
/// if it is full.
async fn finish(
    finisher: &PublishFinisher,
    mut handler: SessionIngress,
    mut acks: UnackedPublishes,
) {
    let mut permit = finisher.try_reserve(&handler);
    if permit.is_none() {
        // Clients that keep reconnecting while a route is full must not exhaust memory or
        // connection slots.
        handler.abandon();
        handler.flush(|serial, verdict| acks.settle(serial, verdict));
        permit = finisher.try_reserve(&handler);
    }
    if handler.is_idle() {
        return;
    }
    let finished = handler.finish(move |serial, verdict| acks.settle(serial, verdict));
    match permit {
        Some(permit) => finisher.spawn(permit, finished),
        None => drop(finisher.abort.run_until_cancelled(finished).await),
    }
}

async fn send_disconnect(
    stream: Stream,
    mut write: WriteBuffer,
    mut connection: Connection,
    close_reason: CloseReason,
) {
    if close_reason.cause == CloseCause::Lost {
        return;
    }
    if let Some(disconnect) = close_reason
        .reason
        .and_then(|reason| connection.close(reason))
    {
        // A DISCONNECT that exceeds the client's Maximum Packet Size is omitted.
        let _: Result<usize, _> = connection.write(&disconnect, write.control());
    }
    let client_disconnected = matches!(
        close_reason.cause,
        CloseCause::Client | CloseCause::ClientWithWill
    );
    if client_disconnected && write.pending_bytes() == 0 && stream.is_raw_socket() {
        // The client has disconnected and nothing is left to write, so lingering is unnecessary.
        return;
    }
    let closed = Box::pin(close(stream, write));
    if close_reason.cause == CloseCause::Evicted {
        // Another client needs the slot, so do not wait for this one.
        closed.now_or_never();
    } else {
        closed.await;
    }
}
