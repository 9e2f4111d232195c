//! The sections of a message. [AMQP10 3.2]

use bytes::{Bytes, BytesMut};

use super::error::DecodeError;
use super::reader::Reader;
use super::value::Value;
use super::writer::Writer;

/// A message, section by section; what is empty was not there.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Message {
    /// How it is to be handled.
    pub header: MessageHeader,
    /// For the next hop only.
    pub delivery_annotations: Value,
    /// For the infrastructure.
    pub message_annotations: Value,
    /// What the standard knows of it.
    pub properties: MessageProperties,
    /// What its application wrote beside it.
    pub application_properties: Value,
    /// Its body.
    pub body: Vec<Section>,
    /// Written after the body.
    pub footer: Value,
}

/// One section of a body.
#[derive(Debug, Clone, PartialEq)]
pub enum Section {
    /// Octets.
    Data(Bytes),
    /// One value, with the bytes that it came in. Of a large one that is no text, and of one with too much inside, only the bytes are known.
    Value(Value, Bytes),
    /// A list of values, with the bytes that it came in.
    Sequence(Bytes),
}

/// How a message is to be handled.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct MessageHeader {
    /// It has to survive a power loss.
    pub durable: bool,
    /// 4 where nobody says anything else.
    pub priority: Option<u8>,
    /// Its life, in milliseconds.
    pub ttl_millis: Option<u32>,
    /// Nobody had it before.
    pub first_acquirer: bool,
    /// Attempts that failed.
    pub delivery_count: u32,
}

/// What the standard knows of a message.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct MessageProperties {
    /// A number, a uuid, octets or text.
    pub message_id: Value,
    /// Who its writer says that it is.
    pub user_id: Option<Bytes>,
    /// Where it is to go.
    pub to: Option<Box<str>>,
    /// What it is about.
    pub subject: Option<Box<str>>,
    /// Where an answer is to go.
    pub reply_to: Option<Box<str>>,
    /// What it answers.
    pub correlation_id: Value,
    /// Its media type.
    pub content_type: Option<Box<str>>,
    /// Its encoding.
    pub content_encoding: Option<Box<str>>,
    /// When it ends, in milliseconds since 1970.
    pub absolute_expiry_time: Option<i64>,
    /// When it was made, in milliseconds since 1970.
    pub creation_time: Option<i64>,
    /// Its group.
    pub group_id: Option<Box<str>>,
    /// Its place there.
    pub group_sequence: Option<u32>,
}

impl Message {
    /// Reads a whole message.
    ///
    /// # Errors
    /// [`DecodeError`] for bytes that are none.
    pub fn decode(bytes: &Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(bytes);
        let mut message = Self::default();
        while !reader.is_empty() {
            let code = reader.descriptor()?;
            let from = bytes.len().saturating_sub(reader.left());
            if !matches!(code, 0x75..=0x77) {
                bounded(&reader)?;
            } else if message.body.len() >= MAX_BODY_SECTIONS {
                let got = message.body.len().saturating_add(1);
                let max = MAX_BODY_SECTIONS;
                return Err(DecodeError::TooMany { got, max });
            }
            reader.allow(match code {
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
                    // Handed on as it came: a body of small values would take many times its bytes.
                    reader.skip()?;
                    let bytes = bytes.slice(from..bytes.len().saturating_sub(reader.left()));
                    message.body.push(match code {
                        0x76 => Section::Sequence(bytes),
                        _ => Section::Value(short_value(&bytes), bytes),
                    });
                }
                0x78 => message.footer = value()?,
                code => return Err(DecodeError::Descriptor { code }),
            }
        }
        Ok(message)
    }

    /// Bytes of the body, without what tells its sections apart.
    #[must_use]
    pub fn body_bytes(&self) -> usize {
        let sections = self.body.iter().map(|section| match section {
            Section::Data(bytes) | Section::Value(_, bytes) | Section::Sequence(bytes) => {
                bytes.len()
            }
        });
        sections.sum()
    }

    /// Appends the message.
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

/// Sections of a body.
const MAX_BODY_SECTIONS: usize = 1024;
/// Largest section beside a body. [amqp 10]
const MAX_SECTION_BYTES: usize = 64 << 10;
/// Entries of its lists, maps and arrays, with those inside of others. [amqp 10]
const MAX_ENTRIES: usize = 256;
/// Entries in the application properties. A property takes at least four bytes, so only the size
/// of the section limits their number.
const MAX_PROPERTY_ENTRIES: usize = MAX_SECTION_BYTES / 4;
/// Largest body of which more is known than its bytes, unless it is one text.
const MAX_VALUE_BYTES: usize = 4 << 10;

/// Refuses a section of which too much would have to be made.
fn bounded(reader: &Reader<'_>) -> Result<(), DecodeError> {
    if reader.left() <= MAX_SECTION_BYTES {
        return Ok(());
    }
    let mut behind = reader.clone();
    behind.skip()?;
    let (got, max) = (
        reader.left().saturating_sub(behind.left()),
        MAX_SECTION_BYTES,
    );
    match got > max {
        true => Err(DecodeError::TooLong { got, max }),
        false => Ok(()),
    }
}

/// What a body says, if it is one text, octets, or small.
fn short_value(bytes: &Bytes) -> Value {
    let is_text = matches!(bytes.first(), Some(0xa0 | 0xa1 | 0xb0 | 0xb1));
    let mut reader = Reader::new(bytes);
    reader.allow(MAX_ENTRIES);
    match is_text || bytes.len() <= MAX_VALUE_BYTES {
        true => Value::read(&mut reader, 0).unwrap_or_default(),
        false => Value::Null,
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
            list.uint(Some(self.delivery_count).filter(|it| *it > 0));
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
        });
    }
}
