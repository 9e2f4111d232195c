//! HELLO both ways, and what it settles. `[wire 5, 8.1]`

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;

use bytes::Bytes;
use weida_protocol::{Agreed, CAPABILITY_DATAGRAM, CAPABILITY_PATH_REPORT, FrameKind, Hello};

use super::{Connection, Link, Phase, SendFail, SendHalf, head, path_report};
use crate::config::RuntimeConfig;
use crate::exec::poll_once;
use crate::flow::{self, Flows};
use crate::sequence::Sequence;

/// What this side says in HELLO on a link of this kind.
pub(super) fn ours(config: &RuntimeConfig, link: &Link) -> Hello {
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

/// Our HELLO, begun before its connection is served.
pub(crate) struct Begun {
    stream: SendHalf,
    /// What is not written yet.
    left: [Bytes; 1],
}

/// Begins our HELLO on a connection whose peer is not through with its
/// handshake, so that it comes with what completes that: a dial takes one round
/// trip less. `None` if that would have to wait for anything.
pub(crate) fn begin(config: &RuntimeConfig, link: &Link) -> Option<Begun> {
    let frame = head::Frame::encode(FrameKind::Hello, &ours(config, link)).ok()?;
    let Poll::Ready(Ok(stream)) = poll_once(link.open_uni()) else {
        return None;
    };
    let left = [frame.into_bytes()];
    let mut begun = Begun { stream, left };
    match poll_once(begun.say()) {
        Poll::Ready(Err(_)) => None,
        Poll::Ready(Ok(())) | Poll::Pending => Some(begun),
    }
}

impl Begun {
    async fn say(&mut self) -> Result<(), SendFail> {
        let Self { stream, left } = self;
        if !left[0].is_empty() {
            stream.write_last(left).await?;
        }
        Ok(())
    }
}

/// Sends our HELLO and gives the peer its time to send one; then reports the
/// path, where that was agreed on.
pub(super) async fn greet(connection: Connection, begun: Option<Begun>) {
    let config = &connection.shared().config;
    let sent = async {
        let mut hello = match begun {
            Some(begun) => begun,
            None => {
                let hello = ours(config, connection.link());
                let frame = head::Frame::encode(FrameKind::Hello, &hello)?;
                Begun {
                    stream: connection.open_uni().await?,
                    left: [frame.into_bytes()],
                }
            }
        };
        hello
            .say()
            .await
            .map_err(|fail| connection.send_error(fail))
    };
    let exchanged = async {
        // A loss while writing is explained by the close; what had arrived may
        // still be interpreted.
        let _: weida_core::Result<()> = sent.await;
        said(&connection);
        let mut phase = connection.phase();
        tokio::select! {
            _ = phase.wait_for(|phase| !matches!(phase, Phase::Greeting)) => {}
            _ = connection.link().closed() => {}
        }
    };
    let limit = config.limits.hello_timeout();
    if connection
        .shared()
        .exec
        .timeout(limit, exchanged)
        .await
        .is_none()
    {
        connection.late("timed out waiting for HELLO");
    }
    if let Some(reports) = connection.path_reports() {
        path_report::send(&connection, reports).await;
    }
}

/// Our own HELLO is written.
pub(super) fn said(connection: &Connection) {
    connection.0.greeted.store(true, Ordering::Release);
    connection
        .0
        .phase
        .send_if_modified(|phase| advance(connection, phase));
}

/// Takes the peer's HELLO.
pub(super) fn received(connection: &Connection, theirs: &Hello) {
    let config = &connection.shared().config;
    let ours = ours(config, connection.link());
    match weida_protocol::negotiate(&ours, theirs) {
        Ok(agreed) => {
            let code = config.private_capability;
            let shared = code.is_some_and(|code| theirs.capabilities.contains(&code));
            connection.0.has_capability.store(shared, Ordering::Release);
            settle(connection, agreed);
        }
        Err(error) => connection.negotiation_failed(&error.to_string()),
    }
}

fn settle(connection: &Connection, agreed: Agreed) {
    // Before `agreed`, which is what lets frames be interpreted.
    let limits = &connection.shared().config.limits;
    let streams = connection.link().streams_toward_here(limits);
    if let Some(sequence) = Sequence::negotiated(&agreed.guarantees, limits, streams) {
        // Set already: then so is `agreed`.
        let _: Result<(), _> = connection.0.sequence.set(sequence);
    }
    if agreed.path_report {
        let _: Result<(), _> = connection.0.path_reports.set(Arc::default());
    }
    let datagrams = agreed.datagrams;
    if datagrams {
        let flows = Box::new(Flows::new(&connection.shared().config.limits));
        let _: Result<(), _> = connection.0.flows.set(flows);
    }
    if connection.0.agreed.set(agreed).is_err() {
        return connection.violation("duplicate HELLO");
    }
    if datagrams {
        connection
            .shared()
            .tasks
            .spawn(flow::read(connection.clone()));
    }
    connection
        .0
        .phase
        .send_if_modified(|phase| advance(connection, phase));
}

/// Greeting becomes ready once our HELLO is written and theirs negotiated.
fn advance(connection: &Connection, phase: &mut Phase) -> bool {
    let both = connection.agreed().is_some() && connection.0.greeted.load(Ordering::Acquire);
    // The connection is handed out only when both are through. [wire 5.1]
    if both && *phase == Phase::Greeting {
        *phase = Phase::Ready;
        return true;
    }
    false
}
