//! Deliveries of one route to the sessions of a listener group. [mqtt 11.1] [mqtt 11.4]
//!
//! A delivery enters the same router as a publish of the principal `route:NAME`, and is settled
//! last: when it is in the queues (`sent`), when every QoS 1 session acknowledged it (`receipt`),
//! when its copies are on the disk (`accepted`, `stored`),
//! or when the answer came (reply routes).

use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info};
use weida_bridge::fabric::Settle;
use weida_bridge::{
    AckOn, Captures, Deliveries, Delivery, DropCause, Envelope, Level, Outcome, Pattern, Refusal,
    Reply, RetainPolicy, Route, WEIDA,
};

use super::headers::{self, Spelled};
use super::names::RESERVED_TOPICS;
use super::replies::Replies;
use super::settle::of_tally;
use crate::codec::{MessageProperties, Publish, PublishProperties, QoS, TopicName};
use crate::config::{EgressRoute, ReplyMode};
use crate::router::{Delivered, Message, NoPlace, Publication, Router, Settlement, seconds_left};
use crate::session::{Journal, Patience, Room, Waiter};

/// One egress route at run time.
#[derive(Debug)]
pub(crate) struct Egress {
    pub(crate) route: EgressRoute,
    pub(crate) router: Arc<Router>,
    pub(crate) replies: Arc<Replies>,
    /// What copies for sessions that outlive their connections are kept by.
    pub(crate) journal: Arc<dyn Journal>,
    pub(crate) max_message_bytes: usize,
    /// Whether the listener has retained messages at all.
    pub(crate) retains: bool,
    pub(crate) tenant: Option<Box<str>>,
}

impl Egress {
    /// Delivers until the route ends or `stop`; what waits for acknowledgements then has until
    /// `drain` has passed.
    pub(crate) async fn run(
        self,
        mut deliveries: Deliveries,
        stop: CancellationToken,
        drain: Duration,
    ) {
        let this = Arc::new(self);
        let mut waiting = FuturesUnordered::new();
        let max = match this.route.route.pattern {
            Pattern::Reply => this.route.max_pending_replies,
            _ => this.route.in_flight,
        };
        loop {
            tokio::select! {
                biased;
                () = stop.cancelled() => break,
                Some(()) = waiting.next(), if !waiting.is_empty() => {}
                delivery = deliveries.next(), if waiting.len() < max => match delivery {
                    Some(delivery) => {
                        if let Some(pending) = this.deliver(delivery) {
                            waiting.push(pending.settled(Arc::clone(&this)));
                        }
                    }
                    None => break,
                },
            }
        }
        deliveries.close();
        let cut = waiting.len();
        let ended = async { while waiting.next().await.is_some() {} };
        if tokio::time::timeout(drain, ended).await.is_err() {
            info!(route = %this.route.route.id, cut, "drain timed out with unacknowledged deliveries");
        }
    }

    /// Hands one delivery to the sessions. What has to be waited for comes back.
    fn deliver(&self, delivery: Delivery) -> Option<Pending> {
        let now = Instant::now();
        let deadline = delivery.deadline();
        let wants_reply = delivery.wants_reply();
        let (envelope, settle) = delivery.into_parts();
        let publish = match self.publish(&envelope, now) {
            Ok(publish) => publish,
            Err(outcome) => {
                debug!(route = %self.route.route.id, ?outcome, "failed to publish message");
                settle.settle(outcome);
                return None;
            }
        };
        let request = self.route.route.pattern == Pattern::Reply;
        if request && self.route.reply == ReplyMode::ResponseTopic {
            return self.request(publish, deadline, settle, now);
        }
        let kept = publish.retain;
        let message = Arc::new(Message::new(publish, now));
        if kept && let Err(NoPlace) = self.router.retained().keep(&message, now) {
            debug!(route = %self.route.route.id, "retained message limit reached");
            settle.settle(Outcome::Refused(Refusal::QueueFull));
            return None;
        }
        // A requester says how long it waits; the lifetime of a message says nothing of that.
        let longest = now + self.route.attempt_timeout;
        let until = match deadline {
            Some(deadline) if request => deadline,
            Some(deadline) => deadline.min(longest),
            None => longest,
        };
        let room = Room::new();
        let publication = Publication {
            room: Some(&room),
            ..Publication::default()
        };
        if self.route.route.ack_on == AckOn::Sent && !request {
            let delivered = self.fan(message, publication);
            let Some(patience) = room.into_inner() else {
                settle.settle(of_fan(delivered, kept));
                return None;
            };
            let awaits = Awaits::Room {
                patience,
                delivered,
                kept,
            };
            return Some(Pending {
                settle,
                until,
                awaits,
            });
        }
        if matches!(self.route.route.ack_on, AckOn::Accepted | AckOn::Stored) && !request {
            let delivered = self.fan(message, publication);
            return Some(Pending {
                settle,
                until,
                awaits: Awaits::Rows {
                    patience: room.into_inner(),
                    delivered,
                    kept,
                    waiter: Waiter::new(&self.journal),
                },
            });
        }
        let settlement = Settlement::new();
        let publication = Publication {
            settlement: Some(&settlement),
            ..publication
        };
        let delivered = self.fan(message, publication);
        if delivered.matched == 0 {
            settle.settle(match of_fan(delivered, kept) {
                Outcome::Accepted if wants_reply => reached(Level::Accepted),
                outcome => outcome,
            });
            return None;
        }
        Some(Pending {
            settle,
            until,
            awaits: Awaits::Acks {
                settlement,
                patience: room.into_inner(),
                delivered,
                kept,
                one_way: wants_reply,
            },
        })
    }

