//! SUB: what foreign publishers send goes to the weida subscribers of a path. [zmq 17.2 B1]

use std::convert::Infallible;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, Interval, MissedTickBehavior};
use tokio_util::sync::CancellationToken;
use weida_bridge::metrics::{RefusedCause, RefusedOp};
use weida_bridge::{DropCause, Outcome};

use super::intake::Intake;
use super::station::Station;
use crate::context::lock;
use crate::message::Message;

/// How often it is looked whether anybody subscribes to what is published on demand.
const LOOK: Duration = Duration::from_millis(250);
/// How long subscriptions stay that nobody needs any more. [zmq 17.4]
const LINGER: Duration = Duration::from_secs(5);
/// The most messages that wait in front of a full route. Later ones are dropped for that route
/// alone, because the socket keeps reading for its other routes.
const MAX_BACKLOG: usize = 1024;
/// The same bound in payload bytes.
const MAX_BACKLOG_BYTES: usize = 8 << 20;

/// Everything that one SUB does.
#[derive(Debug)]
pub(super) struct Subscriber {
    pub(super) station: Arc<Station>,
    pub(super) intakes: Vec<Intake>,
    /// Of each route that subscribes on demand: whether it does, and since when nobody needs it.
    pub(super) demand: Vec<Demand>,
}

/// Whether a route has its subscriptions now.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Demand {
    subscribed: bool,
    idle_since: Option<Instant>,
}

impl Subscriber {
    pub(super) fn new(station: Arc<Station>, intakes: Vec<Intake>) -> Self {
        let demand = vec![Demand::default(); intakes.len()];
        Self {
            station,
            intakes,
            demand,
        }
    }

    /// Subscribes to what is wanted whoever listens; before the first connection, so that nothing is missed.
    pub(super) fn open(&mut self) {
        for at in 0..self.intakes.len() {
            if !self.intakes[at].config.on_demand {
                self.subscribe(at, true);
            }
        }
    }

    pub(super) async fn run(mut self, stop: CancellationToken) {
        let station = Arc::clone(&self.station);
        let on_demand = self.intakes.iter().any(|it| it.config.on_demand);
        let mut looks = looks();
        loop {
            let message = tokio::select! {
                biased;
                never = poll_fn(|cx| self.poll_offer(cx)) => match never {},
                () = stop.cancelled() => break,
                now = looks.tick(), if on_demand => {
                    self.follow_demand(now);
                    continue;
                }
                message = station.recv() => message,
            };
            let Some(message) = message else { return };
            super::pace(self.read_batch(message)).await;
        }
        // Publishers do not resend the messages that the socket has already received.
        let mut left = station.socket.shared.waiting_in();
        while left > 0
            && let Some(message) = station.try_recv()
        {
            left = left.saturating_sub(self.read_batch(message));
            poll_fn(|cx| Poll::Ready(self.poll_offer(cx).is_ready())).await;
            tokio::task::yield_now().await;
        }
    }

    /// Hands each route as much of its backlog as it admits now. Always returns `Pending`, and
    /// wakes the task when a full route has room again.
    fn poll_offer(&mut self, cx: &mut Context<'_>) -> Poll<Infallible> {
        for intake in &mut self.intakes {
            let _: Poll<()> = intake.poll_flush(cx);
        }
        Poll::Pending
    }

    fn read_batch(&mut self, first: Message) -> usize {
        let (station, intakes) = (&self.station, &mut self.intakes);
        station.read_batch(first, |peer, frames, now| {
            let topic = frames.first().map_or(&[][..], |topic| topic);
            if !peer.may_publish(topic) {
                let cause = RefusedCause::NotAuthorized;
                station.metrics.refused(RefusedOp::Publish, cause).inc();
            }
            for intake in intakes.iter_mut().filter(|intake| wants(intake, topic)) {
                let source = &intake.source;
                if source.backlog() < MAX_BACKLOG && source.backlog_bytes() < MAX_BACKLOG_BYTES {
                    intake.push(peer, frames, now);
                } else {
                    intake.discard(frames, &Outcome::Dropped(DropCause::QueueFull));
                }
            }
        })
    }

    fn follow_demand(&mut self, now: Instant) {
        for at in 0..self.intakes.len() {
            let config = &self.intakes[at].config;
            if !config.on_demand {
                continue;
            }
            let wanted = lock(&self.station.gateway).is_wanted(&config.route.id);
            let demand = &mut self.demand[at];
            if wanted {
                demand.idle_since = None;
                if !demand.subscribed {
                    self.subscribe(at, true);
                }
            } else if demand.subscribed {
                let since = *demand.idle_since.get_or_insert(now);
                if now >= since + LINGER {
                    self.subscribe(at, false);
                }
            }
        }
    }

    /// The socket counts: what another route wants too stays.
    fn subscribe(&mut self, at: usize, on: bool) {
        let mut core = lock(&self.station.socket.shared.core);
        for prefix in &self.intakes[at].config.prefixes {
            let prefix = Bytes::copy_from_slice(prefix);
            if on {
                core.want(&prefix, false);
                self.station.metrics.subscriptions.inc();
            } else if core.unwant(&prefix, false) {
                self.station.metrics.subscriptions.dec();
            }
        }
        drop(core);
        self.demand[at] = Demand {
            subscribed: on,
            idle_since: None,
        };
    }
}

fn wants(intake: &Intake, topic: &[u8]) -> bool {
    let mut prefixes = intake.config.prefixes.iter();
    prefixes.any(|prefix| topic.starts_with(prefix))
}

fn looks() -> Interval {
    let mut looks = tokio::time::interval(LOOK);
    looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    looks
}
