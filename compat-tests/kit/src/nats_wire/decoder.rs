//! An incremental decoder for NATS protocol operations.

use std::marker::PhantomData;

use bytes::{Buf, Bytes, BytesMut};

use super::line::{BodyLengths, Line};
use super::{Limits, Violation};

/// The result of [`Decoder::decode`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Decoded<O> {
    /// A complete operation, removed from the buffer.
    Op(O),
    /// At least this many bytes are missing.
    NeedMore(usize),
}

/// Operations of one side of a connection: [`ClientOp`](super::ClientOp) or
/// [`ServerOp`](super::ServerOp).
pub trait Op: Sized {
    /// Appends the encoded operation to `out`.
    fn encode(&self, out: &mut BytesMut);

    /// Removes one operation from the front of `src`.
    ///
    /// # Errors
    ///
    /// Returns the [`Violation`] that ends the connection.
    fn decode(src: &mut BytesMut, limits: &Limits) -> Result<Decoded<Self>, Violation>;
}

/// Parses an operation from its control line.
pub(super) trait FromLine: Sized {
    /// Returns the maximum length of a control line that begins with `start`.
    fn max_line_bytes(start: &[u8], limits: &Limits) -> usize;

    /// Parses a control line. Also returns the body's lengths if a body follows.
    fn from_line(line: &Line<'_>) -> Result<(Self, Option<BodyLengths>), Violation>;

    /// Attaches the body that followed the control line.
    fn set_body(&mut self, headers: Option<Bytes>, payload: Bytes);
}

/// Decodes the operations of one side of a connection from a read buffer.
///
/// ```
/// use bytes::BytesMut;
/// use weida_testkit::nats_wire::{ClientOp, Decoded, Decoder, Limits};
///
/// let mut decoder = Decoder::<ClientOp>::new(Limits::default());
/// let mut buffer = BytesMut::from("PUB a.b 2\r\nhi\r\nPI");
/// let Decoded::Op(ClientOp::Publish(publish)) = decoder.decode(&mut buffer)? else { panic!() };
/// assert_eq!((publish.subject.as_str(), &*publish.payload), ("a.b", &b"hi"[..]));
/// assert_eq!(decoder.decode(&mut buffer)?, Decoded::NeedMore(1));
/// # Ok::<(), weida_testkit::nats_wire::Violation>(())
/// ```
#[derive(Debug, Clone)]
pub struct Decoder<O> {
    limits: Limits,
    failed: Option<Violation>,
    side: PhantomData<fn() -> O>,
}

impl<O: Op> Decoder<O> {
    /// Creates a decoder for a new connection.
    #[must_use]
    pub const fn new(limits: Limits) -> Self {
        Self {
            limits,
            failed: None,
            side: PhantomData,
        }
    }

    /// Removes the next operation from the front of `src`.
    ///
    /// # Errors
    ///
    /// Returns the [`Violation`] that ends the connection. Every later call returns the same error.
    pub fn decode(&mut self, src: &mut BytesMut) -> Result<Decoded<O>, Violation> {
        if let Some(violation) = self.failed {
            src.clear();
            return Err(violation);
        }
        let decoded = O::decode(src, &self.limits);
        self.failed = decoded.as_ref().err().copied();
        decoded
    }
}

/// Decodes one control line and its body, if it has one.
pub(super) fn decode_op<O: FromLine>(
    src: &mut BytesMut,
    limits: &Limits,
) -> Result<Decoded<O>, Violation> {
    let max_bytes = O::max_line_bytes(src, limits);
    let Some(end) = memchr::memchr(b'\n', src) else {
        // Allow one extra byte for the carriage return.
        return if src.len() > max_bytes.saturating_add(1) {
            Err(Violation::LineTooLong { max_bytes })
        } else {
            Ok(Decoded::NeedMore(1))
        };
    };
    let line = src.get(..end).unwrap_or_default();
    let line = line.strip_suffix(b"\r").unwrap_or(line);
    if line.len() > max_bytes {
        return Err(Violation::LineTooLong { max_bytes });
    }
    let (mut op, lengths) = O::from_line(&Line::new(line))?;
    let line_bytes = end.saturating_add(1);
    let Some(lengths) = lengths else {
        src.advance(line_bytes);
        return Ok(Decoded::Op(op));
    };
    let total_bytes = lengths.total_bytes;
    if total_bytes > limits.max_payload_bytes {
        return Err(Violation::PayloadTooLarge {
            got_bytes: total_bytes,
            max_bytes: limits.max_payload_bytes,
        });
    }
    let body_end = line_bytes.saturating_add(total_bytes);
    let op_bytes = body_end.saturating_add(CRLF.len());
    if src.len() < op_bytes {
        return Ok(Decoded::NeedMore(op_bytes.saturating_sub(src.len())));
    }
    if src.get(body_end..op_bytes) != Some(CRLF) {
        return Err(Violation::PayloadEnd);
    }
    src.advance(line_bytes);
    let mut payload = src.split_to(total_bytes).freeze();
    src.advance(CRLF.len());
    let headers = lengths.header_bytes.map(|bytes| payload.split_to(bytes));
    op.set_body(headers, payload);
    Ok(Decoded::Op(op))
}

/// The terminator of control lines and payloads.
pub(super) const CRLF: &[u8] = b"\r\n";
