//! The frames of a link stream. See `docs/internals/wire-protocol.md#link-frames`.

use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes};
use weida::filter::Filter;
use weida_engine::Level;
use weida_engine::adapter::SiteHealth;
use weida_engine::metrics::RefusedOp;

use super::fields::{Fields, Malformed, PutFields};
use super::health;

/// The most bytes of a message in one frame.
pub(super) const CHUNK_BYTES: usize = 16 << 10;

/// The most filters of a subscription, which is also the default limit of a plain publisher.
pub(crate) const MAX_FILTERS: usize = 256;

const MAX_NAME_BYTES: usize = 512;

const MESSAGE: u8 = 0;
const MORE: u8 = 1;
const EXPIRY: u8 = 2;
const DEADLINE: u8 = 3;
const CLOCK: u8 = 4;
const DELIVERED: u8 = 5;
const REFUSED: u8 = 6;
const WINDOW: u8 = 7;
const HAS_STATE: u8 = 8;
const RESYNC: u8 = 9;
const FILTERS: u8 = 10;
const OPEN: u8 = 11;
const ACCEPT: u8 = 12;
const CLOSE: u8 = 13;
const BACKLOG: u8 = 14;
const RELOADED: u8 = 15;
const RETIRE: u8 = 16;
const PROBE: u8 = 18;

/// From this type on, a frame is one string, so that a receiver can skip it.
const FIRST_OPTIONAL: u8 = 64;
const HEALTH: u8 = 64;

/// The levels, by their code.
const LEVELS: [Level; 5] = [
    Level::Sent,
    Level::Receipt,
    Level::Accepted,
    Level::Stored,
    Level::Processed,
];

/// A frame. Times are in milliseconds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Frame {
    /// Starts the next message, of which `remaining` bytes follow in `More` frames.
    Message {
        arrival: ArrivalStep,
        remaining: u64,
        bytes: Bytes,
    },
    /// Continues the newest incomplete message.
    More(Bytes),
    /// The next message expires.
    Expiry(TimeLimit),
    /// The next message is a request whose sender stops waiting.
    Deadline(TimeLimit),
    /// The time on the sender's clock.
    Clock(u64),
    /// The result of `count` consecutive messages.
    Outcome {
        first: u64,
        count: u64,
        verdict: Verdict,
    },
    /// The receiver has read `read` bytes of blocks, and allows `size` more.
    Window { read: u64, size: u64 },
    /// The sender's source can send its state again.
    HasState,
    /// Asks for that state, unless the sender has already sent it for this token.
    Resync(u64),
    /// Replaces the filters of a subscription.
    Filters(Vec<Filter>),
    /// The first frame of the site.
    Open { path: String, purpose: Purpose },
    /// In place of `Open`: asks whether the hub would accept that, and opens nothing.
    Probe { path: String, purpose: Purpose },
    /// The first frame of the hub, unless that is `Close`.
    Accept,
    /// The last frame. Messages without an outcome were not delivered.
    Close(RefusalCode),
    /// The number of messages that wait at the site.
    Backlog(u64),
    /// The hub has a new configuration, so a refused stream is worth another attempt.
    Reloaded,
    /// The hub sends no further request, and closes the stream after the last reply.
    Retire,
    /// The site's report about itself.
    Health(Arc<SiteHealth>),
    /// An optional frame of a later version, with its type.
    Unknown(u8),
}

/// The level that a message has reached, or the code with which it was refused.
pub(crate) type Verdict = Result<Level, RefusalCode>;

/// A code of `docs/internals/wire-protocol.md#refusal-codes`. A peer may send one that is not
/// listed there.
pub(crate) type RefusalCode = u64;

/// The difference between the arrival times of two messages. Its parts are small or repeat.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ArrivalStep {
    pub(super) millis: i64,
    pub(super) nanos: i64,
}

/// The time that was `left` when the sender's clock showed `sent`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TimeLimit {
    pub(super) sent: u64,
    pub(super) left: u64,
}

