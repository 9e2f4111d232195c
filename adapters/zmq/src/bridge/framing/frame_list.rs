//! The list form of `frames`: one template per frame, which reads and writes a message.
//!
//! ```text
//! ["{topic}", "{payload}", "{meta.sequence:u32le}"]    three frames
//! ["{topic}:{payload}"]                                one frame, split at the first colon
//! ["{topic}", "{_}", "{payload...}"]                   skips a frame, and joins all others
//! ```

use bytes::Bytes;
use data_encoding::HEXLOWER_PERMISSIVE;
use weida_engine::message::fields::{EXPIRY, canonical_name};
use weida_engine::message::header_value;
use weida_engine::message::identity::{CLIENT_ID_HEADERS, PRINCIPAL_HEADER, USER_ID_HEADER};
use weida_engine::message::reserved::{HeaderDirection, is_reserved};
use weida_engine::{Envelope, Trace};

use super::parsed::{FrameError, ParsedMessage};
use crate::zmtp::Frames;

/// A parsed list of frame templates.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FrameList {
    templates: Vec<Vec<Part>>,
    /// The index of the template that matches any number of frames.
    repeated: Option<usize>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Part {
    Text(Box<str>),
    Placeholder(Placeholder),
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Placeholder {
    /// The name as written, for errors.
    name: Box<str>,
    field: Field,
    format: Format,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Field {
    Payload,
    Topic,
    ContentType,
    /// The key fingerprint of the weida peer that sent the message.
    Peer,
    Header(Box<str>),
    Skip,
}

/// How the bytes in a frame are converted to the value of a field.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Format {
    Raw,
    /// The value is the bytes in hexadecimal.
    Hex,
    /// The value is an unsigned integer in decimal.
    Integer {
        bytes: usize,
        is_big_endian: bool,
    },
}

/// Error returned for an invalid list of frames.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum LayoutError {
    /// The list does not contain `{payload}` exactly once.
    #[error("`frames` must contain `{{payload}}` exactly once")]
    Payload,
    /// A placeholder is unknown or is not closed.
    #[error(
        "invalid frame `{0}`: the placeholders are `{{payload}}`, `{{topic}}`, `{{meta.NAME}}`, \
         `{{content_type}}`, `{{peer}}` and `{{_}}`"
    )]
    Unknown(Box<str>),
    /// A format is unknown.
    #[error("unknown format `{0}`: use `hex`, `u8`, or `u16`, `u32` or `u64` with `le` or `be`")]
    Format(Box<str>),
    /// The end of a placeholder could not be found when reading.
    #[error(
        "invalid frame `{0}`: separate placeholders with text, and give one with a format or \
         `...` a frame of its own"
    )]
    Ambiguous(Box<str>),
    /// Several placeholders end with `...`.
    #[error("only one placeholder can end with `...`")]
    Repeated,
    /// A source would set a field that only the gateway may set.
    #[error("only the gateway sets `{{{0}}}`, so it cannot be read from a frame")]
    Reserved(Box<str>),
}

