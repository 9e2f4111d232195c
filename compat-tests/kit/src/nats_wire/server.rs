//! The NATS protocol operations that a server sends, and their wire encoding.

use bytes::{Bytes, BytesMut};

use super::client::{write_line, write_message};
use super::decoder::{Decoded, FromLine, Op, decode_op};
use super::line::{self, BodyLengths, Json, Line};
use super::{Limits, Violation};

/// An operation that a NATS server sends.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ServerOp {
    /// `INFO`.
    Info(Json),
    /// `MSG` or `HMSG`.
    Message(Message),
    /// `PING`.
    Ping,
    /// `PONG`.
    Pong,
    /// `+OK`.
    Ok,
    /// `-ERR`, with its text.
    Error(Box<str>),
}

/// A message that the server delivers to a subscription.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Message {
    /// The subject.
    pub subject: String,
    /// The subscription ID.
    pub sid: String,
    /// The reply subject.
    pub reply: Option<String>,
    /// The encoded header block.
    pub headers: Option<Bytes>,
    /// The payload.
    pub payload: Bytes,
}

impl FromLine for ServerOp {
    fn max_line_bytes(start: &[u8], limits: &Limits) -> usize {
        let info = start
            .get(..4)
            .is_some_and(|verb| verb.eq_ignore_ascii_case(b"INFO"));
        if info {
            limits.max_info_bytes
        } else {
            limits.max_line_bytes
        }
    }

    fn from_line(line: &Line<'_>) -> Result<(Self, Option<BodyLengths>), Violation> {
        if line.is("MSG") {
            let (subject, sid, reply, total) = match line.words()? {
                [Some(subject), Some(sid), Some(total), None] => (subject, sid, None, total),
                [Some(subject), Some(sid), reply, Some(total)] => (subject, sid, reply, total),
                _ => return Err(Violation::Arguments),
            };
            return message_op(subject, sid, reply, BodyLengths::payload(total)?);
        }
        if line.is("HMSG") {
            let (subject, sid, reply, headers, total) = match line.words()? {
                [Some(subject), Some(sid), Some(headers), Some(total), None] => {
                    (subject, sid, None, headers, total)
                }
                [Some(subject), Some(sid), reply, Some(headers), Some(total)] => {
                    (subject, sid, reply, headers, total)
                }
                _ => return Err(Violation::Arguments),
            };
            return message_op(
                subject,
                sid,
                reply,
                BodyLengths::with_headers(headers, total)?,
            );
        }
        let op = if line.is("PING") {
            line.without_arguments(Self::Ping)?
        } else if line.is("PONG") {
            line.without_arguments(Self::Pong)?
        } else if line.is("+OK") {
            line.without_arguments(Self::Ok)?
        } else if line.is("-ERR") {
            Self::Error(sanitize_error_text(&String::from_utf8_lossy(line.text())).into())
        } else if line.is("INFO") {
            Self::Info(line.json()?)
        } else {
            return Err(Violation::UnknownOperation);
        };
        Ok((op, None))
    }

    fn set_body(&mut self, headers: Option<Bytes>, payload: Bytes) {
        if let Self::Message(message) = self {
            message.headers = headers;
            message.payload = payload;
        }
    }
}

fn message_op(
    subject: &str,
    sid: &str,
    reply: Option<&str>,
    lengths: BodyLengths,
) -> Result<(ServerOp, Option<BodyLengths>), Violation> {
    let message = Message {
        subject: line::token(subject)?,
        sid: line::token(sid)?,
        reply: reply.map(line::token).transpose()?,
        headers: None,
        payload: Bytes::new(),
    };
    Ok((ServerOp::Message(message), Some(lengths)))
}

impl Op for ServerOp {
    fn decode(src: &mut BytesMut, limits: &Limits) -> Result<Decoded<Self>, Violation> {
        decode_op(src, limits)
    }

    fn encode(&self, out: &mut BytesMut) {
        match self {
            Self::Info(json) => write_line(out, "INFO", &[json.as_bytes()]),
            Self::Message(received) => {
                let names = [
                    Some(received.subject.as_str()),
                    Some(received.sid.as_str()),
                    received.reply.as_deref(),
                ];
                let headers = received.headers.as_ref();
                let verb = if headers.is_some() { "HMSG" } else { "MSG" };
                write_message(out, verb, &names, headers, &received.payload);
            }
            Self::Ping => write_line(out, "PING", &[]),
            Self::Pong => write_line(out, "PONG", &[]),
            Self::Ok => write_line(out, "+OK", &[]),
            Self::Error(text) => {
                write_line(
                    out,
                    "-ERR",
                    &[format!("'{}'", sanitize_error_text(text)).as_bytes()],
                );
            }
        }
    }
}

/// Removes the quotes and control characters from the text of an error.
fn sanitize_error_text(text: &str) -> String {
    let text: String = text.chars().filter(|c| !c.is_control()).collect();
    text.trim_matches('\'').to_owned()
}
