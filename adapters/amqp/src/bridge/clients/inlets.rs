//! Messages of one client into the routes that it sends to. [amqp 5.3] [BR-10]
//!
//! A message waits in the lane of its link until the route is ready. The lanes are independent, and what waits holds its place
//! in the link's credit: that is the back-pressure, and only for this link.

mod address;
mod pipes;

use std::collections::{BTreeMap, VecDeque};
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tower_service::Service;
use weida_bridge::fabric::RouteFuture;
use weida_bridge::{Backoff, DropCause, FabricError, NoAnswer, Outcome, Pattern, RouteService};

pub(crate) use self::address::{Inlet, Sender};
use self::pipes::{Pipes, Streamed};
use crate::amqp10::codec::{Condition, DeliveryState, ErrorBody, Message, Value};
use crate::amqp10::state::{Delivery, LinkId};
use crate::bridge::message::{asks, of_error, of_reply};
use crate::bridge::patience::Patience;
use crate::bridge::settle::{Verdict, Wanted, verdict};

/// First and longest wait while weida is away. [amqp 13]
const AWAY: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(30));

/// Messages that may go on without their links.
const MAX_ORPHANS: usize = 1024;

/// Messages of one lane that enter their route before other tasks have a turn. Whoever sends them on is one of those, and would
/// begin only when a link's whole credit is in.
const TURN: usize = 32;

/// What became of a message.
#[derive(Debug)]
pub(crate) struct Settled {
    /// Nothing when it is gone, and its sender has forgotten the message.
    pub(crate) link: Option<LinkId>,
    pub(crate) delivery: Delivery,
    pub(crate) state: DeliveryState,
    /// An answer for this address of the same client.
    pub(crate) reply: Option<(Box<str>, Bytes)>,
}

/// Everything that one client has on its way into routes.
pub(crate) struct Inlets {
    sender: Sender,
    lanes: BTreeMap<Place, Lane>,
    /// Of links that are gone: their senders had settled these messages, so nobody else has them.
    orphans: Vec<Lane>,
    patience: Patience,
    flights: FuturesUnordered<Flight>,
    settled: VecDeque<Settled>,
    held_bytes: usize,
    pipes: Pipes,
    /// A lane waits for a time that nobody was told yet.
    paused: bool,
}

/// A link, and which of its routes: one that names no address may have several.
type Place = (LinkId, usize);

struct Lane {
    inlet: Arc<Inlet>,
    service: RouteService,
    parked: VecDeque<Held>,
    paused_until: Option<Instant>,
    away: Backoff,
}

impl Lane {
    fn new(inlet: &Arc<Inlet>) -> Self {
        Self {
            service: inlet.service.clone(),
            inlet: Arc::clone(inlet),
            parked: VecDeque::new(),
            paused_until: None,
            away: Backoff::new(AWAY.0, AWAY.1, 0.0),
        }
    }

    /// Gives back the place in the route that no message needs.
    fn leave(&mut self) {
        if self.parked.is_empty() {
            self.service = self.inlet.service.clone();
        }
    }

    /// Counts a message that ends here, and that nobody else has.
    fn lose(&self, held: &Held, cause: DropCause) {
        self.inlet.ledger.lost(held.delivery.message.len(), cause);
    }
}

/// A message that is not settled.
#[derive(Debug)]
struct Held {
    delivery: Delivery,
    /// Its body, where the delivery has only what stands in front of that.
    streamed: Option<Streamed>,
    since: Instant,
    /// Cancelled when its sender has it back.
    abandoned: CancellationToken,
}

struct Flight {
    place: Option<Place>,
    held: Option<Held>,
    asked: Option<(Box<str>, Value)>,
    wanted: Wanted,
    called: RouteFuture,
}

impl Future for Flight {
    type Output = (Self, Result<Outcome, FabricError>);

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let result = ready!(self.called.as_mut().poll(cx));
        let done = Self {
            place: self.place,
            held: self.held.take(),
            asked: self.asked.take(),
            wanted: self.wanted,
            called: Box::pin(std::future::pending()),
        };
        Poll::Ready((done, result))
    }
}

