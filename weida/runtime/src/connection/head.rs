//! Reads and encodes frame heads. A head is the start of a stream: a preamble (magic byte, frame
//! kind and header length) followed by the CBOR header. See
//! `docs/internals/wire-protocol.md#stream-framing`.

use bytes::{Bytes, BytesMut};
use weida_core::{Error, ErrorCode, Result};
use weida_protocol::{
    DataHeader, DecodeError, ErrorHeader, FrameHead, FrameHeader, FrameKind, FramePosition,
    HeadDecoder, MAX_PREAMBLE_LEN, encode_frame,
};

use crate::link::{RecvError, RecvHalf};

/// Result of feeding data to a [`HeadReader`].
#[derive(Debug)]
pub(crate) enum ParseResult {
    /// The complete head and the payload bytes read with it.
    Done(FrameHead, Bytes),
    /// More bytes are needed.
    Incomplete,
    /// The head cannot be read.
    Failed(HeadError),
}

/// Incremental reader for the frame head at the start of a stream.
#[derive(Debug)]
pub(crate) struct HeadReader {
    decoder: HeadDecoder,
    /// The complete head and the bytes that followed it.
    complete: Option<(FrameHead, Bytes)>,
}

impl HeadReader {
    pub(crate) fn new(max_header_bytes: u64) -> Self {
        Self {
            decoder: HeadDecoder::new(max_header_bytes),
            complete: None,
        }
    }

    /// Processes the result of one read from a stream that the peer opened.
    pub(crate) fn feed(
        &mut self,
        chunk: Result<Option<Bytes>, RecvError>,
        is_exchange: bool,
    ) -> ParseResult {
        if let Err(error) = self.push_chunk(chunk) {
            return ParseResult::Failed(error);
        }
        if self.kind().is_none() {
            return ParseResult::Incomplete;
        }
        if let Err(error) = self.check_frame_kind(is_exchange) {
            return ParseResult::Failed(error);
        }
        match self.complete.take() {
            None => ParseResult::Incomplete,
            Some((head, rest)) => ParseResult::Done(head, rest),
        }
    }

    fn push_chunk(&mut self, chunk: Result<Option<Bytes>, RecvError>) -> Result<(), HeadError> {
        match chunk {
            Ok(Some(mut chunk)) => {
                if let Some(head) = self.decoder.feed(&mut chunk).map_err(violation)? {
                    self.complete = Some((head, chunk));
                }
                Ok(())
            }
            Ok(None) => match self.decoder.at_fin() {
                Ok(()) => Err(HeadError::Truncated),
                Err(error) => Err(violation(error)),
            },
            Err(error) => Err(HeadError::Recv(error)),
        }
    }

    fn kind(&self) -> Option<FrameKind> {
        match &self.complete {
            Some((head, _)) => Some(head.kind),
            None => self.decoder.preamble().map(|preamble| preamble.kind),
        }
    }

    /// Returns whether the frame is HELLO. Valid once the preamble has been read.
    pub(crate) fn is_hello(&self) -> bool {
        self.kind() == Some(FrameKind::Hello)
    }

    /// Checks that an exchange starts with DATA. This is the only check made before HELLO.
    pub(crate) fn check_frame_kind(&self, is_exchange: bool) -> Result<(), HeadError> {
        match self.kind() {
            Some(kind) if is_exchange => kind
                .check_position(FramePosition::Exchange)
                .map_err(violation),
            Some(_) | None => Ok(()),
        }
    }

    /// Reads and validates the preamble.
    pub(crate) async fn read_preamble(&mut self, stream: &mut RecvHalf) -> Result<(), HeadError> {
        while self.kind().is_none() {
            let chunk = stream.chunk(MAX_PREAMBLE_LEN).await;
            self.push_chunk(chunk)?;
        }
        Ok(())
    }

    /// Reads the rest of the head.
    pub(crate) async fn read_header(
        &mut self,
        stream: &mut RecvHalf,
    ) -> Result<(FrameHead, Bytes), HeadError> {
        loop {
            if let Some(complete) = self.complete.take() {
                return Ok(complete);
            }
            // Read only the rest of the header, so that the payload stays under flow control.
            let missing = self
                .decoder
                .preamble()
                .map_or(MAX_PREAMBLE_LEN, |preamble| {
                    let len = usize::try_from(preamble.header_len).unwrap_or(usize::MAX);
                    len.saturating_sub(self.decoder.buffered_bytes()).max(1)
                });
            let chunk = stream.chunk(missing).await;
            self.push_chunk(chunk)?;
        }
    }
}

