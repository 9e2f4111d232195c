//! The NATS protocol operations that a client sends, and their wire encoding.

use bytes::{Bytes, BytesMut};

use super::decoder::{CRLF, Decoded, FromLine, Op, decode_op};
use super::line::{self, BodyLengths, Json, Line};
use super::{Limits, Violation};

/// An operation that a NATS client sends.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ClientOp {
    /// `CONNECT`.
    Connect(Json),
    /// `PUB` or `HPUB`.
    Publish(Publish),
    /// `SUB`.
    Subscribe {
        /// The subject, which may have wildcards.
        subject: String,
        /// The queue group.
        queue: Option<String>,
        /// The subscription ID.
        sid: String,
    },
    /// `UNSUB`.
    Unsubscribe {
        /// The subscription ID.
        sid: String,
        /// The total number of messages after which the subscription ends.
        after: Option<usize>,
    },
    /// `PING`.
    Ping,
    /// `PONG`.
    Pong,
}

/// A message that a client publishes with `PUB` or `HPUB`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Publish {
    /// The subject.
    pub subject: String,
    /// The reply subject.
    pub reply: Option<String>,
    /// The encoded header block.
    pub headers: Option<Bytes>,
    /// The payload.
    pub payload: Bytes,
}

impl FromLine for ClientOp {
    fn max_line_bytes(_: &[u8], limits: &Limits) -> usize {
        limits.max_line_bytes
    }

    fn from_line(line: &Line<'_>) -> Result<(Self, Option<BodyLengths>), Violation> {
        if line.is("PUB") {
            let (subject, reply, total) = match line.words()? {
                [Some(subject), Some(total), None] => (subject, None, total),
                [Some(subject), Some(reply), Some(total)] => (subject, Some(reply), total),
                _ => return Err(Violation::Arguments),
            };
            return publish_op(subject, reply, BodyLengths::payload(total)?);
        }
        if line.is("HPUB") {
            let (subject, reply, headers, total) = match line.words()? {
                [Some(subject), Some(headers), Some(total), None] => {
                    (subject, None, headers, total)
                }
                [Some(subject), reply, Some(headers), Some(total)] => {
                    (subject, reply, headers, total)
                }
                _ => return Err(Violation::Arguments),
            };
            return publish_op(subject, reply, BodyLengths::with_headers(headers, total)?);
        }
        let op = if line.is("PING") {
            line.without_arguments(Self::Ping)?
        } else if line.is("PONG") {
            line.without_arguments(Self::Pong)?
        } else if line.is("SUB") {
            let (subject, queue, sid) = match line.words()? {
                [Some(subject), Some(sid), None] => (subject, None, sid),
                [Some(subject), queue, Some(sid)] => (subject, queue, sid),
                _ => return Err(Violation::Arguments),
            };
            Self::Subscribe {
                subject: line::token(subject)?,
                queue: queue.map(line::token).transpose()?,
                sid: line::token(sid)?,
            }
        } else if line.is("UNSUB") {
            let [Some(sid), after] = line.words()? else {
                return Err(Violation::Arguments);
            };
            Self::Unsubscribe {
                sid: line::token(sid)?,
                after: after.map(line::number).transpose()?,
            }
        } else if line.is("CONNECT") {
            Self::Connect(line.json()?)
        } else {
            return Err(Violation::UnknownOperation);
        };
        Ok((op, None))
    }

    fn set_body(&mut self, headers: Option<Bytes>, payload: Bytes) {
        if let Self::Publish(publish) = self {
            publish.headers = headers;
            publish.payload = payload;
        }
    }
}

fn publish_op(
    subject: &str,
    reply: Option<&str>,
    lengths: BodyLengths,
) -> Result<(ClientOp, Option<BodyLengths>), Violation> {
    let publish = Publish {
        subject: line::token(subject)?,
        reply: reply.map(line::token).transpose()?,
        headers: None,
        payload: Bytes::new(),
    };
    Ok((ClientOp::Publish(publish), Some(lengths)))
}

impl Op for ClientOp {
    fn decode(src: &mut BytesMut, limits: &Limits) -> Result<Decoded<Self>, Violation> {
        decode_op(src, limits)
    }

    fn encode(&self, out: &mut BytesMut) {
        match self {
            Self::Connect(json) => write_line(out, "CONNECT", &[json.as_bytes()]),
            Self::Publish(publish) => {
                let subject = publish.subject.as_str();
                let reply = publish.reply.as_deref();
                let headers = publish.headers.as_ref();
                let verb = if headers.is_some() { "HPUB" } else { "PUB" };
                write_message(
                    out,
                    verb,
                    &[Some(subject), reply],
                    headers,
                    &publish.payload,
                );
            }
            Self::Subscribe {
                subject,
                queue,
                sid,
            } => {
                let queue = queue.as_deref().unwrap_or_default();
                let arguments = [subject.as_str(), queue, sid.as_str()];
                write_line(out, "SUB", &arguments.map(str::as_bytes));
            }
            Self::Unsubscribe { sid, after } => {
                let after = after.map_or_else(String::new, |after| after.to_string());
                write_line(out, "UNSUB", &[sid.as_bytes(), after.as_bytes()]);
            }
            Self::Ping => write_line(out, "PING", &[]),
            Self::Pong => write_line(out, "PONG", &[]),
        }
    }
}

/// Writes a control line. Empty arguments are omitted.
pub(super) fn write_line(out: &mut BytesMut, verb: &str, words: &[&[u8]]) {
    out.extend_from_slice(verb.as_bytes());
    for word in words.iter().filter(|word| !word.is_empty()) {
        out.extend_from_slice(b" ");
        out.extend_from_slice(word);
    }
    out.extend_from_slice(CRLF);
}

/// Writes the control line of a message, followed by its headers and payload.
pub(super) fn write_message(
    out: &mut BytesMut,
    verb: &str,
    names: &[Option<&str>],
    headers: Option<&Bytes>,
    payload: &[u8],
) {
    let header_bytes = headers.map_or(0, Bytes::len);
    let total = header_bytes.saturating_add(payload.len()).to_string();
    let header_bytes = headers.map_or_else(String::new, |_| header_bytes.to_string());
    out.extend_from_slice(verb.as_bytes());
    let numbers = [header_bytes.as_str(), total.as_str()];
    let names = names.iter().map(|name| name.unwrap_or_default());
    for word in names.chain(numbers).filter(|word| !word.is_empty()) {
        out.extend_from_slice(b" ");
        out.extend_from_slice(word.as_bytes());
    }
    out.extend_from_slice(CRLF);
    if let Some(headers) = headers {
        out.extend_from_slice(headers);
    }
    out.extend_from_slice(payload);
    out.extend_from_slice(CRLF);
}
