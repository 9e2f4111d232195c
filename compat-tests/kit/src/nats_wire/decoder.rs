//! The incremental decoder: bytes in, whole operations out.

use std::marker::PhantomData;

use bytes::{Buf, Bytes, BytesMut};

use super::line::{Announced, Line};
use super::{Limits, Violation};

/// What [`Decoder::decode`] found.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Decoded<O> {
    /// A whole operation, taken off the buffer.
    Op(O),
    /// At least this many bytes are missing.
    NeedMore(usize),
}

/// Operations of one side of a connection: [`ClientOp`](super::ClientOp) or [`ServerOp`](super::ServerOp).
pub trait Op: Sized {
    /// Appends the operation as it is written.
    fn encode(&self, out: &mut BytesMut);

    /// Takes one operation off the front of `src`.
    ///
    /// # Errors
    ///
    /// The [`Violation`] that ends the connection.
    fn decode(src: &mut BytesMut, limits: &Limits) -> Result<Decoded<Self>, Violation>;
}

/// How an operation is read from its line.
pub(super) trait FromLine: Sized {
    /// The longest line of this side that begins so.
    fn longest_line(start: &[u8], limits: &Limits) -> usize;

    /// Reads a line. With the second value an operation still wants what follows the line.
    fn from_line(line: &Line<'_>) -> Result<(Self, Option<Announced>), Violation>;

    /// Gives an operation what followed its line.
    fn fill(&mut self, headers: Option<Bytes>, payload: Bytes);
}

/// Takes operations of one side off the front of a read buffer.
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
    /// For a fresh connection.
    #[must_use]
    pub const fn new(limits: Limits) -> Self {
        Self {
            limits,
            failed: None,
            side: PhantomData,
        }
    }

    /// Takes the next operation off the front of `src`.
    ///
    /// # Errors
    ///
    /// Returns the [`Violation`] that ends the connection, also in every later call.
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

/// One line and what it announces.
pub(super) fn take<O: FromLine>(
    src: &mut BytesMut,
    limits: &Limits,
) -> Result<Decoded<O>, Violation> {
    let max_bytes = O::longest_line(src, limits);
    let Some(end) = memchr::memchr(b'\n', src) else {
        // One byte more than the bound may be the carriage return.
        return match src.len() > max_bytes.saturating_add(1) {
            true => Err(Violation::LineTooLong { max_bytes }),
            false => Ok(Decoded::NeedMore(1)),
        };
    };
    let line = src.get(..end).unwrap_or_default();
    let line = line.strip_suffix(b"\r").unwrap_or(line);
    if line.len() > max_bytes {
        return Err(Violation::LineTooLong { max_bytes });
    }
    let (mut op, announced) = O::from_line(&Line::new(line))?;
    let line_bytes = end.saturating_add(1);
    let Some(announced) = announced else {
        src.advance(line_bytes);
        return Ok(Decoded::Op(op));
    };
    let total_bytes = announced.total_bytes;
    if total_bytes > limits.max_payload_bytes {
        return Err(Violation::PayloadTooLarge {
            got_bytes: total_bytes,
            max_bytes: limits.max_payload_bytes,
        });
    }
    let body_end = line_bytes.saturating_add(total_bytes);
    let whole = body_end.saturating_add(END.len());
    if src.len() < whole {
        return Ok(Decoded::NeedMore(whole.saturating_sub(src.len())));
    }
    if src.get(body_end..whole) != Some(END) {
        return Err(Violation::PayloadEnd);
    }
    src.advance(line_bytes);
    let mut payload = src.split_to(total_bytes).freeze();
    src.advance(END.len());
    let headers = announced.header_bytes.map(|bytes| payload.split_to(bytes));
    op.fill(headers, payload);
    Ok(Decoded::Op(op))
}

/// What ends a line, and a payload.
pub(super) const END: &[u8] = b"\r\n";
