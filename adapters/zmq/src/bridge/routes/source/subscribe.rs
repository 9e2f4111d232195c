//! A SUB socket as the source of one or more routes.

use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, Interval, MissedTickBehavior};
use tokio_util::sync::CancellationToken;
use weida_engine::{DropCause, Outcome, SourceHandle};

use super::input::RouteInput;
use crate::bridge::socket_context::SocketContext;
use crate::message::Message;

/// Interval at which routes with `subscribe_on_demand` check for subscribers.
const DEMAND_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// How long an on-demand subscription is kept after its last subscriber has left.
const UNSUBSCRIBE_DELAY: Duration = Duration::from_secs(5);
/// Maximum number of messages buffered for a full route. Later ones are dropped for that route
/// only, because the socket keeps reading for its other routes.
const MAX_BACKLOG: usize = 1024;

/// Returns whether another message may wait for a route.
fn has_room(source: &SourceHandle) -> bool {
    let settings = source.settings();
    // A burst arrives faster than it can be written.
    let limit = if settings.spools_bursts() {
        settings.buffer_messages.max(MAX_BACKLOG)
    } else {
        MAX_BACKLOG
    };
    source.backlog() < limit && !source.is_window_full()
}

/// The task of a SUB socket.
#[derive(Debug)]
pub(crate) struct SubSource {
    pub(crate) socket_context: Arc<SocketContext>,
    pub(crate) inputs: Vec<RouteInput>,
    /// The subscription state of each route, in the order of `inputs`.
    subscriptions: Vec<SubscriptionState>,
}

/// Whether a route is subscribed, and since when it has had no subscribers.
#[derive(Debug, Clone, Copy, Default)]
struct SubscriptionState {
    subscribed: bool,
    idle_since: Option<Instant>,
}

impl SubSource {
    pub(crate) fn new(socket_context: Arc<SocketContext>, inputs: Vec<RouteInput>) -> Self {
        let subscriptions = vec![SubscriptionState::default(); inputs.len()];
        Self {
            socket_context,
            inputs,
            subscriptions,
        }
    }

    /// Subscribes for all routes without `subscribe_on_demand`. Runs before the first connection,
    /// so that no message is missed.
    pub(crate) fn open(&mut self) {
        for index in 0..self.inputs.len() {
            if !self.inputs[index].config.on_demand {
                self.set_subscribed(index, true);
            }
        }
    }

    /// Takes the socket over at a reload. A topic that both configurations read stays subscribed.
    pub(crate) fn take_over(&mut self, mut previous: Self) {
        for index in 0..self.inputs.len() {
            let config = &self.inputs[index].config;
            let position = previous.inputs.iter().position(|input| {
                input.config.route.id == config.route.id
                    && input.config.prefixes == config.prefixes
                    && input.config.on_demand == config.on_demand
            });
            let Some(position) = position else {
                if !config.on_demand {
                    self.set_subscribed(index, true);
                }
                continue;
            };
            self.subscriptions[index] = previous.subscriptions.swap_remove(position);
            let input = previous.inputs.swap_remove(position);
            // An unchanged route keeps its backlog.
            if input.config == *config {
                self.inputs[index] = input;
            }
        }
        for index in 0..previous.inputs.len() {
            if previous.subscriptions[index].subscribed {
                previous.set_subscribed(index, false);
            }
        }
    }

    pub(crate) async fn run(&mut self, stop: CancellationToken) {
        let socket_context = Arc::clone(&self.socket_context);
        let on_demand = self.inputs.iter().any(|input| input.config.on_demand);
        let mut demand_checks = demand_interval();
        let mut stopped = pin!(stop.cancelled());
        loop {
            let message = tokio::select! {
                biased;
                never = poll_fn(|cx| self.poll_flush(cx)) => match never {},
                () = &mut stopped => break,
                now = demand_checks.tick(), if on_demand => {
                    self.update_on_demand(now);
                    continue;
                }
                message = socket_context.recv() => message,
            };
            let Some(message) = message else { return };
            crate::bridge::consume_budget(self.read_batch(message)).await;
        }
        // Publishers do not resend the messages that the socket has already received.
        let mut remaining = socket_context.socket.shared.unread_messages();
        while remaining > 0
            && let Some(message) = socket_context.try_recv()
        {
            remaining = remaining.saturating_sub(self.read_batch(message));
            poll_fn(|cx| Poll::Ready(self.poll_flush(cx).is_ready())).await;
            tokio::task::yield_now().await;
        }
    }

    /// Passes as much of each backlog to its route as the route accepts. Always returns `Pending`,
    /// and wakes the task when a full route has capacity again.
    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<Infallible> {
        for input in &mut self.inputs {
            let _: Poll<()> = input.poll_flush(cx);
        }
        Poll::Pending
    }

    fn read_batch(&mut self, first: Message) -> usize {
        let socket_context = &self.socket_context;
        let inputs = &mut self.inputs;
        socket_context.read_batch(first, |peer, frames, now| {
            let topic = frames.first().map_or(&[][..], |topic| topic);
            let is_allowed = peer.login.permissions.read().may_publish(topic);
            if !is_allowed {
                socket_context.record_denied_message(peer, topic);
            }
            for input in inputs
                .iter_mut()
                .filter(|input| matches_route(input, topic))
            {
                if !is_allowed {
                    input.discard(frames, &Outcome::Dropped(DropCause::NotAuthorized));
                } else if has_room(&input.source) {
                    input.push(peer, frames, now);
                } else {
                    input.discard(frames, &Outcome::Dropped(DropCause::QueueFull));
                }
            }
        })
    }

    fn update_on_demand(&mut self, now: Instant) {
        for index in 0..self.inputs.len() {
            let config = &self.inputs[index].config;
            if !config.on_demand {
                continue;
            }
            let has_subscribers = self
                .socket_context
                .component_context
                .lock()
                .has_demand(&config.route.id);
            let demand = &mut self.subscriptions[index];
            if has_subscribers {
                demand.idle_since = None;
                if !demand.subscribed {
                    self.set_subscribed(index, true);
                }
            } else if demand.subscribed {
                let since = *demand.idle_since.get_or_insert(now);
                if now >= since + UNSUBSCRIBE_DELAY {
                    self.set_subscribed(index, false);
                }
            }
        }
    }

    /// Subscribes to or unsubscribes from a route's prefixes. The socket reference-counts them, so
    /// a prefix that another route uses stays subscribed.
    fn set_subscribed(&mut self, index: usize, subscribed: bool) {
        let mut core = self.socket_context.core();
        for prefix in &self.inputs[index].config.prefixes {
            let prefix = Bytes::copy_from_slice(prefix);
            if subscribed {
                core.subscribe(&prefix, false);
                self.socket_context.metrics.subscriptions.inc();
            } else if core.unsubscribe(&prefix, false) {
                self.socket_context.metrics.subscriptions.dec();
            }
        }
        drop(core);
        self.subscriptions[index] = SubscriptionState {
            subscribed,
            idle_since: None,
        };
    }
}

fn matches_route(input: &RouteInput, topic: &[u8]) -> bool {
    let mut prefixes = input.config.prefixes.iter();
    prefixes.any(|prefix| topic.starts_with(prefix))
}

fn demand_interval() -> Interval {
    let mut interval = tokio::time::interval(DEMAND_CHECK_INTERVAL);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    interval
}