impl Inlets {
    pub(crate) fn new(sender: Sender) -> Self {
        Self {
            patience: Patience::new(sender.max_hold),
            sender,
            lanes: BTreeMap::new(),
            orphans: Vec::new(),
            flights: FuturesUnordered::new(),
            settled: VecDeque::new(),
            held_bytes: 0,
            pipes: Pipes::default(),
            paused: false,
        }
    }

    /// A link brings messages for this address.
    pub(crate) fn attach(&mut self, link: LinkId, inlet: &Arc<Inlet>) {
        self.lanes.insert((link, 0), Lane::new(inlet));
    }

    /// The link is gone: what was not tried is its sender's again, unless that has settled it; what is on its way ends without it.
    pub(crate) fn detach(&mut self, link: LinkId) {
        self.pipes.close(link);
        let places = self.lanes.range((link, 0)..=(link, usize::MAX));
        let places: Vec<Place> = places.map(|(place, _)| *place).collect();
        for place in places {
            let Some(mut lane) = self.lanes.remove(&place) else {
                continue;
            };
            let orphans = self.orphans.iter().map(|it| it.parked.len());
            let mut room = MAX_ORPHANS.saturating_sub(orphans.sum());
            for held in std::mem::take(&mut lane.parked) {
                if held.delivery.settled && room > 0 {
                    room -= 1;
                    lane.parked.push_back(held);
                    continue;
                }
                self.held_bytes -= held.delivery.message.len();
                if held.delivery.settled {
                    lane.lose(&held, DropCause::QueueFull);
                }
            }
            if !lane.parked.is_empty() {
                lane.paused_until = None;
                self.orphans.push(lane);
            }
        }
        // Numbers begin anew with a session: these outcomes must not meet the messages of the next link under this handle.
        for flight in &mut self.flights {
            flight.place = flight.place.filter(|it| it.0 != link);
        }
        for settled in &mut self.settled {
            settled.link = settled.link.filter(|it| *it != link);
        }
    }

    /// A message came.
    pub(crate) fn offer(&mut self, link: LinkId, delivery: Delivery, now: Instant) {
        self.park((link, 0), delivery, None, now);
    }

    /// A message came for this route, on a link that brings messages for several; the number tells them apart.
    pub(crate) fn offer_to(
        &mut self,
        link: LinkId,
        (number, inlet): (usize, &Arc<Inlet>),
        delivery: Delivery,
        now: Instant,
    ) {
        let place = (link, number);
        self.lanes.entry(place).or_insert_with(|| Lane::new(inlet));
        self.park(place, delivery, None, now);
    }

    fn park(&mut self, place: Place, delivery: Delivery, streamed: Option<Streamed>, now: Instant) {
        if let Some(lane) = self.lanes.get_mut(&place) {
            self.held_bytes += delivery.message.len();
            lane.parked.push_back(Held {
                delivery,
                streamed,
                since: now,
                abandoned: self.patience.of(now),
            });
        }
    }

    /// Bytes of messages without an outcome. While a body is coming one more message is not counted: it may wait behind that body, which
    /// needs the windows to come to its end.
    pub(crate) fn held_bytes(&self) -> usize {
        self.held_bytes.saturating_sub(self.pipes.beside_bytes()) + self.pipes.bytes()
    }

    /// How many messages have no end yet.
    pub(crate) fn unfinished(&self) -> usize {
        let lanes = self.lanes.values().chain(&self.orphans);
        let parked: usize = lanes.map(|lane| lane.parked.len()).sum();
        self.flights.len() + self.settled.len() + parked
    }

    /// Gives back what no route has taken, as far as somebody else has it.
    pub(crate) fn give_back(&mut self) {
        for ((link, _), lane) in &mut self.lanes {
            let (settled, back) = std::mem::take(&mut lane.parked)
                .into_iter()
                .partition::<VecDeque<_>, _>(|held| held.delivery.settled);
            lane.parked = settled;
            for held in back {
                self.held_bytes -= held.delivery.message.len();
                self.settled.push_back(released(*link, held));
            }
            lane.leave();
        }
    }

