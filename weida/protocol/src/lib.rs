//! Encoder and decoder for the weida wire protocol. This crate does no I/O.
//!
//! The decoders are designed for untrusted input: they check lengths before allocating and limit
//! nesting. Incomplete input returns [`Decoded::NeedMore`] instead of an error.
//!
//! Every stream starts with `0x57 | frame kind | header length | CBOR map`. The first three fields
//! are the *preamble*, the map is the *header*, and both together are the *head*.
//!
//! ```
//! use weida_protocol::{DataHeader, Decoded, FrameKind, decode_head, encode_frame};
//!
//! let mut frame = Vec::new();
//! encode_frame(FrameKind::Data, &DataHeader::addressed("/jobs"), &mut frame)?;
//! frame.extend_from_slice(b"payload");
//!
//! let Decoded::Value { value: head, consumed } = decode_head(&frame, 16_384)? else {
//!     unreachable!("the head is complete")
//! };
//! assert_eq!(DataHeader::decode(head.header)?.initiating_endpoint()?, "/jobs");
//! assert_eq!(&frame[consumed..], b"payload");
//! assert!(decode_head(b"GET / HTTP/1.1", 16_384).is_err());
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

#![warn(
    clippy::indexing_slicing,
    clippy::arithmetic_side_effects,
    clippy::cast_possible_truncation
)]

pub mod caps;
mod cbor;
pub mod datagram;
mod decoded;
mod error;
pub mod extension;
pub mod frame;
#[doc(hidden)]
pub mod fuzzing;
pub mod header;
pub mod local;
pub mod negotiate;
pub mod varint;

pub use datagram::{
    DatagramRecords, LOCAL_MAX_DATAGRAM, RecordTooLong, encode_datagram_record, flow_prefix,
    segment_datagram, split_flow_datagram, split_segment_datagram,
};
pub use decoded::Decoded;
pub use error::{DecodeError, EncodeError};
pub use extension::{ExtensionError, ExtensionItem, ExtensionValue, Extensions, ExtensionsBuf};
pub use frame::{
    FrameHead, FrameHeadRef, FrameKind, FramePosition, HeadDecoder, MAGIC, MAX_PREAMBLE_LEN,
    Preamble, decode_head, decode_preamble, encode_frame,
};
pub use header::{
    CreditHeader, CursorHeader, CursorRecord, DataHeader, EncodeBuf, ErrorHeader, FlowHeader,
    FrameHeader, Hello, MAX_CURSOR_RECORD_LEN, PathRecord, ReportHead, SubscriptionHeader,
    decode_cursor_record, encode_cursor_record,
};
pub use negotiate::{
    Agreed, CAPABILITY_DATAGRAM, CAPABILITY_PATH_REPORT, NegotiateError, negotiate,
};
pub use weida_core::{codes, filter};

/// ALPN protocol ID for application traffic.
pub const ALPN: &[u8] = b"weida/0";
/// ALPN protocol ID for consensus traffic, which uses the same frames on separate connections.
pub const RAFT_ALPN: &[u8] = b"weida-raft/0";
/// The protocol version that this crate implements.
pub const VERSION: u64 = 0;
