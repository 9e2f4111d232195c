//! Messages that go to a client while their bodies are still coming. [amqp 4]
//!
//! The next piece is asked for when the client's window has taken the one before, so a link has one piece here at most.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use tokio::time::{Instant, Sleep, sleep};
use weida_bridge::body::{Body, Pieces};
use weida_bridge::{Outcome, Refusal};

use super::{Outs, SENT};
use crate::amqp10::codec::DeliveryState;
use crate::amqp10::io::host::Host;
use crate::amqp10::state::{Connection, LinkId, Part, Then};
use crate::bridge::{Outflow, Owed, Said};

const ABORTED: &str = "the transfer of a streamed body was aborted";

/// The next piece, the end of the body, or what becomes of a message that is broken off.
type Step = Result<Option<Bytes>, Outcome>;

/// The messages that are begun, at most one on a link.
#[derive(Default)]
pub(super) struct Streams(BTreeMap<LinkId, Stream>);

/// What there is to do for some of them.
pub(in crate::amqp10::io) struct Steps(Vec<(LinkId, Step)>);

struct Stream {
    id: u32,
    outlet: Arc<Outflow>,
    owed: Owed,
    pieces: Pieces,
    /// The last piece is out.
    wants: bool,
    /// When a client that has no room for it is given up.
    stalls: Pin<Box<Sleep>>,
    /// What the client said before the end.
    said: Option<Said>,
}

impl Stream {
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Step> {
        match self.said {
            Some(Said::Settled(Some(DeliveryState::Rejected(_)))) => {
                Poll::Ready(Err(Outcome::Refused(Refusal::Rejected)))
            }
            // Nobody has accepted a message of which he has a part.
            Some(_) => Poll::Ready(Err(Outcome::Indeterminate)),
            None if self.outlet.is_abandoned(&self.owed) => {
                Poll::Ready(Err(Outcome::Indeterminate))
            }
            None if self.wants => self.pieces.poll_next(cx).map_err(Outcome::Dropped),
            None => {
                let stalled = self.stalls.as_mut().poll(cx);
                stalled.map(|()| Err(Outcome::Indeterminate))
            }
        }
    }
}

impl Streams {
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn refresh(&mut self, connection: &Connection) {
        for (link, stream) in &mut self.0 {
            stream.wants = connection.wants_part(*link);
        }
    }

    /// A step of each that has one: none gets ahead of the others.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Option<Steps> {
        let mut steps = Vec::new();
        for (link, stream) in &mut self.0 {
            if let Poll::Ready(step) = stream.poll(cx) {
                steps.push((*link, step));
            }
        }
        (!steps.is_empty()).then_some(Steps(steps))
    }

    /// The client speaks of a message that may not be whole yet.
    pub(super) fn settled(&mut self, link: LinkId, id: u32, said: &Said) {
        if let Some(stream) = self.0.get_mut(&link).filter(|it| it.id == id) {
            stream.said = Some(said.clone());
        }
    }

    /// The link is gone, and what went out on it can go to nobody else.
    pub(super) fn detach(&mut self, link: LinkId) {
        if let Some(stream) = self.0.remove(&link) {
            stream
                .outlet
                .fail(stream.owed, Outcome::Indeterminate, ABORTED);
        }
    }
}

impl Outs {
    /// Sends everything that stands in front of a body.
    pub(super) fn begin_stream(
        &mut self,
        link: LinkId,
        (outlet, owed, body): (Arc<Outflow>, Owed, &Body),
        connection: &mut Connection,
        host: &Host,
    ) {
        let head = match Outflow::encode_head(&owed, body, Instant::now()) {
            Ok((head, all)) if connection.fits(link, all) => head,
            Ok((_, all)) => return outlet.too_large(owed, all),
            Err((outcome, what)) => return outlet.fail(owed, outcome, what),
        };
        let Some(id) = connection.send_beginning(link, head, outlet.on_sent()) else {
            // Its credit is gone meanwhile: another client has it.
            return outlet.settled(owed, &Said::Unsent, self.client, &host.metrics);
        };
        let Some(pieces) = body.take() else {
            connection.send_part(link, Part::empty(Then::Abort));
            return outlet.fail(owed, Outcome::Indeterminate, ABORTED);
        };
        let stream = Stream {
            id,
            outlet,
            owed,
            pieces,
            wants: connection.wants_part(link),
            stalls: Box::pin(sleep(host.config.options.amqp.idle_timeout.get())),
            said: None,
        };
        self.streams.0.insert(link, stream);
    }

    /// Sends pieces, and ends messages.
    pub(super) fn step(&mut self, steps: Steps, connection: &mut Connection, host: &Host) {
        for (link, step) in steps.0 {
            let Some(mut stream) = self.streams.0.remove(&link) else {
                continue;
            };
            match step {
                Ok(Some(bytes)) => {
                    let then = Then::More;
                    connection.send_part(link, Part { bytes, then });
                    let until = Instant::now() + host.config.options.amqp.idle_timeout.get();
                    stream.stalls.as_mut().reset(until);
                    stream.wants = false;
                    self.streams.0.insert(link, stream);
                }
                // In a frame of its own: only now is it known that the source does not break off.
                Ok(None) => {
                    connection.send_part(link, Part::empty(Then::End));
                    host.metrics.sent.inc();
                    if stream.outlet.on_sent() {
                        stream.outlet.finish(stream.owed, SENT);
                    } else {
                        let owed = (stream.outlet, stream.owed);
                        self.owed.insert((link, stream.id), owed);
                    }
                }
                Err(outcome) => {
                    connection.send_part(link, Part::empty(Then::Abort));
                    stream.outlet.fail(stream.owed, outcome, ABORTED);
                }
            }
        }
        // The pieces may use up a window that other links count on.
        connection.output();
        self.look(connection);
    }
}