    /// The publish that a message from weida becomes.
    fn publish(&self, envelope: &Envelope, now: Instant) -> Result<Publish, Outcome> {
        let outgoing = Outgoing {
            route: &self.route.route,
            filter: &self.route.filter,
            tenant: self.tenant.as_deref(),
            max_message_bytes: self.max_message_bytes,
            retain: self.route.retain,
            retains: self.retains,
            qos: QoS::from_bits(self.route.qos).unwrap_or(QoS::AtLeastOnce),
        };
        outgoing.publish(envelope, now)
    }

    fn fan(&self, message: Arc<Message>, publication: Publication<'_>) -> Delivered {
        let topic = message.topic().clone();
        self.router
            .publish(topic.as_bytes(), publication, || message)
    }

    /// Asks the MQTT responders; the first right answer wins.
    fn request(
        &self,
        mut publish: Publish,
        deadline: Option<Instant>,
        settle: Settle,
        now: Instant,
    ) -> Option<Pending> {
        let bound = self.route.route.timeout.unwrap_or(Duration::from_secs(10));
        let until = deadline.map_or(now + bound, |deadline| deadline.min(now + bound));
        publish.qos = QoS::AtLeastOnce;
        // Whoever subscribes later could not answer any more.
        publish.retain = false;
        let opened = self.replies.open(|address| {
            let message: &mut MessageProperties = &mut publish.properties.message;
            message.response_topic = Some(address.topic.clone());
            message.correlation_data = Some(address.correlation.clone());
            message.message_expiry_secs = Some(seconds_left(until, now));
            let mut receivers = Vec::new();
            let message = Arc::new(Message::new(publish, now));
            let publication = Publication {
                receivers: Some(&mut receivers),
                ..Publication::default()
            };
            self.fan(message, publication);
            receivers
        });
        match opened {
            // Nobody can answer, so nobody waits. [mqtt 11.4]
            None => {
                settle.settle(Outcome::Dropped(DropCause::NoSubscriber));
                None
            }
            Some((address, answered)) => Some(Pending {
                settle,
                until,
                awaits: Awaits::Answer { address, answered },
            }),
        }
    }
}

/// How the messages of one route become publishes, for sessions and for brokers.
pub(super) struct Outgoing<'a> {
    pub(super) route: &'a Route,
    /// What the wildcards of the route's template refer to.
    pub(super) filter: &'a str,
    pub(super) tenant: Option<&'a str>,
    pub(super) max_message_bytes: usize,
    /// Every message is retained, whatever the route says of those that were.
    pub(super) retain: bool,
    /// Whether the other side has retained messages at all.
    pub(super) retains: bool,
    pub(super) qos: QoS,
}

impl Outgoing<'_> {
    pub(super) fn publish(&self, envelope: &Envelope, now: Instant) -> Result<Publish, Outcome> {
        if envelope.is_expired(now) {
            return Err(Outcome::Expired);
        }
        let marked = headers::is_retained(envelope);
        let retain = match self.route.retain {
            _ if self.retain => true,
            RetainPolicy::NeverForward if marked => return Err(Outcome::Filtered),
            RetainPolicy::AsPublished => marked && self.retains,
            RetainPolicy::NeverForward | RetainPolicy::Strip => false,
        };
        if envelope.payload.len() > self.max_message_bytes {
            // MQTT has no streaming: what does not fit is refused, never cut. [N4]
            return Err(Outcome::Refused(Refusal::TooLarge));
        }
        let captures = Captures::new(&WEIDA, self.filter, envelope.topic.as_str())
            .meta(&envelope.meta)
            .user(envelope.login())
            .tenant(self.tenant);
        let name = self.route.destination_name(&captures, &RESERVED_TOPICS);
        let name = name.map_err(Outcome::Dropped)?;
        // Subscribers may close over a control character; the one who wrote the name is told instead. [mqtt 6.4]
        let topic =
            TopicName::for_others(&name).map_err(|_| Outcome::Dropped(DropCause::BadName))?;
        let Spelled {
            properties: message,
            left_out,
        } = headers::from_envelope(envelope, now);
        if left_out > 0 {
            debug!(route = %self.route.id, left_out, "omitted properties that are not valid in MQTT");
        }
        Ok(Publish {
            qos: self.qos,
            retain,
            topic,
            properties: PublishProperties {
                message: message.into(),
                ..PublishProperties::default()
            },
            payload: envelope.payload.clone(),
            ..Publish::default()
        })
    }
}