    /// The connection is over: what its client had settled goes on into the routes, as far as they take it within this time.
    pub(crate) async fn finish(&mut self, within: Duration) {
        let links: Vec<LinkId> = self.lanes.keys().map(|(link, _)| *link).collect();
        for link in links {
            self.detach(link);
        }
        let taken = poll_fn(|cx| {
            while self.advance(cx) {}
            match self.orphans.is_empty() {
                true => Poll::Ready(()),
                false => Poll::Pending,
            }
        });
        if timeout(within, taken).await.is_err() {
            for lane in std::mem::take(&mut self.orphans) {
                for held in &lane.parked {
                    lane.lose(held, DropCause::Shutdown);
                }
            }
        }
    }

    /// The next message whose end is known; nothing when [`next_deadline`](Self::next_deadline) is another one meanwhile, or less
    /// is held. `Pending` also when nothing is awaited.
    pub(crate) fn poll_settled(&mut self, cx: &mut Context<'_>) -> Poll<Option<Settled>> {
        loop {
            while self.settled.is_empty()
                && let Poll::Ready(Some((flight, result))) = self.flights.poll_next_unpin(cx)
            {
                self.land(flight, &result);
            }
            if let Some(settled) = self.settled.pop_front() {
                return Poll::Ready(Some(settled));
            }
            if std::mem::take(&mut self.paused) || self.pipes.fell(cx) {
                return Poll::Ready(None);
            }
            if !self.advance(cx) {
                return Poll::Pending;
            }
        }
    }

    /// Moves what waits into routes that are ready; true when something moved and the task may go on. After a whole
    /// [`TURN`] it is woken instead.
    fn advance(&mut self, cx: &mut Context<'_>) -> bool {
        let (mut moved, mut yields) = (false, false);
        let lanes = self
            .lanes
            .iter_mut()
            .map(|(place, lane)| (Some(*place), lane));
        let orphans = self.orphans.iter_mut().map(|lane| (None, lane));
        for (place, lane) in lanes.chain(orphans) {
            let mut turn = 0..TURN;
            while !lane.parked.is_empty() && lane.paused_until.is_none() {
                if turn.next().is_none() {
                    yields = true;
                    break;
                }
                let Poll::Ready(ready) = lane.service.poll_ready(cx) else {
                    break;
                };
                let Some(held) = lane.parked.pop_front() else {
                    break;
                };
                moved = true;
                let message = match held.delivery.format {
                    0 => Message::decode(&held.delivery.message).ok(),
                    _ => None,
                };
                let made = message.ok_or(DropCause::BadPayload).and_then(|message| {
                    let envelope = lane.inlet.envelope(&message, &self.sender)?;
                    Ok((envelope, message))
                });
                let (mut envelope, message) = match made {
                    Ok(made) => made,
                    Err(cause) => {
                        let bytes = held.delivery.message.len();
                        self.held_bytes -= bytes;
                        lane.inlet.ledger.lost(bytes, cause);
                        self.settled.push_back(Settled {
                            link: place.map(|it| it.0),
                            delivery: held.delivery,
                            state: rejected(cause),
                            reply: None,
                        });
                        lane.leave();
                        continue;
                    }
                };
                if let Some(streamed) = &held.streamed {
                    streamed.fill(&mut envelope);
                }
                if !held.delivery.settled {
                    envelope.abandoned = Some(held.abandoned.clone());
                }
                let route = &lane.inlet.config.route;
                let asked = asks(&message.properties).filter(|_| route.pattern == Pattern::Request);
                let called: RouteFuture = match ready {
                    Ok(()) => lane.service.call(envelope),
                    Err(error) => Box::pin(std::future::ready(Err(error))),
                };
                self.flights.push(Flight {
                    place,
                    held: Some(held),
                    asked,
                    wanted: Wanted {
                        ack_on: route.ack_on,
                        lets_go: lane.inlet.lets_go(),
                    },
                    called,
                });
                lane.leave();
            }
        }
        self.orphans.retain(|lane| !lane.parked.is_empty());
        if yields {
            cx.waker().wake_by_ref();
        }
        moved && !yields
    }