/// The purpose for which the site opens a stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// Describes the connection. `instance` is the same for a connection and its replacements.
    Control { instance: u64, keep_alive: u64 },
    /// Sends messages. With `on_receipt`, the hub confirms them as they enter its route.
    Push { on_receipt: bool },
    /// Sends requests.
    Request,
    /// Receives published messages. The stream continues where an open one with this `id` ends.
    Subscribe { id: u64 },
    /// Receives the messages of a queue, or of the durable subscription `name`.
    Consume {
        name: String,
        filter: String,
        prefetch: u64,
        is_standby: bool,
    },
    /// Receives requests.
    Reply,
}

impl Frame {
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Self::Message {
                arrival,
                remaining,
                bytes,
            } => put_message(out, *arrival, *remaining, &bytes[..]),
            Self::More(bytes) => put_more(out, &bytes[..]),
            Self::Expiry(limit) => put_numbers(out, EXPIRY, &[limit.sent, limit.left]),
            Self::Deadline(limit) => put_numbers(out, DEADLINE, &[limit.sent, limit.left]),
            Self::Clock(time) => put_numbers(out, CLOCK, &[*time]),
            Self::Outcome {
                first,
                count,
                verdict,
            } => match verdict {
                Ok(level) => put_numbers(out, DELIVERED, &[*first, *count, *level as u64]),
                Err(code) => put_numbers(out, REFUSED, &[*first, *count, *code]),
            },
            Self::Window { read, size } => put_numbers(out, WINDOW, &[*read, *size]),
            Self::HasState => out.push(HAS_STATE),
            Self::Resync(token) => put_numbers(out, RESYNC, &[*token]),
            Self::Filters(filters) => {
                put_numbers(out, FILTERS, &[filters.len() as u64]);
                for filter in filters {
                    out.put_string(filter.as_str());
                }
            }
            Self::Open { path, purpose } => {
                out.push(OPEN);
                out.put_string(path);
                purpose.encode(out);
            }
            Self::Probe { path, purpose } => {
                out.push(PROBE);
                out.put_string(path);
                purpose.encode(out);
            }
            Self::Accept => out.push(ACCEPT),
            Self::Close(code) => put_numbers(out, CLOSE, &[*code]),
            Self::Backlog(messages) => put_numbers(out, BACKLOG, &[*messages]),
            Self::Reloaded => out.push(RELOADED),
            Self::Retire => out.push(RETIRE),
            Self::Health(report) => {
                out.push(HEALTH);
                out.put_string(health::encode(report));
            }
            Self::Unknown(kind) => put_numbers(out, *kind, &[0]),
        }
    }

    /// Removes the first frame from a block.
    pub(super) fn decode(block: &mut Bytes) -> Result<Self, Malformed> {
        let mut fields = Fields(block);
        let frame = match fields.byte()? {
            MESSAGE => Self::Message {
                arrival: ArrivalStep {
                    millis: fields.signed()?,
                    nanos: fields.signed()?,
                },
                remaining: fields.number()?,
                bytes: block.slice_ref(fields.bytes(CHUNK_BYTES)?),
            },
            MORE => Self::More(block.slice_ref(fields.bytes(CHUNK_BYTES)?)),
            EXPIRY => Self::Expiry(TimeLimit::decode(&mut fields)?),
            DEADLINE => Self::Deadline(TimeLimit::decode(&mut fields)?),
            CLOCK => Self::Clock(fields.number()?),
            DELIVERED => Self::Outcome {
                first: fields.number()?,
                count: fields.number()?,
                verdict: Ok(LEVELS[fields.size(LEVELS.len() - 1)?]),
            },
            REFUSED => Self::Outcome {
                first: fields.number()?,
                count: fields.number()?,
                verdict: Err(fields.number()?),
            },
            WINDOW => Self::Window {
                read: fields.number()?,
                size: fields.number()?,
            },
            HAS_STATE => Self::HasState,
            RESYNC => Self::Resync(fields.number()?),
            FILTERS => {
                let mut filters = Vec::new();
                for _ in 0..fields.size(MAX_FILTERS)? {
                    filters.push(fields.text(MAX_NAME_BYTES)?.parse().or(Err(Malformed))?);
                }
                Self::Filters(filters)
            }
            OPEN => Self::Open {
                path: fields.text(MAX_NAME_BYTES)?.to_owned(),
                purpose: Purpose::decode(&mut fields)?,
            },
            PROBE => Self::Probe {
                path: fields.text(MAX_NAME_BYTES)?.to_owned(),
                purpose: Purpose::decode(&mut fields)?,
            },
            ACCEPT => Self::Accept,
            CLOSE => Self::Close(fields.number()?),
            BACKLOG => Self::Backlog(fields.number()?),
            RELOADED => Self::Reloaded,
            RETIRE => Self::Retire,
            HEALTH => Self::Health(health::decode(Fields(fields.bytes(usize::MAX)?))?.into()),
            kind if kind >= FIRST_OPTIONAL => {
                fields.bytes(usize::MAX)?;
                Self::Unknown(kind)
            }
            _ => return Err(Malformed),
        };
        let length = block.len() - fields.0.len();
        block.advance(length);
        Ok(frame)
    }
}

