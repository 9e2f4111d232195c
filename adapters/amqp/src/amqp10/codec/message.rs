//! The sections of a message. [AMQP10 3.2]

use bytes::{Bytes, BytesMut};

use super::decode_error::DecodeError;
use super::reader::{MAX_PROPERTY_ENTRIES, Reader};
use super::value::Value;
use super::writer::Writer;

/// A decoded message. Absent sections have their default value.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Message {
    /// The `header` section.
    pub header: MessageHeader,
    /// The `delivery-annotations` section, which is meant for the next hop.
    pub delivery_annotations: Value,
    /// The `message-annotations` section, which is meant for the infrastructure.
    pub message_annotations: Value,
    /// The `properties` section.
    pub properties: MessageProperties,
    /// The `application-properties` section.
    pub application_properties: Value,
    /// The body sections.
    pub body: Vec<Section>,
    /// The `footer` section.
    pub footer: Value,
}

/// One section of a body.
#[derive(Debug, Clone, PartialEq)]
pub enum Section {
    /// A `data` section.
    Data(Bytes),
    /// An `amqp-value` section: the decoded value and its encoding. The value is `Null` if it has
    /// too many entries, or if it is large and neither a string nor a binary.
    Value(Value, Bytes),
    /// An `amqp-sequence` section, still encoded.
    Sequence(Bytes),
}

impl Section {
    /// Returns the content of a `data` section, and the encoding of any other.
    #[must_use]
    pub const fn bytes(&self) -> &Bytes {
        match self {
            Self::Data(bytes) | Self::Value(_, bytes) | Self::Sequence(bytes) => bytes,
        }
    }
}

/// Splits consecutive encoded values, one for each body section. Returns `None` if there is none,
/// one is incomplete, or there are too many.
#[must_use]
pub fn split_values(bytes: &Bytes) -> Option<Vec<Bytes>> {
    let mut reader = Reader::new(bytes);
    let mut values = Vec::new();
    while values.len() < MAX_BODY_SECTIONS {
        let mut rest = reader.remainder();
        reader.skip().ok()?;
        values.push(rest.split_to(rest.len().saturating_sub(reader.remaining())));
        if reader.is_empty() {
            return Some(values);
        }
    }
    None
}

/// The `header` section, which controls delivery. [AMQP10 3.2.1]
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct MessageHeader {
    /// Whether the message must survive the restart of an intermediary.
    pub durable: bool,
    /// The priority. The default is 4.
    pub priority: Option<u8>,
    /// The time to live in milliseconds.
    pub ttl_millis: Option<u32>,
    /// Whether no other link has acquired the message.
    pub first_acquirer: bool,
    /// The number of failed delivery attempts.
    pub delivery_count: u32,
}

/// The `properties` section. [AMQP10 3.2.4]
#[derive(Debug, Clone, PartialEq, Default)]
pub struct MessageProperties {
    /// The message ID: a `ulong`, a UUID, a binary or a string.
    pub message_id: Value,
    /// The identity that the producer claims.
    pub user_id: Option<Bytes>,
    /// The destination address.
    pub to: Option<Box<str>>,
    /// The subject.
    pub subject: Option<Box<str>>,
    /// The address for replies.
    pub reply_to: Option<Box<str>>,
    /// The correlation ID.
    pub correlation_id: Value,
    /// The MIME type of the body.
    pub content_type: Option<Box<str>>,
    /// The content encoding of the body.
    pub content_encoding: Option<Box<str>>,
    /// The expiry time, in milliseconds since the Unix epoch.
    pub absolute_expiry_time: Option<i64>,
    /// The creation time, in milliseconds since the Unix epoch.
    pub creation_time: Option<i64>,
    /// The group that the message belongs to.
    pub group_id: Option<Box<str>>,
    /// The position of the message in its group.
    pub group_sequence: Option<u32>,
    /// The group that replies belong to.
    pub reply_to_group_id: Option<Box<str>>,
}

impl Message {
    /// Decodes a complete message.
    ///
    /// # Errors
    ///
    /// Returns a [`DecodeError`] if the message is malformed or exceeds a limit.
    pub fn decode(bytes: &Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(bytes);
        let mut message = Self::default();
        while !reader.is_empty() {
            let code = reader.descriptor()?;
            let start = bytes.len().saturating_sub(reader.remaining());
            if !matches!(code, 0x75..=0x77) {
                check_section_size(&reader)?;
            } else if message.body.len() >= MAX_BODY_SECTIONS {
                let got = message.body.len().saturating_add(1);
                let max = MAX_BODY_SECTIONS;
                return Err(DecodeError::TooManySections { got, max });
            }
            reader.set_entry_budget(match code {
                0x74 => MAX_PROPERTY_ENTRIES,
                _ => MAX_ENTRIES,
            });
            let mut value = || Value::read(&mut reader, 0);
            match code {
                0x70 => message.header = MessageHeader::read(&mut reader)?,
                0x71 => message.delivery_annotations = value()?,
                0x72 => message.message_annotations = value()?,
                0x73 => message.properties = MessageProperties::read(&mut reader)?,
                0x74 => message.application_properties = value()?,
                0x75 => {
                    let format = reader.octet("a data section")?;
                    message.body.push(Section::Data(reader.binary(format)?));
                }
                0x76 | 0x77 => {
                    // Keep the encoding, because many small decoded values would use far more
                    // memory.
                    reader.skip()?;
                    let bytes = bytes.slice(start..bytes.len().saturating_sub(reader.remaining()));
                    message.body.push(match code {
                        0x76 => Section::Sequence(bytes),
                        _ => Section::Value(decode_body_value(&bytes), bytes),
                    });
                }
                0x78 => message.footer = value()?,
                code => return Err(DecodeError::Descriptor { code }),
            }
        }
        Ok(message)
    }