/// The first frame on a reply half.
#[derive(Debug)]
pub(crate) enum ReplyHead {
    /// A reply: the encoded header and the payload bytes read with it.
    Data(Bytes, Bytes),
    /// An ERROR frame.
    Error(Error),
}

/// Reads the frame head of a reply half.
///
/// # Errors
///
/// Any error fails only this exchange, not the connection.
pub(crate) async fn read_reply(
    stream: &mut RecvHalf,
    max_header_bytes: u64,
) -> Result<ReplyHead, HeadError> {
    let mut reader = HeadReader::new(max_header_bytes);
    while reader.complete.is_none() {
        // The first read almost always contains the whole head.
        let chunk = stream.reply_chunk().await;
        reader.push_chunk(chunk)?;
    }
    let (head, rest) = reader.read_header(stream).await?;
    head.kind
        .check_position(FramePosition::Reply)
        .map_err(violation)?;
    if head.kind == FrameKind::Data {
        return Ok(ReplyHead::Data(head.header, rest));
    }
    let header = ErrorHeader::decode(&head.header).map_err(violation)?;
    Ok(ReplyHead::Error(match header.error_code() {
        Some(code) => code.into(),
        None => Error::Transport(format!("the peer failed with code {}", header.code)),
    }))
}

pub(crate) fn violation(error: DecodeError) -> HeadError {
    HeadError::Violation(error.to_string())
}

/// An encoded frame head, which can be written to any number of streams.
#[derive(Clone, Debug)]
pub(crate) struct EncodedHead {
    bytes: Bytes,
    header_bytes: usize,
}

impl EncodedHead {
    /// Encodes a frame head.
    ///
    /// # Errors
    ///
    /// Returns [`Error::LimitExceeded`] if a field exceeds its size limit.
    pub(crate) fn encode(kind: FrameKind, header: &impl FrameHeader) -> Result<Self> {
        let mut bytes = BytesMut::with_capacity(128);
        encode_frame(kind, header, &mut bytes).map_err(|_| Error::LimitExceeded(None))?;
        let preamble_bytes = match weida_protocol::decode_preamble(&bytes, u64::MAX) {
            Ok(weida_protocol::Decoded::Value { consumed, .. }) => consumed,
            Ok(weida_protocol::Decoded::NeedMore(_)) | Err(_) => 0,
        };
        Ok(Self {
            header_bytes: bytes.len() - preamble_bytes,
            bytes: bytes.freeze(),
        })
    }

    pub(crate) fn data(header: &DataHeader<'_>) -> Result<Self> {
        Self::encode(FrameKind::Data, header)
    }

    /// Returns a copy of this DATA head with a sequence number.
    ///
    /// # Errors
    ///
    /// Fails only if this is not a DATA head.
    pub(crate) fn with_sequence(&self, number: u64) -> Result<Self> {
        let header = &self.bytes[self.bytes.len() - self.header_bytes..];
        let mut header =
            DataHeader::decode(header).map_err(|error| Error::Protocol(error.to_string()))?;
        header.sequence = Some(number);
        Self::data(&header)
    }

    pub(crate) fn error(code: ErrorCode) -> Self {
        Self::encode(FrameKind::Error, &ErrorHeader::new(code))
            .expect("an error header is within all size limits")
    }

    pub(crate) fn as_bytes(&self) -> &Bytes {
        &self.bytes
    }

    pub(crate) fn into_bytes(self) -> Bytes {
        self.bytes
    }

    /// Returns the length of the CBOR header, to which the peer's size limit applies.
    pub(crate) fn header_bytes(&self) -> usize {
        self.header_bytes
    }
}

/// Reason why a frame head could not be read.
#[derive(Debug)]
pub(crate) enum HeadError {
    /// The peer violated the protocol.
    Violation(String),
    /// The stream ended in the middle of the header.
    Truncated,
    /// The stream was reset or the connection was closed.
    Recv(RecvError),
}