impl FrameList {
    /// Parses one template per frame.
    ///
    /// # Errors
    ///
    /// Fails if a template is invalid or `{payload}` does not occur exactly once.
    pub fn parse<'a>(frames: impl IntoIterator<Item = &'a str>) -> Result<Self, LayoutError> {
        let mut templates = Vec::new();
        let mut repeated = None;
        for (index, text) in frames.into_iter().enumerate() {
            let (parts, is_repeated) = parse_template(text)?;
            if is_repeated && repeated.replace(index).is_some() {
                return Err(LayoutError::Repeated);
            }
            templates.push(parts);
        }
        let list = Self {
            templates,
            repeated,
        };
        let fields = list.placeholders().map(|placeholder| &placeholder.field);
        let payloads = fields.filter(|field| **field == Field::Payload).count();
        (payloads == 1).then_some(list).ok_or(LayoutError::Payload)
    }

    /// Fails if a sender could use the list to forge a field that the gateway sets.
    pub(crate) fn check_readable(&self) -> Result<(), LayoutError> {
        let reserved = self.placeholders().find(|found| match &found.field {
            Field::Peer => true,
            Field::Header(name) => is_reserved(name, HeaderDirection::Weida),
            Field::Payload | Field::Topic | Field::ContentType | Field::Skip => false,
        });
        reserved.map_or(Ok(()), |found| {
            Err(LayoutError::Reserved(found.name.clone()))
        })
    }

    pub(crate) fn has_topic(&self) -> bool {
        self.placeholders().any(|found| found.field == Field::Topic)
    }

    /// Returns whether a frame holds the principal or the ID of the sending client.
    pub(crate) fn names_client(&self) -> bool {
        self.placeholders().any(|found| {
            matches!(&found.field, Field::Header(name)
                if matches!(&**name, PRINCIPAL_HEADER | USER_ID_HEADER)
                    || CLIENT_ID_HEADERS.contains(&&**name))
        })
    }

    /// Returns whether the first frame is exactly the topic.
    pub(crate) fn begins_with_topic(&self) -> bool {
        matches!(self.templates.first().map(Vec::as_slice), Some([Part::Placeholder(only)])
            if only.field == Field::Topic && only.format == Format::Raw)
    }

    fn placeholders(&self) -> impl Iterator<Item = &Placeholder> {
        self.templates
            .iter()
            .flatten()
            .filter_map(|part| match part {
                Part::Placeholder(placeholder) => Some(placeholder),
                Part::Text(_) => None,
            })
    }

    pub(crate) fn read(&self, frames: &[Bytes]) -> Result<ParsedMessage, FrameError> {
        let got = frames.len();
        let expected = self.templates.len();
        let repeats = match self.repeated {
            Some(_) if got + 1 >= expected => got + 1 - expected,
            None if got == expected => 0,
            Some(_) | None => return Err(FrameError::Count { got, expected }),
        };
        let mut message = ParsedMessage::default();
        let mut rest = frames;
        for (index, parts) in self.templates.iter().enumerate() {
            let count = if self.repeated == Some(index) {
                repeats
            } else {
                1
            };
            let (taken, later) = rest.split_at(count);
            rest = later;
            let frame = match taken {
                [frame] => frame.clone(),
                _ if is_skip(parts) => continue,
                _ => taken.concat().into(),
            };
            read_frame(parts, frame, &mut message)?;
        }
        message.trace.take_if(|trace| trace.parent.is_empty());
        Ok(message)
    }

    pub(crate) fn write(&self, envelope: &Envelope, topic: &Bytes) -> Result<Frames, FrameError> {
        let write_part = |part: &Part| match part {
            Part::Text(text) => Ok(Bytes::copy_from_slice(text.as_bytes())),
            Part::Placeholder(placeholder) => placeholder.write(envelope, topic),
        };
        let mut frames = Vec::with_capacity(self.templates.len());
        for (index, parts) in self.templates.iter().enumerate() {
            frames.push(match &parts[..] {
                _ if self.repeated == Some(index) && is_skip(parts) => continue,
                [part] => write_part(part)?,
                _ => {
                    let written: Result<Vec<_>, _> = parts.iter().map(write_part).collect();
                    written?.concat().into()
                }
            });
        }
        Ok(Frames::many(frames))
    }
}

fn is_skip(parts: &[Part]) -> bool {
    matches!(parts, [Part::Placeholder(only)] if only.field == Field::Skip)
}

