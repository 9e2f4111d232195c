//! The source of a route that subscribes, consumes or replies at a hub.

use std::pin::pin;
use std::sync::Arc;

use futures_util::FutureExt;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use weida::codes;
use weida_engine::{Backoff, ConnectionState};

use super::target::RouteTarget;
use crate::config::{SourceConfig, SourcePattern};
use crate::link::frame::{Frame, Purpose, RefusalCode};
use crate::link::receiver::{Confirm, LinkReceiver, ReceiverEvent};
use crate::link::remote::{ConnectionLease, Opener, Remote};
use crate::link::stream::StreamEnd;
use crate::routes::resync::next_request;
use crate::routes::route::WeidaRoute;
use crate::routes::source::demand::FilterDemand;

/// The reason why a route leaves a stream that is still open.
enum Leave {
    /// The hub has all results. The stream is closed with this code.
    Close(RefusalCode),
    /// The stream of a subscriber continues until the hub has accepted the next one.
    Resubscribe,
    /// The stream continues beside the next one, until its requests have all their replies.
    FinishReplies,
}

/// Feeds a route from a hub, on one stream after the other.
pub(crate) struct LinkSource {
    /// The route's current configuration. A subscription follows reloads, so that it misses
    /// nothing.
    routes: watch::Receiver<Arc<WeidaRoute>>,
    opener: Opener,
    purpose: Purpose,
    /// The filters, if this is a subscription.
    demand: Option<Arc<FilterDemand>>,
}

impl LinkSource {
    pub(crate) fn subscriber(
        routes: watch::Receiver<Arc<WeidaRoute>>,
        opener: Opener,
        demand: Arc<FilterDemand>,
    ) -> Self {
        Self {
            routes,
            opener,
            purpose: Purpose::Subscribe { id: rand::random() },
            demand: Some(demand),
        }
    }

    /// Creates the source of a route that consumes a queue or replies.
    pub(crate) fn new(route: Arc<WeidaRoute>, config: &SourceConfig, remote: Arc<Remote>) -> Self {
        let purpose = if config.pattern() == SourcePattern::Reply {
            Purpose::Reply
        } else {
            Purpose::Consume {
                name: config.subscription.clone().unwrap_or_default(),
                filter: config.filters()[0].as_str().to_owned(),
                // The rest is on its way while the first part is at the destination.
                prefetch: 4 * route.spec().settings.max_in_flight as u64,
                is_standby: false,
            }
        };
        Self {
            routes: watch::channel(route).1,
            opener: Opener::new(remote, &config.weida),
            purpose,
            demand: None,
        }
    }

    /// Runs until `stop` is cancelled, and the hub has the results of all messages. `draining` is
    /// cancelled too if the reason is a shutdown.
    pub(crate) async fn run(mut self, stop: CancellationToken, draining: CancellationToken) {
        let _queue = match &self.purpose {
            Purpose::Consume { name, .. } => {
                Some(self.opener.remote.lock_queue(&self.opener.path, name).await)
            }
            _ => None,
        };
        let mut previous: Option<(LinkReceiver, ConnectionLease)> = None;
        let mut finishing = JoinSet::new();
        loop {
            let mut target = RouteTarget::new(Arc::clone(&self.routes.borrow_and_update()));
            let mut routes = self.routes.clone();
            let opened = tokio::select! {
                biased;
                () = stop.cancelled() => break,
                Ok(()) = routes.changed() => continue,
                opened = self.open(&mut target) => opened,
            };
            let Some((mut receiver, lease)) = opened else {
                continue;
            };
            if let Some((previous, _lease)) = previous.take() {
                stop.run_until_cancelled(read_to_end(previous, &mut target))
                    .await;
            }
            match self
                .receive(
                    &mut receiver,
                    &mut target,
                    &stop,
                    &draining,
                    &lease.retiring,
                )
                .await
            {
                Ok(Leave::Close(code)) => receiver.stream.close(code).await,
                Ok(Leave::Resubscribe) => previous = Some((receiver, lease)),
                Ok(Leave::FinishReplies) => {
                    while finishing.try_join_next().is_some() {}
                    finishing.spawn(finish_replies(receiver, target, lease));
                    continue;
                }
                Err(end) => {
                    target
                        .route
                        .source()
                        .set_state(self.opener.describe(end, &self.purpose));
                    // Two running consumers with one key would otherwise evict each other forever.
                    if let Purpose::Consume { is_standby, .. } = &mut self.purpose {
                        *is_standby = end == StreamEnd::Closed(codes::CANCELED);
                    }
                }
            }
            // The hub does not resend published messages.
            while self.demand.is_some() && target.source.backlog() > 0 {
                target.source.acks(&mut Vec::new()).await;
            }
        }
        draining.run_until_cancelled(finishing.join_all()).await;
    }

