//! Decoding and encoding errors.

use weida_core::{Error, FilterError, GuaranteeError};

/// A violation of the wire protocol by the peer.
///
/// On a stream opened by the peer, the error closes the connection. On a reply stream, it fails
/// only that request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DecodeError {
    /// A stream does not start with the magic byte.
    #[error("stream starts with {got:#04x} instead of 0x57")]
    BadMagic {
        /// The byte found.
        got: u8,
    },
    /// An undefined frame kind. Unknown kinds are never skipped.
    #[error("unknown frame kind {kind}")]
    UnknownKind {
        /// The kind byte.
        kind: u8,
    },
    /// A frame kind that is not allowed on this type of stream.
    #[error("frame kind {kind} is not allowed on this stream")]
    MisplacedKind {
        /// The kind byte.
        kind: u8,
    },
    /// The declared header length exceeds the local limit.
    #[error("header of {header_bytes} bytes exceeds the limit of {max_bytes}")]
    HeaderTooLarge {
        /// Declared length.
        header_bytes: u64,
        /// The local limit.
        max_bytes: u64,
    },
    /// A stream ended before its preamble (magic byte, frame kind and header length) was complete.
    #[error("stream ends inside the preamble")]
    EndInsidePreamble,
    /// A stream ended in the middle of a record.
    #[error("stream ends inside a record")]
    EndInsideRecord,
    /// A header is not a CBOR map.
    #[error("header is not a map")]
    NotAMap,
    /// Bytes that are not well-formed CBOR.
    #[error("malformed CBOR")]
    Malformed,
    /// The header ends in the middle of an item.
    #[error("header ends inside an item")]
    Truncated,
    /// An indefinite-length item.
    #[error("indefinite-length item")]
    Indefinite,
    /// A tag, half float or simple value inside a value of an unknown key.
    #[error("forbidden item with initial byte {initial:#04x}")]
    ForbiddenItem {
        /// The initial byte.
        initial: u8,
    },
    /// A map key is not an unsigned integer.
    #[error("map key is not an unsigned integer")]
    NonUintKey,
    /// A key is repeated.
    #[error("duplicate key {key}")]
    DuplicateKey {
        /// The key.
        key: u64,
    },
    /// A key is smaller than the previous one.
    #[error("key {key} is out of order")]
    UnorderedKey {
        /// The key.
        key: u64,
    },
    /// A required key is absent.
    #[error("required key {key} is missing")]
    MissingKey {
        /// The key.
        key: u64,
    },
    /// The value of a known key has the wrong type.
    #[error("value of key {key} has the wrong type")]
    WrongType {
        /// The key.
        key: u64,
    },
    /// A string is not valid UTF-8.
    #[error("text of key {key} is not UTF-8")]
    NotUtf8 {
        /// The key in the outermost map.
        key: u64,
    },
    /// A string exceeds its length limit.
    #[error("text of key {key} has {got_bytes} bytes; the limit is {max_bytes}")]
    StringTooLong {
        /// The key.
        key: u64,
        /// Declared length.
        got_bytes: usize,
        /// The limit.
        max_bytes: usize,
    },
    /// A list exceeds its length limit.
    #[error("list of key {key} has {got} items; the limit is {max}")]
    ListTooLong {
        /// The key.
        key: u64,
        /// Declared item count.
        got: usize,
        /// The limit.
        max: usize,
    },
    /// The value of an unknown key is nested too deeply.
    #[error("skipped value nests deeper than {max} containers")]
    DepthExceeded {
        /// The nesting limit.
        max: usize,
    },
    /// Bytes follow the map inside the header or record.
    #[error("{bytes} trailing bytes after the map")]
    TrailingBytes {
        /// Number of trailing bytes.
        bytes: usize,
    },
    /// An undefined enumeration value.
    #[error("unknown {dimension} value {value}")]
    UnknownLevel {
        /// Name of the enumeration.
        dimension: &'static str,
        /// The value.
        value: u64,
    },
    /// A guarantee set contains an invalid combination of levels.
    #[error("invalid guarantee set")]
    InvalidGuarantees(#[source] GuaranteeError),
    /// A HELLO requires stronger guarantees than it offers.
    #[error("HELLO requires guarantees that it does not offer")]
    RequiredExceedsOffered,
    /// A filter has invalid syntax.
    #[error("invalid filter")]
    InvalidFilter(#[source] FilterError),
    /// A producer ID is not 32 bytes long.
    #[error("producer name must be 32 bytes, got {got_bytes}")]
    ProducerLength {
        /// Declared length.
        got_bytes: usize,
    },
    /// Report levels are requested without a report ID.
    #[error("report levels without a report id")]
    ReportWithoutId,
    /// A report ID is present without report levels.
    #[error("report id {report_id} without levels")]
    IdWithoutReport {
        /// The report ID.
        report_id: u64,
    },
    /// Report levels are not in strictly ascending order.
    #[error("report level {level} is not in ascending order")]
    LevelNotAscending {
        /// The level that is not above its predecessor.
        level: u64,
    },
    /// A level in the reserved range 6..=15.
    #[error("level {level} is reserved")]
    ReservedLevel {
        /// The level.
        level: u64,
    },
    /// A segment layer above 15.
    #[error("layer {layer} exceeds the maximum of 15")]
    LayerTooHigh {
        /// The layer.
        layer: u64,
    },
    /// A layer without a segment.
    #[error("layer {layer} without a segment")]
    LayerWithoutSegment {
        /// The layer.
        layer: u8,
    },
    /// A record exceeds its length limit.
    #[error("record of {got_bytes} bytes exceeds the limit of {max_bytes}")]
    RecordTooLong {
        /// Declared length.
        got_bytes: u64,
        /// The limit.
        max_bytes: usize,
    },
}

impl From<DecodeError> for Error {
    fn from(error: DecodeError) -> Self {
        Self::Protocol(match error {
            DecodeError::InvalidGuarantees(source) => format!("{error}: {source}"),
            DecodeError::InvalidFilter(source) => format!("{error}: {source}"),
            _ => error.to_string(),
        })
    }
}

/// Error for a header that cannot be encoded because the peer would reject it.
///
/// When an encoder returns this error, it has not modified the buffer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum EncodeError {
    /// A string exceeds its length limit.
    #[error("{field} of {got_bytes} bytes exceeds the limit of {max_bytes}")]
    TooLong {
        /// Name of the field.
        field: &'static str,
        /// Actual length.
        got_bytes: usize,
        /// The limit.
        max_bytes: usize,
    },
    /// A list exceeds its length limit.
    #[error("{got} {field} exceed the limit of {max}")]
    TooMany {
        /// Name of the field.
        field: &'static str,
        /// Item count.
        got: usize,
        /// The limit.
        max: usize,
    },
    /// The header is longer than the peer accepts.
    #[error("header of {header_bytes} bytes exceeds the peer's limit of {max_bytes}")]
    HeaderTooLarge {
        /// Encoded length.
        header_bytes: usize,
        /// The limit from the peer's HELLO.
        max_bytes: u64,
    },
    /// A filter has invalid syntax.
    #[error("invalid filter")]
    InvalidFilter(#[source] FilterError),
    /// Only one of the report levels and the report ID is set.
    #[error("report levels and report id must be set together")]
    ReportIdMismatch,
    /// A level in the reserved range 6..=15.
    #[error("level {level} is reserved")]
    ReservedLevel {
        /// The level.
        level: u64,
    },
    /// A layer above 15.
    #[error("layer {layer} exceeds the maximum of 15")]
    LayerTooHigh {
        /// The layer.
        layer: u8,
    },
    /// A layer without a segment.
    #[error("a layer needs a segment")]
    LayerWithoutSegment,
    /// A guarantee set contains an invalid combination of levels.
    #[error("invalid guarantee set")]
    InvalidGuarantees(#[source] GuaranteeError),
    /// A HELLO must offer what it requires.
    #[error("HELLO requires guarantees that it does not offer")]
    RequiredExceedsOffered,
    /// A value is too large for a varint.
    #[error("{value} exceeds the varint maximum of 2^62-1")]
    VarintRange {
        /// The number.
        value: u64,
    },
}

impl From<EncodeError> for Error {
    /// Maps size errors to [`Error::LimitExceeded`], and invalid values to protocol or negotiation
    /// errors.
    fn from(error: EncodeError) -> Self {
        match error {
            EncodeError::TooLong { .. }
            | EncodeError::TooMany { .. }
            | EncodeError::HeaderTooLarge { .. } => Self::LimitExceeded(None),
            EncodeError::InvalidFilter(source) => source.into(),
            EncodeError::InvalidGuarantees(source) => source.into(),
            other => Self::Protocol(other.to_string()),
        }
    }
}