/// Parses the template of one frame. The flag is set if its placeholder ends with `...`.
fn parse_template(text: &str) -> Result<(Vec<Part>, bool), LayoutError> {
    let unknown = || LayoutError::Unknown(text.into());
    let mut parts = Vec::new();
    let mut rest = text;
    let mut is_repeated = false;
    while !rest.is_empty() {
        let Some(inside) = rest.strip_prefix('{') else {
            let (literal, later) = rest.split_at(rest.find('{').unwrap_or(rest.len()));
            if literal.contains('}') {
                return Err(unknown());
            }
            parts.push(Part::Text(literal.into()));
            rest = later;
            continue;
        };
        let (inside, later) = inside.split_once('}').ok_or_else(unknown)?;
        is_repeated = inside.ends_with("...");
        let inside = inside.strip_suffix("...").unwrap_or(inside);
        let (name, format) = match inside.rsplit_once(':') {
            Some((name, format)) => (name, Format::parse(format)?),
            None => (inside, Format::Raw),
        };
        let is_alone = parts.is_empty() && later.is_empty();
        if later.starts_with('{') || !is_alone && (is_repeated || format != Format::Raw) {
            return Err(LayoutError::Ambiguous(text.into()));
        }
        parts.push(Part::Placeholder(Placeholder {
            name: name.into(),
            field: Field::parse(name).ok_or_else(unknown)?,
            format,
        }));
        rest = later;
    }
    Ok((parts, is_repeated))
}

/// Matches one frame against its template. A placeholder ends at the first occurrence of the text
/// that follows it. Text at the end of the template matches the end of the frame.
fn read_frame(
    mut parts: &[Part],
    mut frame: Bytes,
    message: &mut ParsedMessage,
) -> Result<(), FrameError> {
    let mut last_text = "";
    while let Some((part, later)) = parts.split_first() {
        match part {
            Part::Text(text) if frame.starts_with(text.as_bytes()) => {
                frame = frame.slice(text.len()..);
                last_text = text;
            }
            Part::Text(text) => return Err(FrameError::MissingText(text.clone())),
            Part::Placeholder(placeholder) => {
                let end = match later {
                    [Part::Text(text)] => frame.len().checked_sub(text.len()),
                    [Part::Text(text), ..] => {
                        let mut windows = frame.windows(text.len());
                        windows.position(|window| window == text.as_bytes())
                    }
                    _ => None,
                };
                placeholder.read(frame.split_to(end.unwrap_or(frame.len())), message)?;
            }
        }
        parts = later;
    }
    if frame.is_empty() {
        Ok(())
    } else {
        Err(FrameError::MissingText(last_text.into()))
    }
}

impl Field {
    fn parse(name: &str) -> Option<Self> {
        Some(match name {
            "payload" => Self::Payload,
            "topic" => Self::Topic,
            "content_type" => Self::ContentType,
            "peer" => Self::Peer,
            "_" => Self::Skip,
            _ => {
                let header = name.strip_prefix("meta.");
                Self::Header(
                    header
                        .filter(|name| !name.is_empty() && !name.contains('{'))?
                        .into(),
                )
            }
        })
    }
}

impl Placeholder {
    /// Stores `bytes` in the field. Empty bytes stand for a missing field.
    fn read(&self, bytes: Bytes, message: &mut ParsedMessage) -> Result<(), FrameError> {
        if bytes.is_empty() {
            return Ok(());
        }
        let value = self.format.read(bytes);
        let value = value.ok_or_else(|| FrameError::Format(self.name.clone()))?;
        let text = || str::from_utf8(&value).map_err(|_| FrameError::NotText(self.name.clone()));
        let new_trace = || {
            Box::new(Trace {
                parent: String::new(),
                state: None,
            })
        };
        match &self.field {
            Field::Payload => message.payload = value,
            Field::Topic => message.topic = value,
            Field::ContentType => message.content_type = Some(text()?.into()),
            Field::Header(name) => match &**name {
                "traceparent" => {
                    message.trace.get_or_insert_with(new_trace).parent = text()?.into()
                }
                "tracestate" => {
                    message.trace.get_or_insert_with(new_trace).state = Some(text()?.into());
                }
                name => {
                    let (text, value_type) = header_value::from_bytes(&value);
                    message.headers.push_typed(name, text, value_type)?;
                }
            },
            Field::Peer | Field::Skip => {}
        }
        Ok(())
    }