    async fn open(&mut self, target: &mut RouteTarget) -> Option<(LinkReceiver, ConnectionLease)> {
        let confirm = match self.purpose {
            Purpose::Subscribe { .. } => Confirm::State,
            Purpose::Reply => Confirm::Reply,
            _ => Confirm::Outcome,
        };
        let mut acks = Vec::new();
        let _: Option<()> = target.source.acks(&mut acks).now_or_never();
        // A suspended route leaves the queue to other consumers.
        while confirm == Confirm::Outcome && target.source.is_suspended() {
            target.source.acks(&mut acks).await;
        }
        let route = &target.route;
        let filters = self.filters(route);
        let opened = self
            .opener
            .open(&self.purpose, filters, route.stats(), |state| {
                route.source().set_state(state)
            })
            .await;
        if let Some((stream, share, lease)) = opened {
            return Some((LinkReceiver::new(stream, confirm, share), lease));
        }
        if confirm == Confirm::Reply {
            let reason = format!(
                "the weida peer {} is not a gateway, so it sends no requests",
                self.opener.url
            );
            target
                .source
                .set_state(ConnectionState::Failed(reason.into()));
            sleep(Backoff::CAP).await;
            self.opener.remote.upgrade();
        }
        self.opener.remote.wait_until_plain(false).await;
        None
    }

    fn filters(&self, route: &WeidaRoute) -> Option<Frame> {
        Some(Frame::Filters(self.demand.as_ref()?.filters_of(route.id())))
    }

    /// Receives until the route leaves the stream, or the stream ends.
    async fn receive(
        &mut self,
        receiver: &mut LinkReceiver,
        target: &mut RouteTarget,
        stop: &CancellationToken,
        draining: &CancellationToken,
        retiring: &CancellationToken,
    ) -> Result<Leave, StreamEnd> {
        let is_replier = self.purpose == Purpose::Reply;
        let is_consumer = matches!(self.purpose, Purpose::Consume { .. });
        let mut stopped = pin!(stop.cancelled().fuse());
        let mut retiring = pin!(retiring.cancelled().fuse());
        let mut demand = self
            .demand
            .as_ref()
            .map_or_else(|| watch::channel(()).1, |demand| demand.changes());
        // The demand may have changed while the stream was opened.
        demand.mark_changed();
        // Each stream asks again: a subscriber has missed what was published since, and the hub may
        // have restarted.
        let mut resync = (!is_replier).then(|| target.source.resync_requests());
        loop {
            tokio::select! {
                biased;
                () = &mut stopped => {
                    if is_replier && !draining.is_cancelled() {
                        return Ok(Leave::FinishReplies);
                    }
                    receiver.stop(codes::SHUTDOWN);
                    if is_consumer {
                        target.recall();
                    }
                }
                () = &mut retiring, if receiver.is_reading() => match self.purpose {
                    Purpose::Subscribe { .. } => return Ok(Leave::Resubscribe),
                    Purpose::Reply => return Ok(Leave::FinishReplies),
                    _ => receiver.stop(codes::NO_ERROR),
                },
                Ok(()) = self.routes.changed() => {
                    target.update(Arc::clone(&self.routes.borrow()));
                    target.route.source().set_state(ConnectionState::Connected);
                }
                Ok(()) = demand.changed() => {
                    if let Some(filters) = self.filters(&target.route) {
                        receiver.stream.send(&filters);
                    }
                }
                count = next_request(&mut resync) => {
                    // While the token stays the same, the destination has what the hub has sent.
                    let dropped = target.source.counters().dropped.total();
                    let token = target.route.stats().token((count, dropped));
                    receiver.stream.send(&Frame::Resync(token));
                }
                event = receiver.next(target) => match event? {
                    ReceiverEvent::Stopped(code) => return Ok(Leave::Close(code)),
                    ReceiverEvent::Retire if is_replier && receiver.is_reading() => {
                        return Ok(Leave::FinishReplies);
                    }
                    ReceiverEvent::Suspended if is_consumer => {
                        receiver.stop(codes::NO_ERROR);
                        target.recall();
                    }
                    ReceiverEvent::Suspended | ReceiverEvent::HasState | ReceiverEvent::Retire => {}
                },
            }
        }
    }
}

/// Receives until the hub closes the stream.
async fn read_to_end(mut receiver: LinkReceiver, target: &mut RouteTarget) {
    while receiver.next(target).await.is_ok() {}
}

/// Answers the requests that the hub has already sent on a stream.
async fn finish_replies(
    mut receiver: LinkReceiver,
    mut target: RouteTarget,
    _lease: ConnectionLease,
) {
    let Some(requests) = target.route.settings().requests else {
        return;
    };
    receiver.stream.send(&Frame::Retire);
    let _: Result<(), _> = timeout(requests.timeout, read_to_end(receiver, &mut target)).await;
}