/// A delivery whose end is awaited.
struct Pending {
    settle: Settle,
    until: Instant,
    awaits: Awaits,
}

enum Awaits {
    /// Queues that were full and may hold the route up. [mqtt 8.2]
    Room {
        patience: Arc<Patience>,
        delivered: Delivered,
        kept: bool,
    },
    /// The rows of copies for sessions that outlive their connections.
    Rows {
        patience: Option<Arc<Patience>>,
        delivered: Delivered,
        kept: bool,
        waiter: Waiter,
    },
    Acks {
        settlement: Arc<Settlement>,
        /// As above, for the copies among them that had no room.
        patience: Option<Arc<Patience>>,
        delivered: Delivered,
        kept: bool,
        /// A requester waits, and gets an empty answer with the level reached.
        one_way: bool,
    },
    Answer {
        address: super::replies::Address,
        answered: tokio::sync::oneshot::Receiver<Reply>,
    },
}

impl Pending {
    async fn settled(self, egress: Arc<Egress>) {
        let outcome = match self.awaits {
            Awaits::Room {
                patience,
                mut delivered,
                kept,
            } => {
                let room = poll_fn(|cx| patience.poll_room(cx));
                if timeout_at(self.until, room).await.is_err() {
                    delivered.dropped += patience.give_up();
                }
                of_fan(delivered, kept)
            }
            Awaits::Rows {
                patience,
                mut delivered,
                kept,
                mut waiter,
            } => {
                let mut token = delivered.kept;
                if let Some(patience) = patience {
                    let room = poll_fn(|cx| patience.poll_room(cx));
                    if timeout_at(self.until, room).await.is_err() {
                        delivered.dropped += patience.give_up();
                    }
                    token = token.max(patience.kept());
                }
                let rows = poll_fn(|cx| waiter.poll(token, cx));
                let written = timeout_at(self.until, rows).await.is_ok();
                match written && delivered.durable > 0 {
                    true => Outcome::Stored,
                    // Nobody has a session that is kept, or the store takes its time: it is in their queues, and that is all.
                    false => of_fan(delivered, kept),
                }
            }
            Awaits::Acks {
                settlement,
                patience,
                mut delivered,
                kept,
                one_way,
            } => {
                let tally = timeout_at(self.until, settlement.finished()).await;
                if let (Err(_), Some(patience)) = (&tally, patience) {
                    delivered.dropped += patience.give_up();
                }
                let unacknowledged = of_fan(delivered, kept);
                match tally.map(|tally| of_tally(tally, unacknowledged.clone())) {
                    Ok(Outcome::Receipt | Outcome::Fanned { .. }) if one_way => {
                        reached(Level::Receipt)
                    }
                    Ok(outcome) => outcome,
                    Err(_) if one_way => Outcome::Indeterminate,
                    // The sessions have it and go on sending it: that is less than a receipt, and no loss.
                    Err(_) => unacknowledged,
                }
            }
            Awaits::Answer { address, answered } => {
                let answer = timeout_at(self.until, answered).await;
                egress.replies.close(&address);
                match answer {
                    Ok(Ok(reply)) => Outcome::Reply(Box::new(reply)),
                    // Whether the request was acted on is unknown to the caller.
                    Ok(Err(_)) | Err(_) => Outcome::Indeterminate,
                }
            }
        };
        self.settle.settle(outcome);
    }
}

/// The empty answer of a route whose requesters only hear how far it went.
fn reached(level: Level) -> Outcome {
    Outcome::Reply(Box::new(Reply {
        achieved: Some(level),
        ..Reply::default()
    }))
}

/// The outcome of a fan-out that nobody waits for; `kept`: whoever subscribes later gets it too.
fn of_fan(delivered: Delivered, kept: bool) -> Outcome {
    let Delivered {
        matched, dropped, ..
    } = delivered;
    match matched {
        0 if kept => Outcome::Accepted,
        0 => Outcome::Dropped(DropCause::NoSubscriber),
        _ if matched == dropped => Outcome::Dropped(DropCause::QueueFull),
        _ => Outcome::Fanned {
            copies: matched - dropped,
            dropped,
        },
    }
}
