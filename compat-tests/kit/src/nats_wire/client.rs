//! The operations of a client.

use bytes::{Bytes, BytesMut};

use super::decoder::{Decoded, END, FromLine, Op, take};
use super::line::{self, Announced, Json, Line};
use super::{Limits, Violation};

/// An operation of a client.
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

/// A message of a client.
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
    fn longest_line(_: &[u8], limits: &Limits) -> usize {
        limits.max_line_bytes
    }

    fn from_line(line: &Line<'_>) -> Result<(Self, Option<Announced>), Violation> {
        if line.is("PUB") {
            let (subject, reply, total) = match line.words()? {
                [Some(subject), Some(total), None] => (subject, None, total),
                [Some(subject), Some(reply), Some(total)] => (subject, Some(reply), total),
                _ => return Err(Violation::Arguments),
            };
            return publish(subject, reply, Announced::payload(total)?);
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
            return publish(subject, reply, Announced::with_headers(headers, total)?);
        }
        let op = if line.is("PING") {
            line.alone(Self::Ping)?
        } else if line.is("PONG") {
            line.alone(Self::Pong)?
        } else if line.is("SUB") {
            let (subject, queue, sid) = match line.words()? {
                [Some(subject), Some(sid), None] => (subject, None, sid),
                [Some(subject), queue, Some(sid)] => (subject, queue, sid),
                _ => return Err(Violation::Arguments),
            };
            Self::Subscribe {
                subject: line::word(subject)?,
                queue: queue.map(line::word).transpose()?,
                sid: line::word(sid)?,
            }
        } else if line.is("UNSUB") {
            let [Some(sid), after] = line.words()? else {
                return Err(Violation::Arguments);
            };
            Self::Unsubscribe {
                sid: line::word(sid)?,
                after: after.map(line::number).transpose()?,
            }
        } else if line.is("CONNECT") {
            Self::Connect(line.json()?)
        } else {
            return Err(Violation::UnknownOperation);
        };
        Ok((op, None))
    }

    fn fill(&mut self, headers: Option<Bytes>, payload: Bytes) {
        if let Self::Publish(publish) = self {
            (publish.headers, publish.payload) = (headers, payload);
        }
    }
}

fn publish(
    subject: &str,
    reply: Option<&str>,
    announced: Announced,
) -> Result<(ClientOp, Option<Announced>), Violation> {
    let publish = Publish {
        subject: line::word(subject)?,
        reply: reply.map(line::word).transpose()?,
        headers: None,
        payload: Bytes::new(),
    };
    Ok((ClientOp::Publish(publish), Some(announced)))
}

impl Op for ClientOp {
    fn decode(src: &mut BytesMut, limits: &Limits) -> Result<Decoded<Self>, Violation> {
        take(src, limits)
    }

    fn encode(&self, out: &mut BytesMut) {
        match self {
            Self::Connect(json) => words(out, "CONNECT", &[json.as_bytes()]),
            Self::Publish(publish) => {
                let subject = publish.subject.as_str();
                let reply = publish.reply.as_deref();
                let headers = publish.headers.as_ref();
                let verb = if headers.is_some() { "HPUB" } else { "PUB" };
                message(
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
                let all = [subject.as_str(), queue, sid.as_str()];
                words(out, "SUB", &all.map(str::as_bytes));
            }
            Self::Unsubscribe { sid, after } => {
                let after = after.map_or_else(String::new, |after| after.to_string());
                words(out, "UNSUB", &[sid.as_bytes(), after.as_bytes()]);
            }
            Self::Ping => words(out, "PING", &[]),
            Self::Pong => words(out, "PONG", &[]),
        }
    }
}

/// A line: the operation and its words; an empty word is one that is not there.
pub(super) fn words(out: &mut BytesMut, verb: &str, words: &[&[u8]]) {
    out.extend_from_slice(verb.as_bytes());
    for word in words.iter().filter(|word| !word.is_empty()) {
        out.extend_from_slice(b" ");
        out.extend_from_slice(word);
    }
    out.extend_from_slice(END);
}

/// A line that announces a body, and the body.
pub(super) fn message(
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
    out.extend_from_slice(END);
    if let Some(headers) = headers {
        out.extend_from_slice(headers);
    }
    out.extend_from_slice(payload);
    out.extend_from_slice(END);
}