    /// Returns the bytes of the field, which are empty if the message lacks it.
    fn write(&self, envelope: &Envelope, topic: &Bytes) -> Result<Bytes, FrameError> {
        let copy = |text: Option<&str>| Bytes::copy_from_slice(text.unwrap_or_default().as_bytes());
        let trace = envelope.trace.as_deref();
        let value = match &self.field {
            Field::Payload => envelope.payload.clone(),
            Field::Topic => topic.clone(),
            Field::ContentType => copy(envelope.content_type.as_deref()),
            Field::Peer => match envelope.peer.and_then(|peer| peer.key()) {
                Some(key) => key.to_string().into(),
                None => {
                    let stored_id = envelope.stored_peer_id.as_deref();
                    copy(stored_id.filter(|id| id.starts_with("sha256:")))
                }
            },
            Field::Header(name) => match &**name {
                "traceparent" => copy(trace.map(|trace| trace.parent.as_str())),
                "tracestate" => copy(trace.and_then(|trace| trace.state.as_deref())),
                name => header_bytes(envelope, name).unwrap_or_default().into(),
            },
            Field::Skip => Bytes::new(),
        };
        if value.is_empty() {
            return Ok(value);
        }
        let bytes = self.format.write(value);
        bytes.ok_or_else(|| FrameError::Format(self.name.clone()))
    }
}

fn header_bytes(envelope: &Envelope, name: &str) -> Option<Vec<u8>> {
    let field = canonical_name(name);
    let headers = &envelope.headers;
    let mut named = headers.outgoing().zip(headers.iter());
    match named.find(|(header, (stored, _))| header.name == field || *stored == name) {
        Some((header, _)) => Some(header.bytes().into_owned()),
        None if name == EXPIRY => envelope.missing_expiry_header().map(String::into_bytes),
        None => None,
    }
}

impl Format {
    fn parse(text: &str) -> Result<Self, LayoutError> {
        let bytes = match text {
            "hex" => return Ok(Self::Hex),
            "u8" => 1,
            "u16le" | "u16be" => 2,
            "u32le" | "u32be" => 4,
            "u64le" | "u64be" => 8,
            _ => return Err(LayoutError::Format(text.into())),
        };
        let is_big_endian = text.ends_with("be");
        Ok(Self::Integer {
            bytes,
            is_big_endian,
        })
    }

    fn read(self, frame: Bytes) -> Option<Bytes> {
        match self {
            Self::Raw => Some(frame),
            Self::Hex => Some(HEXLOWER_PERMISSIVE.encode(&frame).into()),
            Self::Integer { bytes, .. } if frame.len() != bytes => None,
            Self::Integer { is_big_endian, .. } => {
                let shift_in = |number: u64, byte: &u8| number << 8 | u64::from(*byte);
                let number = if is_big_endian {
                    frame.iter().fold(0, shift_in)
                } else {
                    frame.iter().rev().fold(0, shift_in)
                };
                Some(number.to_string().into())
            }
        }
    }

    fn write(self, value: Bytes) -> Option<Bytes> {
        match self {
            Self::Raw => Some(value),
            Self::Hex => HEXLOWER_PERMISSIVE.decode(&value).ok().map(Bytes::from),
            Self::Integer {
                bytes,
                is_big_endian,
            } => {
                let number: u64 = str::from_utf8(&value).ok()?.parse().ok()?;
                let mut frame = number.to_le_bytes().to_vec();
                let fits = frame.drain(bytes..).all(|byte| byte == 0);
                if is_big_endian {
                    frame.reverse();
                }
                fits.then(|| frame.into())
            }
        }
    }
}

#[cfg(test)]
mod tests;
