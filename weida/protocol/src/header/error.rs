//! The ERROR header, sent instead of a reply.

use weida_core::ErrorCode;

use super::{EncodeBuf, FrameHeader, check_optional_len, require};
use crate::{
    caps,
    cbor::{Reader, Writer},
    error::{DecodeError, EncodeError},
};

/// Header of an ERROR frame. Allowed only on a reply stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ErrorHeader<'a> {
    /// Key 0: error code. An unknown code fails the request but is not a protocol violation.
    pub code: u64,
    /// Key 1: human-readable message; not interpreted.
    pub message: Option<&'a str>,
}

impl<'a> ErrorHeader<'a> {
    /// Creates a header without a message.
    pub const fn new(code: ErrorCode) -> Self {
        Self {
            code: code.to_wire(),
            message: None,
        }
    }

    /// Returns the error code, or `None` if it is unknown.
    pub const fn error_code(&self) -> Option<ErrorCode> {
        ErrorCode::from_wire(self.code)
    }

    /// Decodes a header.
    ///
    /// # Errors
    ///
    /// Returns a [`DecodeError`] if the header is malformed. This fails only the affected request.
    pub fn decode(header: &'a [u8]) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(header);
        let mut keys = reader.header_map()?;
        let mut code = None;
        let mut message = None;
        while let Some(key) = reader.key(&mut keys)? {
            match key {
                0 => code = Some(reader.uint(key)?),
                1 => message = Some(reader.text(key, caps::MAX_MESSAGE_BYTES)?),
                _ => reader.skip(key)?,
            }
        }
        reader.end()?;
        Ok(Self {
            code: require(code, 0)?,
            message,
        })
    }
}

impl FrameHeader for ErrorHeader<'_> {
    fn check(&self) -> Result<(), EncodeError> {
        check_optional_len("message", self.message, caps::MAX_MESSAGE_BYTES)
    }

    fn write<B: EncodeBuf>(&self, out: &mut B) {
        let mut map = Writer::new(out);
        map.map(if self.message.is_some() { 2 } else { 1 });
        map.uint_key(0, self.code);
        if let Some(message) = self.message {
            map.text_key(1, message);
        }
    }
}