impl TimeLimit {
    fn decode(fields: &mut Fields<'_>) -> Result<Self, Malformed> {
        Ok(Self {
            sent: fields.number()?,
            left: fields.number()?,
        })
    }
}

impl Purpose {
    /// Returns the permission that the site needs at the stream's path.
    pub(crate) const fn operation(&self) -> RefusedOp {
        match self {
            Self::Control { .. } => RefusedOp::Connect,
            Self::Push { .. } | Self::Request => RefusedOp::Publish,
            Self::Subscribe { .. } | Self::Consume { .. } | Self::Reply => RefusedOp::Subscribe,
        }
    }

    fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Self::Control {
                instance,
                keep_alive,
            } => put_numbers(out, 0, &[*instance, *keep_alive]),
            Self::Push { on_receipt } => put_numbers(out, 1, &[u64::from(*on_receipt)]),
            Self::Request => out.push(2),
            Self::Subscribe { id } => put_numbers(out, 3, &[*id]),
            Self::Consume {
                name,
                filter,
                prefetch,
                is_standby,
            } => {
                put_numbers(out, 4, &[*prefetch, u64::from(*is_standby)]);
                out.put_string(name);
                out.put_string(filter);
            }
            Self::Reply => out.push(5),
        }
    }

    fn decode(fields: &mut Fields<'_>) -> Result<Self, Malformed> {
        Ok(match fields.byte()? {
            0 => Self::Control {
                instance: fields.number()?,
                keep_alive: fields.number()?,
            },
            1 => Self::Push {
                on_receipt: fields.number()? != 0,
            },
            2 => Self::Request,
            3 => Self::Subscribe {
                id: fields.number()?,
            },
            4 => Self::Consume {
                prefetch: fields.number()?,
                is_standby: fields.number()? != 0,
                name: fields.text(MAX_NAME_BYTES)?.to_owned(),
                filter: fields.text(MAX_NAME_BYTES)?.to_owned(),
            },
            5 => Self::Reply,
            _ => return Err(Malformed),
        })
    }
}

/// Writes a [`Frame::Message`] whose bytes need not be contiguous.
pub(super) fn put_message(
    out: &mut Vec<u8>,
    arrival: ArrivalStep,
    remaining: u64,
    bytes: impl Buf,
) {
    out.push(MESSAGE);
    out.put_signed(arrival.millis);
    out.put_signed(arrival.nanos);
    out.put_number(remaining);
    out.put_number(bytes.remaining() as u64);
    out.put(bytes);
}

/// Writes a [`Frame::More`] whose bytes need not be contiguous.
pub(super) fn put_more(out: &mut Vec<u8>, bytes: impl Buf) {
    put_numbers(out, MORE, &[bytes.remaining() as u64]);
    out.put(bytes);
}

fn put_numbers(out: &mut Vec<u8>, kind: u8, numbers: &[u64]) {
    out.push(kind);
    for number in numbers {
        out.put_number(*number);
    }
}
