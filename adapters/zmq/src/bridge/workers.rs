//! DEALER: requests of weida peers are handed to foreign repliers. [zmq 17.2 B6]
//!
//! ```text
//!  weida request ──> [8 octets that name it] [] [body]  ──> a worker
//!  weida reply   <── [the same 8 octets]     [] [body]  <──
//! ```
//!
//! To a REP the first frame is part of the way back, and returns untouched; a ROUTER's application has to return it. The name is
//! drawn by chance, so that a worker can only answer what it was asked.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep_until, timeout_at};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info};
use weida_bridge::fabric::Settle;
use weida_bridge::{Delivery, DropCause, Outcome, Reply};

use super::frames::FRAMES_TYPE;
use super::sink::{Ready, Sink, next_of};
use super::station::Station;
use crate::message::Message;
use crate::zmtp::Frames;

/// Everything that one DEALER does.
#[derive(Debug)]
pub(super) struct Workers {
    pub(super) station: Arc<Station>,
    pub(super) sinks: Vec<Sink>,
    pub(super) pending: Pending,
}

/// Requests that wait for an answer.
#[derive(Debug, Default)]
pub(super) struct Pending {
    asked: HashMap<u64, Asked>,
    by_time: BTreeSet<(Instant, u64)>,
}

#[derive(Debug)]
struct Asked {
    settle: Settle,
    until: Instant,
    /// Which route it came by.
    sink: usize,
}

/// A request on its way to the first worker with room.
struct Going {
    name: u64,
    message: Message,
    asked: Asked,
}

impl Pending {
    fn insert(&mut self, name: u64, asked: Asked) {
        self.by_time.insert((asked.until, name));
        self.asked.insert(name, asked);
    }

    fn remove(&mut self, name: u64) -> Option<Asked> {
        let asked = self.asked.remove(&name)?;
        self.by_time.remove(&(asked.until, name));
        Some(asked)
    }

    fn next_end(&self) -> Option<Instant> {
        self.by_time.first().map(|(until, _)| *until)
    }

    /// Gives up what is over at `now`: whether it was acted on is unknown.
    fn expire(&mut self, now: Instant) {
        while let Some(&(until, name)) = self.by_time.first()
            && until <= now
        {
            if let Some(asked) = self.remove(name) {
                asked.settle.settle(Outcome::Indeterminate);
            }
        }
    }
}

impl Workers {
    pub(super) async fn run(mut self, stop: CancellationToken, until: impl Fn() -> Instant) {
        let station = Arc::clone(&self.station);
        let lock_step = station.config.pattern.is_lock_step();
        let most = if lock_step {
            1
        } else {
            let bounds = self.sinks.iter().map(|it| it.config.max_pending);
            bounds.sum::<usize>().max(1)
        };
        let (mut turn, mut flows) = (0, true);
        let mut going: Option<Going> = None;
        loop {
            let busy = going.is_some() || self.pending.asked.len() >= most;
            let end = self.pending.next_end();
            let end = end
                .into_iter()
                .chain(going.as_ref().map(|it| it.asked.until))
                .min();
            tokio::select! {
                () = stop.cancelled() => break,
                answer = station.recv() => match answer {
                    Some(answer) => self.answered(&answer),
                    None => return,
                },
                () = over(end), if end.is_some() => {}
                next = next_of(&mut self.sinks, &mut turn), if flows && !busy => match next {
                    Some((at, delivery)) => going = self.prepare(at, delivery),
                    None => flows = false,
                },
                sent = send(&station, going.as_ref()), if going.is_some() => {
                    if let Some(going) = going.take() && sent {
                        self.pending.insert(going.name, going.asked);
                    }
                }
            }
            let now = Instant::now();
            self.pending.expire(now);
            if let Some(late) = going.take_if(|it| it.asked.until <= now) {
                // No worker had room for it, so this much is known: it was not acted on.
                late.asked
                    .settle
                    .settle(Outcome::Dropped(DropCause::Expired));
            }
            let waiting = self.pending.asked.len() + usize::from(going.is_some());
            station.metrics.pending.set(waiting as u64);
        }
        drop(going);
        let answered = async {
            while !self.pending.asked.is_empty()
                && let Some(answer) = station.recv().await
            {
                self.answered(&answer);
            }
        };
        if timeout_at(until(), answered).await.is_err() {
            info!(
                socket = &*station.config.name,
                "shutdown timed out with requests still pending"
            );
        }
    }

    fn prepare(&self, at: usize, delivery: Delivery) -> Option<Going> {
        let bound = self.sinks[at]
            .config
            .route
            .timeout
            .unwrap_or(DEFAULT_TIMEOUT);
        let until = delivery.deadline();
        let until = until.unwrap_or_else(|| Instant::now() + bound);
        let Ready { frames, settle } = self.sinks[at].prepare(delivery)?;
        let name = std::iter::repeat_with(rand::random::<u64>)
            .find(|name| !self.pending.asked.contains_key(name))?;
        let head = [Bytes::copy_from_slice(&name.to_be_bytes()), Bytes::new()];
        let message = Message {
            frames: Frames::many(head.into_iter().chain(frames).collect()),
            peer: None,
        };
        let asked = Asked {
            settle,
            until,
            sink: at,
        };
        Some(Going {
            name,
            message,
            asked,
        })
    }

    fn answered(&mut self, answer: &Message) {
        let asked = match answer.frames() {
            [name, delimiter, body @ ..] if delimiter.is_empty() && !body.is_empty() => {
                let name = <[u8; 8]>::try_from(&name[..]).ok().map(u64::from_be_bytes);
                let asked = name.and_then(|name| self.pending.remove(name));
                asked.map(|asked| (asked, body))
            }
            _ => None,
        };
        let Some((asked, body)) = asked else {
            // It came too late, was there already, or lacks its name. [zmq 17.4]
            self.station.metrics.late_reply.add(1);
            debug!(
                socket = &*self.station.config.name,
                "dropped a reply that matches no pending request"
            );
            return;
        };
        let sink = &self.sinks[asked.sink];
        let read = sink.config.frames.read_reply(body);
        let largest = self.station.config.max_message_bytes;
        asked.settle.settle(match read {
            Ok((payload, _)) if payload.len() > largest => Outcome::Dropped(DropCause::TooLarge),
            Ok((payload, is_frames)) => Outcome::Reply(Box::new(Reply {
                payload,
                content_type: is_frames.then(|| FRAMES_TYPE.into()),
                ..Reply::default()
            })),
            Err(cause) => Outcome::Dropped(cause),
        });
    }
}

/// What a request waits for when the route says nothing. [zmq 17.3 L11]
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);

async fn over(end: Option<Instant>) {
    match end {
        Some(end) => sleep_until(end).await,
        None => std::future::pending().await,
    }
}

/// Queues the request for the next worker with room; false when the socket is closed.
///
/// # Cancel safety
/// Dropped before it is done, nothing was queued.
async fn send(station: &Station, going: Option<&Going>) -> bool {
    match going {
        Some(going) => station.socket.send(going.message.clone()).await.is_ok(),
        None => std::future::pending().await,
    }
}
