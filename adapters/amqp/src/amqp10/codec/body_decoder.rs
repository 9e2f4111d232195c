//! Extracts the payload from the body sections of a message that is still arriving. [AMQP10 3.2]

use bytes::{Buf, Bytes, BytesMut};

use super::error::DecodeError;
use super::reader::Reader;

const DATA: u64 = 0x75;
const VALUE: u64 = 0x77;
const FOOTER: u64 = 0x78;
/// The maximum size of a section descriptor. The longest standard one has 37 bytes.
const MAX_DESCRIPTOR_BYTES: usize = 64;

/// The kind of body that a payload was taken from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BodyKind {
    /// The bytes of `data` sections.
    Data,
    /// The text of an `amqp-value` that is a string.
    String,
    /// The bytes of an `amqp-value` that is a binary.
    Binary,
    /// The encoding of an `amqp-value`.
    Value,
    /// The encodings of `amqp-sequence` sections.
    Sequence,
}

impl BodyKind {
    /// Returns whether the payload keeps its AMQP encoding, including constructors.
    #[must_use]
    pub const fn is_encoded(self) -> bool {
        matches!(self, Self::Value | Self::Sequence)
    }
}

/// An incremental decoder for one message body. Input may be split anywhere, and at most a partial
/// descriptor is buffered.
#[derive(Debug)]
pub struct BodyDecoder {
    kind: BodyKind,
    /// The descriptor code of the current section.
    section: u64,
    /// The number of values left in the section. A described value counts as two.
    values: usize,
    /// The number of bytes left in the current value.
    remaining: usize,
    /// An incomplete descriptor or constructor from the previous chunk.
    pending: Bytes,
}

impl BodyDecoder {
    /// Splits the sections that precede the body off `message`, and returns them with a decoder.
    /// With `text_body`, a string or binary `amqp-value` yields its plain bytes.
    ///
    /// # Errors
    ///
    /// Returns a [`DecodeError`] if the body does not start within `message`.
    pub fn split_leading_sections(
        message: &mut Bytes,
        text_body: bool,
    ) -> Result<(Self, Bytes), DecodeError> {
        let mut reader = Reader::new(message);
        let (section, body_bytes) = loop {
            let remaining = reader.remaining();
            match reader.descriptor()? {
                section @ DATA..=VALUE => break (section, remaining),
                _ => reader.skip()?,
            }
        };
        let kind = match (section, reader.octet("a body")?) {
            (DATA, _) => BodyKind::Data,
            (VALUE, 0xa0 | 0xb0) if text_body => BodyKind::Binary,
            (VALUE, 0xa1 | 0xb1) if text_body => BodyKind::String,
            (VALUE, _) => BodyKind::Value,
            _ => BodyKind::Sequence,
        };
        let decoder = Self {
            kind,
            section,
            values: 0,
            remaining: 0,
            pending: Bytes::new(),
        };
        let leading_sections = message.split_to(message.len().saturating_sub(body_bytes));
        Ok((decoder, leading_sections))
    }

    /// Returns the kind of the body.
    #[must_use]
    pub const fn kind(&self) -> BodyKind {
        self.kind
    }

    /// Returns whether the input so far ends at a section boundary.
    #[must_use]
    pub const fn is_complete(&self) -> bool {
        self.values == 0 && self.remaining == 0 && self.pending.is_empty()
    }

    /// Returns whether a footer was skipped.
    #[must_use]
    pub const fn has_footer(&self) -> bool {
        self.section == FOOTER
    }

    /// Decodes the next chunk, and appends its payload bytes to `payload`.
    ///
    /// # Errors
    ///
    /// Returns a [`DecodeError`] for anything other than body sections of one kind and a footer.
    pub fn decode(&mut self, mut part: Bytes, payload: &mut BytesMut) -> Result<(), DecodeError> {
        if !self.pending.is_empty() {
            part = [std::mem::take(&mut self.pending), part].concat().into();
        }
        while !part.is_empty() {
            let (bytes, is_payload) = match self.step(&part) {
                Ok(step) => step,
                Err(DecodeError::Truncated { .. }) if part.len() < MAX_DESCRIPTOR_BYTES => {
                    self.pending = Bytes::copy_from_slice(&part);
                    break;
                }
                Err(error) => return Err(error),
            };
            if is_payload && self.section != FOOTER {
                payload.extend_from_slice(part.get(..bytes).unwrap_or_default());
            }
            part.advance(bytes);
        }
        Ok(())
    }

    /// Returns the length of the next token, and whether it is payload. The state is unchanged on
    /// error.
    fn step(&mut self, part: &Bytes) -> Result<(usize, bool), DecodeError> {
        if self.remaining > 0 {
            let bytes = self.remaining.min(part.len());
            self.remaining = self.remaining.saturating_sub(bytes);
            return Ok((bytes, true));
        }
        let mut reader = Reader::new(part);
        let is_value = self.values > 0;
        if is_value {
            self.constructor(&mut reader)?;
        } else {
            let code = reader.descriptor()?;
            if code != self.section && code != FOOTER {
                return Err(DecodeError::Descriptor { code });
            }
            (self.section, self.values) = (code, 1);
        }
        let bytes = part.len().saturating_sub(reader.remaining());
        Ok((bytes, is_value && self.kind.is_encoded()))
    }

    fn constructor(&mut self, reader: &mut Reader<'_>) -> Result<(), DecodeError> {
        match reader.octet("a value")? {
            got if self.section == DATA && !matches!(got, 0xa0 | 0xb0) => {
                let expected = "binary";
                return Err(DecodeError::Constructor { got, expected });
            }
            0x00 => self.values = self.values.saturating_add(1),
            got => {
                self.remaining = reader.width(got)?;
                self.values = self.values.saturating_sub(1);
            }
        }
        Ok(())
    }
}

/// Appends the start of a body section with `bytes` bytes of content. An encoded body is written as
/// `data`, because it cannot be validated before it is sent.
pub fn encode_body_header(kind: BodyKind, bytes: u32, out: &mut BytesMut) {
    let (section, format) = match kind {
        BodyKind::String => (0x77, 0xb1),
        BodyKind::Binary => (0x77, 0xb0),
        BodyKind::Data | BodyKind::Value | BodyKind::Sequence => (0x75, 0xb0),
    };
    out.extend_from_slice(&[0x00, 0x53, section, format]);
    out.extend_from_slice(&bytes.to_be_bytes());
}
