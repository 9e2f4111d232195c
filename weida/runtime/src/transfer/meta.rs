//! Metadata of outgoing and incoming transfers.

use rand::RngExt as _;
use weida_core::{
    Acknowledgement, CursorLevel, Error, Fingerprint, PeerIdentity, ReportMode, Result,
    TraceContext,
};
use weida_protocol::{DataHeader, ExtensionValue, ExtensionsBuf};

use crate::connection::{Connection, EncodedHead};
use crate::cursor::RequestedReport;
use crate::tls::PeerChain;

/// Metadata for an outgoing transfer.
#[derive(Clone, Debug, Default)]
pub struct TransferMeta {
    /// Opaque content type, at most 256 bytes.
    pub content_type: Option<String>,
    /// Advisory payload length. It is not enforced.
    pub content_len: Option<u64>,
    /// Trace context to propagate. The runtime never creates one implicitly.
    pub trace: Option<TraceContext>,
    /// Opaque W3C `tracestate`, at most 512 bytes. It is sent only together with `trace`.
    pub tracestate: Option<String>,
    /// Topic of the transfer, at most 256 bytes. Wildcard characters have no special meaning.
    pub topic: Option<String>,
    /// In a reply: the acknowledgement level reached for the request.
    pub achieved: Option<Acknowledgement>,
    /// Levels that the receiver should report; see [`Cursors`](crate::Cursors). The receiver may
    /// ignore the request without causing an error.
    pub report: Vec<CursorLevel>,
    /// How often the receiver should report.
    pub report_mode: ReportMode,
    /// For a relay: the key that the message's sender has proved to it. The receiver reads it with
    /// [`IncomingMeta::producer()`]. With negotiated ordering, the receiver tracks sequence numbers
    /// per producer, so do not combine the two.
    pub producer: Option<Fingerprint>,
    /// Application-defined header fields, with keys of 64 and above.
    pub extensions: ExtensionsBuf,
}

impl TransferMeta {
    /// Sets the content type.
    #[must_use]
    pub fn with_content_type(mut self, content_type: impl Into<String>) -> Self {
        self.content_type = Some(content_type.into());
        self
    }

    /// Sets the advisory content length.
    #[must_use]
    pub fn with_content_len(mut self, len: u64) -> Self {
        self.content_len = Some(len);
        self
    }

    /// Sets the trace context.
    #[must_use]
    pub fn with_trace(mut self, trace: TraceContext) -> Self {
        self.trace = Some(trace);
        self
    }

    /// Sets the topic.
    #[must_use]
    pub fn with_topic(mut self, topic: impl Into<String>) -> Self {
        self.topic = Some(topic.into());
        self
    }

    /// Sets the acknowledgement level reached for the request. The runtime never sets it
    /// implicitly.
    #[must_use]
    pub fn with_achieved(mut self, level: Acknowledgement) -> Self {
        self.achieved = Some(level);
        self
    }

    /// Requests reports for `levels`, given in any order. Read them with
    /// [`OutgoingTransfer::cursors`](crate::OutgoingTransfer::cursors). With more than 16 levels,
    /// sending fails with [`Error::LimitExceeded`].
    #[must_use]
    pub fn with_report(mut self, levels: impl IntoIterator<Item = CursorLevel>) -> Self {
        self.report = levels.into_iter().collect();
        self.report.sort_unstable();
        self.report.dedup();
        self
    }

    /// Sets whether to report progress or only the final offsets.
    #[must_use]
    pub fn with_report_mode(mut self, mode: ReportMode) -> Self {
        self.report_mode = mode;
        self
    }

    /// Adds an application-defined header field with a key of 64 or above. Receivers ignore unknown
    /// keys.
    ///
    /// # Errors
    ///
    /// Returns [`Error::LimitExceeded`] if the key is below 64 or the value exceeds the protocol's
    /// limits.
    pub fn with_extension(mut self, key: u64, value: &ExtensionValue<'_>) -> Result<Self> {
        self.extensions
            .insert(key, value)
            .map_err(|_| Error::LimitExceeded(None))?;
        Ok(self)
    }

    /// Returns whether no header field is set, so that a pre-encoded header can be used.
    pub(crate) fn is_plain(&self) -> bool {
        self.content_type.is_none()
            && self.content_len.is_none()
            && self.trace.is_none()
            && self.topic.is_none()
            && self.achieved.is_none()
            && self.producer.is_none()
            && self.report.is_empty()
            && self.extensions.as_extensions().is_empty()
    }

    /// Returns the `tracestate` if there is a trace context.
    pub(crate) fn tracestate(&self) -> Option<&str> {
        if self.trace.is_some() {
            self.tracestate.as_deref()
        } else {
            None
        }
    }

    /// Encodes the frame head (preamble and header) for a transfer or request to `path`.
    ///
    /// # Errors
    ///
    /// Returns [`Error::LimitExceeded`] if a field exceeds its size limit.
    pub(crate) fn frame(&self, path: &str, report: &RequestedReport) -> Result<EncodedHead> {
        self.encode(Some(path), self.trace, self.tracestate(), report)
    }

    /// Encodes the frame head for a reply with the given trace context.
    pub(crate) fn reply_frame(
        &self,
        trace: Option<TraceContext>,
        tracestate: Option<&str>,
        report: &RequestedReport,
    ) -> Result<EncodedHead> {
        self.encode(None, trace, tracestate, report)
    }

