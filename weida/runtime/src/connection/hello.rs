//! Exchanges HELLO frames and applies the negotiated parameters. See
//! `docs/internals/wire-protocol.md#connection-setup`.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;

use bytes::Bytes;
use parking_lot::Mutex;
use weida_protocol::{Agreed, CAPABILITY_DATAGRAM, CAPABILITY_PATH_REPORT, FrameKind, Hello};

use super::counters::{SequenceCounters, uses_sequence_numbers};
use super::flow_table::{self, FlowTable};
use super::head::EncodedHead;
use super::phase::ConnectionPhase;
use super::{Connection, path_report};
use crate::config::{GATEWAY_CAPABILITY, RuntimeConfig};
use crate::exec::poll_once;
use crate::link::{Link, SendError, SendHalf};

/// Builds the local HELLO for `link`.
pub(super) fn local_hello(config: &RuntimeConfig, link: &Link) -> Hello {
    let limits = &config.limits;
    let mut capabilities = Vec::new();
    if limits.flows_enabled() {
        capabilities.push(CAPABILITY_DATAGRAM);
    }
    if limits.path_report && matches!(link, Link::Quic(_)) {
        capabilities.push(CAPABILITY_PATH_REPORT);
    }
    capabilities.extend(config.private_capability);
    Hello {
        capabilities,
        offered: config.guarantees,
        required: config.guarantees,
        ..Hello::v0(
            limits.max_header_bytes,
            u64::from(limits.max_concurrent_uni_streams),
        )
    }
}

/// A local HELLO that was started before the connection is served.
pub(crate) struct PendingHello {
    stream: SendHalf,
    /// Bytes not written yet.
    unsent: [Bytes; 1],
}

/// Starts sending HELLO before the peer has completed the handshake, so that it travels with the
/// last handshake flight and saves a round trip. Returns `None` if no stream can be opened
/// immediately.
pub(crate) fn start_early(config: &RuntimeConfig, link: &Link) -> Option<PendingHello> {
    let frame = EncodedHead::encode(FrameKind::Hello, &local_hello(config, link)).ok()?;
    let Poll::Ready(Ok(stream)) = poll_once(link.open_uni()) else {
        return None;
    };
    let unsent = [frame.into_bytes()];
    let mut pending = PendingHello { stream, unsent };
    match poll_once(pending.write()) {
        Poll::Ready(Err(_)) => None,
        Poll::Ready(Ok(())) | Poll::Pending => Some(pending),
    }
}

impl PendingHello {
    async fn write(&mut self) -> Result<(), SendError> {
        let Self { stream, unsent } = self;
        if !unsent[0].is_empty() {
            stream.write_last(unsent).await?;
        }
        Ok(())
    }
}

/// Sends the local HELLO and waits for the peer's with a timeout. Then sends path reports, if they
/// were negotiated.
pub(crate) async fn exchange(connection: Connection, pending: Option<PendingHello>) {
    let config = &connection.shared().config;
    let sent = async {
        let mut hello = match pending {
            Some(pending) => pending,
            None => {
                let hello = local_hello(config, connection.link());
                let frame = EncodedHead::encode(FrameKind::Hello, &hello)?;
                PendingHello {
                    stream: connection.open_uni().await?,
                    unsent: [frame.into_bytes()],
                }
            }
        };
        hello
            .write()
            .await
            .map_err(|error| connection.send_error(error))
    };
    let exchanged = async {
        // A write error is reported through the connection close. Data that has already arrived can
        // still be processed.
        let _: weida_core::Result<()> = sent.await;
        on_sent(&connection);
        tokio::select! {
            () = connection.wait_for_handshake_end() => {}
            _ = connection.link().closed() => {}
        }
    };
    let limit = config.limits.hello_timeout();
    if connection.exec().timeout(limit, exchanged).await.is_none() {
        connection.close_timed_out("timed out waiting for HELLO");
    }
    if let Some(reports) = connection.path_reports() {
        path_report::send(&connection, reports).await;
    }
}

/// Records that the local HELLO has been written.
pub(super) fn on_sent(connection: &Connection) {
    connection.0.hello_sent.store(true, Ordering::Release);
    connection
        .0
        .phase
        .send_if_modified(|phase| try_mark_ready(connection, phase));
}

/// Handles the peer's HELLO.
pub(crate) fn on_received(connection: &Connection, peer_hello: &Hello) {
    let config = &connection.shared().config;
    let local = local_hello(config, connection.link());
    match weida_protocol::negotiate(&local, peer_hello) {
        Ok(negotiated) => {
            let code = config.private_capability;
            let shared = code.is_some_and(|code| peer_hello.capabilities.contains(&code));
            connection
                .0
                .shares_capability
                .store(shared, Ordering::Release);
            let is_gateway = peer_hello.capabilities.contains(&GATEWAY_CAPABILITY);
            connection
                .0
                .is_peer_gateway
                .store(is_gateway, Ordering::Release);
            apply_negotiated(connection, negotiated);
        }
        Err(error) => connection.negotiation_failed(&error.to_string()),
    }
}

fn apply_negotiated(connection: &Connection, negotiated: Agreed) {
    // Set these first: frames are dispatched as soon as `negotiated` is set.
    let limits = connection.limits();
    if uses_sequence_numbers(&negotiated.guarantees) {
        // If this is already set, the duplicate HELLO is detected below.
        let counters = SequenceCounters::new(limits.max_sequence_scopes);
        let _: Result<(), _> = connection.0.counters.set(Box::new(Mutex::new(counters)));
    }
    if negotiated.path_report {
        let _: Result<(), _> = connection.0.path_reports.set(Arc::default());
    }
    let datagrams = negotiated.datagrams;
    if datagrams {
        let flows = Box::new(FlowTable::new(limits));
        let _: Result<(), _> = connection.0.flows.set(flows);
    }
    if connection.0.negotiated.set(negotiated).is_err() {
        return connection.close_for_violation("duplicate HELLO");
    }
    if datagrams {
        connection
            .shared()
            .tasks
            .spawn(flow_table::read_datagrams(connection.clone()));
    }
    connection
        .0
        .phase
        .send_if_modified(|phase| try_mark_ready(connection, phase));
}

/// Moves to `Ready` once the local HELLO is written and the peer's is negotiated.
fn try_mark_ready(connection: &Connection, phase: &mut ConnectionPhase) -> bool {
    let both_hellos_done =
        connection.negotiated().is_some() && connection.0.hello_sent.load(Ordering::Acquire);
    if both_hellos_done && *phase == ConnectionPhase::Handshake {
        *phase = ConnectionPhase::Ready;
        return true;
    }
    false
}
