//! Flow metadata and statistics. See `docs/internals/wire-protocol.md#flows-and-datagrams`.

use weida_core::{PeerIdentity, Result, TraceContext};
use weida_protocol::{FlowHeader, FrameKind};

use crate::connection::{Connection, EncodedHead};
use crate::tls::PeerChain;

/// Metadata that a sender attaches to a flow when opening it.
#[derive(Clone, Debug, Default)]
pub struct FlowMeta {
    content_type: Option<String>,
    trace: Option<TraceContext>,
    topic: Option<String>,
}

impl FlowMeta {
    /// Sets the content type, an opaque label of at most 256 bytes.
    #[must_use]
    pub fn with_content_type(mut self, content_type: impl Into<String>) -> Self {
        self.content_type = Some(content_type.into());
        self
    }

    /// Sets the trace context.
    #[must_use]
    pub fn with_trace(mut self, trace: TraceContext) -> Self {
        self.trace = Some(trace);
        self
    }

    /// Sets the topic, at most 256 bytes.
    #[must_use]
    pub fn with_topic(mut self, topic: impl Into<String>) -> Self {
        self.topic = Some(topic.into());
        self
    }

    /// Encodes the preamble and FLOW header for flow `id`.
    pub(crate) fn frame(&self, path: &str, id: u64) -> Result<EncodedHead> {
        let trace = self.trace.map(|trace| trace.to_traceparent());
        EncodedHead::encode(
            FrameKind::Flow,
            &FlowHeader {
                content_type: self.content_type.as_deref(),
                traceparent: trace.as_deref(),
                topic: self.topic.as_deref(),
                ..FlowHeader::new(path, id)
            },
        )
    }
}

/// Metadata of an incoming flow.
///
/// `peer` and `peer_chain` are authenticated by the handshake. All other fields are set by the
/// sender and are not verified.
#[derive(Clone, Debug)]
pub struct FlowInfo {
    /// The path the flow was addressed to.
    pub endpoint: String,
    /// The topic set by the sender.
    pub topic: Option<String>,
    /// The content type set by the sender.
    pub content_type: Option<String>,
    /// The trace context, or `None` if it is missing or malformed.
    pub trace: Option<TraceContext>,
    /// The authenticated peer, or `None` if it is anonymous.
    pub peer: Option<PeerIdentity>,
    /// The peer's certificate chain, unless it exceeds the size limit.
    pub peer_chain: Option<PeerChain>,
}

impl FlowInfo {
    pub(crate) fn from_header(header: &FlowHeader<'_>, connection: &Connection) -> Self {
        Self {
            endpoint: header.endpoint.to_owned(),
            topic: header.topic.map(str::to_owned),
            content_type: header.content_type.map(str::to_owned),
            trace: header
                .traceparent
                .and_then(|text| TraceContext::parse_traceparent(text).ok()),
            peer: connection.peer(),
            peer_chain: connection.chain(),
        }
    }
}

/// Counters of one flow. `received` and `overflow` apply to the receiving half, and the others to
/// the sending half.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FlowStats {
    /// Datagrams passed to the transport.
    pub sent: u64,
    /// Datagrams that [`Flow::send`](crate::Flow::send) rejected as too large.
    pub too_large: u64,
    /// Datagrams dropped from the send buffer before they were written. Counted only on local
    /// transports, because quinn does not report them.
    pub discarded: u64,
    /// Datagrams dropped because there was no connection.
    pub not_live: u64,
    /// Datagrams received.
    pub received: u64,
    /// Datagrams dropped because the receive buffer was full.
    pub overflow: u64,
}
