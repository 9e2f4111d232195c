//! Frame headers, one module per frame kind.
//!
//! Decoded strings borrow from the input. Encoders validate a header by the same rules as the
//! decoders and then write its canonical form.

// See `docs/internals/wire-protocol.md#frame-headers`.

mod credit;
mod cursor;
mod data;
mod error;
mod flow;
mod guarantees;
mod hello;
mod report;
mod subscription;

pub use credit::CreditHeader;
pub use cursor::{
    CursorHeader, CursorRecord, MAX_CURSOR_RECORD_LEN, decode_cursor_record, encode_cursor_record,
};
pub use data::DataHeader;
pub use error::ErrorHeader;
pub use flow::FlowHeader;
pub use hello::Hello;
pub use report::{PathRecord, ReportHead};
pub use subscription::SubscriptionHeader;

use bytes::BufMut;

use crate::error::{DecodeError, EncodeError};

/// A growable output buffer, such as `Vec<u8>` or `BytesMut`.
pub trait EncodeBuf: BufMut + AsRef<[u8]> + AsMut<[u8]> {}

impl<B: BufMut + AsRef<[u8]> + AsMut<[u8]>> EncodeBuf for B {}

/// A header that can be encoded.
pub trait FrameHeader {
    /// Validates the header.
    ///
    /// # Errors
    ///
    /// Returns an [`EncodeError`] if a conforming decoder would reject the header.
    fn check(&self) -> Result<(), EncodeError>;

    /// Appends the canonical CBOR map. The header must have passed [`check`](Self::check).
    fn write<B: EncodeBuf>(&self, out: &mut B);

    /// Validates the header and appends its canonical CBOR map, without a preamble.
    ///
    /// # Errors
    ///
    /// Returns an [`EncodeError`] and appends nothing if the header is invalid.
    fn encode<B: EncodeBuf>(&self, out: &mut B) -> Result<(), EncodeError> {
        self.check()?;
        self.write(out);
        Ok(())
    }
}

/// Fails if `text` is longer than `max_bytes`.
fn check_len(field: &'static str, text: &str, max_bytes: usize) -> Result<(), EncodeError> {
    let got_bytes = text.len();
    if got_bytes > max_bytes {
        return Err(EncodeError::TooLong {
            field,
            got_bytes,
            max_bytes,
        });
    }
    Ok(())
}

fn check_optional_len(
    field: &'static str,
    text: Option<&str>,
    max: usize,
) -> Result<(), EncodeError> {
    text.map_or(Ok(()), |text| check_len(field, text, max))
}

/// Unwraps the value of a required key.
fn require<T>(value: Option<T>, key: u64) -> Result<T, DecodeError> {
    value.ok_or(DecodeError::MissingKey { key })
}

/// Counts the optional keys that are present.
fn count_present(present: &[bool]) -> usize {
    present.iter().filter(|present| **present).count()
}