    fn land(&mut self, flight: Flight, result: &Result<Outcome, FabricError>) {
        let Flight {
            place,
            held: Some(held),
            asked,
            wanted,
            ..
        } = flight
        else {
            return;
        };
        self.held_bytes -= held.delivery.message.len();
        let reply = asked.map(|(address, correlation)| {
            let message = match result {
                Ok(Outcome::Reply(reply)) => of_reply(reply, &correlation),
                failed => of_error(NoAnswer::of(failed).as_str(), &correlation),
            };
            let mut encoded = BytesMut::new();
            message.encode(&mut encoded);
            (address, encoded.freeze())
        });
        let verdict = match reply {
            // Answered, even if only that there is no answer.
            Some(_) => Verdict::Done,
            None => verdict(wanted, result),
        };
        // Its time was over, and the route has nothing of it any more.
        let is_late = held.abandoned.is_cancelled() && matches!(result, Ok(Outcome::Expired));
        let state = match verdict {
            Verdict::Done if is_late => DeliveryState::Released,
            // Too slow this time, which says nothing about the message.
            Verdict::Poison(DropCause::Expired) if held.streamed.is_some() => {
                DeliveryState::Released
            }
            Verdict::Done => DeliveryState::Accepted,
            // Nothing is kept for a client that can keep it itself. [reconciled R15]
            Verdict::Kept(cause) | Verdict::Poison(cause) => rejected(cause),
            Verdict::Again | Verdict::Later => DeliveryState::Released,
            Verdict::Away => {
                if let Some(place) = place
                    && let Some(lane) = self.lanes.get_mut(&place)
                {
                    self.held_bytes += held.delivery.message.len();
                    let id = held.delivery.id;
                    let at = lane.parked.partition_point(|it| it.delivery.id < id);
                    lane.parked.insert(at, held);
                    if lane.paused_until.is_none() {
                        let wait = lane.away.next(&mut rand::rng());
                        lane.paused_until = Some(Instant::now() + wait);
                        self.paused = true;
                    }
                }
                return;
            }
        };
        if let Some(place) = place
            && let Some(lane) = self.lanes.get_mut(&place)
        {
            lane.away.reset();
        }
        self.settled.push_back(Settled {
            link: place.map(|it| it.0),
            delivery: held.delivery,
            state,
            reply,
        });
    }

    /// When [`check_time`](Self::check_time) is due.
    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        let lanes = self.lanes.values();
        lanes
            .flat_map(|lane| {
                let oldest = lane
                    .parked
                    .front()
                    .map(|it| it.since + self.sender.max_hold);
                lane.paused_until.into_iter().chain(oldest)
            })
            .chain(self.patience.next_deadline())
            .min()
    }

    /// Ends pauses, and gives back what waited for too long.
    pub(crate) fn check_time(&mut self, now: Instant) {
        self.patience.check_time(now);
        let max_hold = self.sender.max_hold;
        for ((link, _), lane) in &mut self.lanes {
            lane.paused_until = lane.paused_until.filter(|until| now < *until);
            while lane
                .parked
                .front()
                .is_some_and(|it| it.since + max_hold <= now)
                && let Some(held) = lane.parked.pop_front()
            {
                self.held_bytes -= held.delivery.message.len();
                if held.delivery.settled {
                    lane.lose(&held, DropCause::Expired);
                }
                self.settled.push_back(released(*link, held));
                lane.leave();
            }
        }
    }
}

/// Its sender has it again.
fn released(link: LinkId, held: Held) -> Settled {
    Settled {
        link: Some(link),
        delivery: held.delivery,
        state: DeliveryState::Released,
        reply: None,
    }
}

/// What a client is told of a message that can never be taken. [BR-19]
fn rejected(cause: DropCause) -> DeliveryState {
    let condition = match cause {
        DropCause::Unroutable => Condition::NotFound,
        DropCause::NotAuthorized => Condition::UnauthorizedAccess,
        DropCause::TooLarge | DropCause::MetaTooLarge | DropCause::StoreFull => {
            Condition::ResourceLimitExceeded
        }
        DropCause::BadName | DropCause::NameTooLong => Condition::InvalidField,
        DropCause::BadPayload => Condition::DecodeError,
        _ => Condition::PreconditionFailed,
    };
    DeliveryState::Rejected(Some(ErrorBody::new(condition, cause.as_str())))
}