    fn encode(
        &self,
        path: Option<&str>,
        trace: Option<TraceContext>,
        tracestate: Option<&str>,
        report: &RequestedReport,
    ) -> Result<EncodedHead> {
        let traceparent = trace.map(|trace| trace.to_traceparent());
        EncodedHead::data(&DataHeader {
            endpoint: path,
            content_len: self.content_len,
            content_type: self.content_type.as_deref(),
            traceparent: traceparent.as_deref(),
            tracestate,
            topic: self.topic.as_deref(),
            achieved: self.achieved,
            producer: self.producer.map(|key| *key.as_bytes()),
            report_id: report.id(),
            report: self.report.clone(),
            report_mode: self.report_mode,
            extensions: self.extensions.as_extensions(),
            ..DataHeader::default()
        })
    }
}

/// Metadata of an incoming transfer.
///
/// `peer` and `peer_chain` are authenticated by the handshake. All other fields are set by the
/// sender and are not verified. Base authorization only on `peer` and the endpoint's path.
#[derive(Clone, Debug)]
pub struct IncomingMeta {
    /// The endpoint path, or `None` in a reply.
    pub endpoint: Option<String>,
    /// Advisory payload length.
    pub content_len: Option<u64>,
    /// Opaque content type.
    pub content_type: Option<String>,
    /// The trace context, or `None` if it is missing or malformed.
    pub trace: Option<TraceContext>,
    /// Opaque `tracestate`.
    pub tracestate: Option<String>,
    /// Topic.
    pub topic: Option<String>,
    /// The authenticated peer, or `None` if it is anonymous.
    pub peer: Option<PeerIdentity>,
    /// The peer's certificate chain, unless it exceeds the size limit.
    pub peer_chain: Option<PeerChain>,
    /// The sequence number, if ordering was negotiated.
    pub sequence: Option<u64>,
    /// The sequence numbers missing before this transfer, if ordering was negotiated.
    pub gap: Option<Gap>,
    /// In a reply: the acknowledgement level that the sender reached.
    pub achieved: Option<Acknowledgement>,
    /// Levels for which the sender requested a report.
    pub report: Vec<CursorLevel>,
    /// The report mode that the sender requested.
    pub report_mode: ReportMode,
    /// The ID of the requested report.
    pub report_id: Option<u64>,
    /// Segment number.
    pub segment: Option<u64>,
    /// Segment layer; `Some` exactly when `segment` is.
    pub layer: Option<u8>,
    pub(super) producer: Option<[u8; 32]>,
    pub(super) extensions: ExtensionsBuf,
}

impl IncomingMeta {
    pub(crate) fn from_header(header: &DataHeader<'_>, connection: &Connection) -> Self {
        let owned = |text: Option<&str>| text.map(str::to_owned);
        Self {
            endpoint: owned(header.endpoint),
            content_len: header.content_len,
            content_type: owned(header.content_type),
            trace: header
                .traceparent
                .and_then(|text| TraceContext::parse_traceparent(text).ok()),
            tracestate: owned(header.tracestate),
            topic: owned(header.topic),
            peer: connection.peer(),
            peer_chain: connection.chain(),
            // Set later, and only if ordering was negotiated.
            sequence: None,
            gap: None,
            achieved: header.achieved,
            report: header.report.clone(),
            report_mode: header.report_mode,
            report_id: header.report_id,
            segment: header.segment,
            layer: header.segment.map(|_| header.layer),
            producer: header.producer,
            // Values of unsupported types are skipped like unknown keys.
            extensions: header.extensions.into(),
        }
    }

    /// Returns what an anonymous peer's `meta` becomes at a receiver, without a report.
    pub(super) fn for_test(meta: TransferMeta) -> Self {
        Self {
            endpoint: None,
            content_len: meta.content_len,
            content_type: meta.content_type,
            trace: meta.trace,
            tracestate: meta.tracestate,
            topic: meta.topic,
            peer: None,
            peer_chain: None,
            sequence: None,
            gap: None,
            achieved: meta.achieved,
            report: Vec::new(),
            report_mode: meta.report_mode,
            report_id: None,
            segment: None,
            layer: None,
            producer: meta.producer.map(|key| *key.as_bytes()),
            extensions: meta.extensions,
        }
    }

    /// Returns the value of an application-defined header field (key 64 or above).
    pub fn extension(&self, key: u64) -> Option<ExtensionValue<'_>> {
        self.extensions.as_extensions().get(key)
    }
}

/// A gap in a sender's sequence numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Gap {
    /// The number that was expected.
    pub expected: u64,
    /// The number that arrived.
    pub seen: u64,
}

impl Gap {
    /// Returns the number of missing transfers, which is at least one.
    pub fn missed(&self) -> u64 {
        self.seen.saturating_sub(self.expected)
    }
}

/// Creates a new sampled root trace context.
pub fn new_trace() -> TraceContext {
    loop {
        let (trace_id, span_id) = rand::rng().random::<([u8; 16], [u8; 8])>();
        // Retry in the unlikely case that an ID is all zeros, which is invalid.
        if let Some(trace) = TraceContext::new(trace_id, span_id, weida_core::trace::FLAG_SAMPLED) {
            return trace;
        }
    }
}
