//! The payload of a message that is still coming: what stands in its body sections, without what tells them apart. [AMQP10 3.2]

use bytes::{Buf, Bytes, BytesMut};

use super::error::DecodeError;
use super::reader::Reader;

const DATA: u64 = 0x75;
const VALUE: u64 = 0x77;
const FOOTER: u64 = 0x78;
/// Longest descriptor of a section; the longest of the standard has 37 bytes.
const MAX_DESCRIPTOR_BYTES: usize = 64;

/// Takes the body of one message apart, wherever its frames end. It keeps less than a descriptor.
#[derive(Debug)]
pub struct Unpacker {
    /// Values are handed on with their constructors.
    is_encoded: bool,
    /// Descriptor of the section that is read.
    section: u64,
    /// Values until its end; one that is described is two.
    values: usize,
    /// Bytes until the end of the value that is read.
    left: usize,
    /// The beginning of a descriptor or constructor.
    carried: Bytes,
}

impl Unpacker {
    /// Splits the sections in front of the body off the beginning of a message. With `text_body` a string or binary value is taken as
    /// it reads.
    ///
    /// # Errors
    /// [`DecodeError`] when no body begins in these bytes.
    pub fn begin(message: &mut Bytes, text_body: bool) -> Result<(Self, Bytes), DecodeError> {
        let mut reader = Reader::new(message);
        let (section, body_bytes) = loop {
            let left = reader.left();
            match reader.descriptor()? {
                section @ DATA..=VALUE => break (section, left),
                _ => reader.skip()?,
            }
        };
        let is_text = matches!(reader.octet("a body")?, 0xa0 | 0xa1 | 0xb0 | 0xb1);
        let unpacker = Self {
            is_encoded: section != DATA && !(section == VALUE && is_text && text_body),
            section,
            values: 0,
            left: 0,
            carried: Bytes::new(),
        };
        let head = message.split_to(message.len().saturating_sub(body_bytes));
        Ok((unpacker, head))
    }

    /// Whether the payload is encoded as AMQP encodes values.
    #[must_use]
    pub const fn is_encoded(&self) -> bool {
        self.is_encoded
    }

    /// Whether the message may end here.
    #[must_use]
    pub const fn is_whole(&self) -> bool {
        self.values == 0 && self.left == 0 && self.carried.is_empty()
    }

    /// Whether a footer was passed over.
    #[must_use]
    pub const fn has_footer(&self) -> bool {
        self.section == FOOTER
    }

    /// Appends what of the next bytes is payload.
    ///
    /// # Errors
    /// [`DecodeError`] for anything but sections of one kind of body, and a footer.
    pub fn unpack(&mut self, mut part: Bytes, payload: &mut BytesMut) -> Result<(), DecodeError> {
        if !self.carried.is_empty() {
            part = [std::mem::take(&mut self.carried), part].concat().into();
        }
        while !part.is_empty() {
            let (bytes, is_payload) = match self.step(&part) {
                Ok(step) => step,
                Err(DecodeError::Short { .. }) if part.len() < MAX_DESCRIPTOR_BYTES => {
                    self.carried = Bytes::copy_from_slice(&part);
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

    /// How many bytes at the front belong together, and whether they are payload. An error changes nothing.
    fn step(&mut self, part: &Bytes) -> Result<(usize, bool), DecodeError> {
        if self.left > 0 {
            let bytes = self.left.min(part.len());
            self.left = self.left.saturating_sub(bytes);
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
        let bytes = part.len().saturating_sub(reader.left());
        Ok((bytes, is_value && self.is_encoded))
    }

    fn constructor(&mut self, reader: &mut Reader<'_>) -> Result<(), DecodeError> {
        match reader.octet("a value")? {
            got if self.section == DATA && !matches!(got, 0xa0 | 0xb0) => {
                let wanted = "binary";
                return Err(DecodeError::Constructor { got, wanted });
            }
            0x00 => self.values = self.values.saturating_add(1),
            got => {
                self.left = reader.width(got)?;
                self.values = self.values.saturating_sub(1);
            }
        }
        Ok(())
    }
}

/// Appends what stands in front of a body of so many octets.
pub fn encode_data_head(bytes: u32, out: &mut BytesMut) {
    out.extend_from_slice(&[0x00, 0x53, 0x75, 0xb0]);
    out.extend_from_slice(&bytes.to_be_bytes());
}