    /// Returns the size of the body in bytes, excluding section descriptors.
    #[must_use]
    pub fn body_bytes(&self) -> usize {
        self.body.iter().map(|section| section.bytes().len()).sum()
    }

    /// Appends the encoded message.
    pub fn encode(&self, out: &mut BytesMut) {
        let mut writer = Writer::new(out);
        if self.header != MessageHeader::default() {
            self.header.write(&mut writer);
        }
        for (code, section) in [
            (0x71, &self.delivery_annotations),
            (0x72, &self.message_annotations),
        ] {
            write_map(&mut writer, code, section);
        }
        if self.properties != MessageProperties::default() {
            self.properties.write(&mut writer);
        }
        write_map(&mut writer, 0x74, &self.application_properties);
        for section in &self.body {
            let (code, bytes) = match section {
                Section::Data(bytes) => (0x75, bytes),
                Section::Value(_, bytes) => (0x77, bytes),
                Section::Sequence(bytes) => (0x76, bytes),
            };
            writer.octets(&[0x00, 0x53, code]);
            match section {
                Section::Data(bytes) => writer.variable(0xa0, bytes),
                Section::Value(..) | Section::Sequence(_) => writer.octets(bytes),
            }
        }
        write_map(&mut writer, 0x78, &self.footer);
    }
}

/// The maximum number of body sections.
const MAX_BODY_SECTIONS: usize = 1024;
/// The maximum size of a section other than the body.
const MAX_SECTION_BYTES: usize = 256 << 10;
/// The maximum number of list, map and array entries in a section, including nested ones.
const MAX_ENTRIES: usize = 256;
/// The largest `amqp-value` body that is decoded, unless it is a string or a binary.
const MAX_VALUE_BYTES: usize = 4 << 10;

/// Rejects the next section if it exceeds [`MAX_SECTION_BYTES`].
fn check_section_size(reader: &Reader<'_>) -> Result<(), DecodeError> {
    if reader.remaining() <= MAX_SECTION_BYTES {
        return Ok(());
    }
    let mut after = reader.clone();
    after.skip()?;
    let got = reader.remaining().saturating_sub(after.remaining());
    let max = MAX_SECTION_BYTES;
    if got > max {
        Err(DecodeError::SectionTooLarge { got, max })
    } else {
        Ok(())
    }
}

/// Decodes an `amqp-value` body if it is a string, a binary or small. Otherwise returns `Null`.
fn decode_body_value(bytes: &Bytes) -> Value {
    let is_text = matches!(bytes.first(), Some(0xa0 | 0xa1 | 0xb0 | 0xb1));
    let mut reader = Reader::new(bytes);
    reader.set_entry_budget(MAX_ENTRIES);
    if is_text || bytes.len() <= MAX_VALUE_BYTES {
        Value::read(&mut reader, 0).unwrap_or_default()
    } else {
        Value::Null
    }
}

fn write_map(writer: &mut Writer<'_>, code: u8, section: &Value) {
    if *section != Value::Null {
        writer.octets(&[0x00, 0x53, code]);
        section.write(writer);
    }
}

impl MessageHeader {
    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let mut fields = reader.list()?;
        Ok(Self {
            durable: fields.boolean()?,
            priority: fields.number("priority")?,
            ttl_millis: fields.number("ttl")?,
            first_acquirer: fields.boolean()?,
            delivery_count: fields.number("delivery-count")?.unwrap_or(0),
        })
    }

    fn write(&self, writer: &mut Writer<'_>) {
        writer.described(0x70, |list| {
            list.flag(self.durable);
            list.ubyte(self.priority);
            list.uint(self.ttl_millis);
            list.flag(self.first_acquirer);
            list.uint(Some(self.delivery_count).filter(|count| *count > 0));
        });
    }
}

impl MessageProperties {
    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let mut fields = reader.list()?;
        Ok(Self {
            message_id: fields.value()?,
            user_id: fields.binary()?,
            to: fields.string()?,
            subject: fields.string()?,
            reply_to: fields.string()?,
            correlation_id: fields.value()?,
            content_type: fields.symbol()?,
            content_encoding: fields.symbol()?,
            absolute_expiry_time: fields.timestamp()?,
            creation_time: fields.timestamp()?,
            group_id: fields.string()?,
            group_sequence: fields.number("group-sequence")?,
            reply_to_group_id: fields.string()?,
        })
    }

    fn write(&self, writer: &mut Writer<'_>) {
        writer.described(0x73, |list| {
            list.value(&self.message_id);
            list.binary(self.user_id.as_deref());
            list.string(self.to.as_deref());
            list.string(self.subject.as_deref());
            list.string(self.reply_to.as_deref());
            list.value(&self.correlation_id);
            list.symbol(self.content_type.as_deref());
            list.symbol(self.content_encoding.as_deref());
            list.timestamp(self.absolute_expiry_time);
            list.timestamp(self.creation_time);
            list.string(self.group_id.as_deref());
            list.uint(self.group_sequence);
            list.string(self.reply_to_group_id.as_deref());
        });
    }
}
