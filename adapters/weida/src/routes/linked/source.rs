//! The source of a route that subscribes, consumes or replies at a hub.

use std::pin::pin;
use std::sync::Arc;

use futures_util::FutureExt;
use tokio::sync::watch;
use tokio::time::sleep;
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
            purpose: Purpose::Subscribe,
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
                prefetch: 4 * route.spec().max_in_flight as u64,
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

    /// Runs until `stop` is cancelled, and the hub has the results of all messages.
    pub(crate) async fn run(mut self, stop: CancellationToken) {
        let _queue = match &self.purpose {
            Purpose::Consume { name, .. } => {
                Some(self.opener.remote.lock_queue(&self.opener.path, name).await)
            }
            _ => None,
        };
        loop {
            let mut target = RouteTarget::new(Arc::clone(&self.routes.borrow_and_update()));
            let mut routes = self.routes.clone();
            let opened = tokio::select! {
                biased;
                () = stop.cancelled() => return,
                Ok(()) = routes.changed() => continue,
                opened = self.open(&mut target) => opened,
            };
            let Some((mut receiver, lease)) = opened else {
                continue;
            };
            // A subscriber would miss what is published while the other routes finish, so it stays
            // until the connection closes.
            let lease = self.demand.is_none().then_some(lease);
            let retiring = lease
                .as_ref()
                .map(|lease| lease.retiring.clone())
                .unwrap_or_default();
            match self
                .receive(&mut receiver, &mut target, &stop, &retiring)
                .await
            {
                Ok(code) => receiver.stream.close(code).await,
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
    }

    async fn open(&mut self, target: &mut RouteTarget) -> Option<(LinkReceiver, ConnectionLease)> {
        let confirm = match self.purpose {
            Purpose::Subscribe => Confirm::State,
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

    /// Returns the code with which to close the stream, unless it has ended.
    async fn receive(
        &mut self,
        receiver: &mut LinkReceiver,
        target: &mut RouteTarget,
        stop: &CancellationToken,
        retiring: &CancellationToken,
    ) -> Result<RefusalCode, StreamEnd> {
        let is_consumer = matches!(self.purpose, Purpose::Consume { .. });
        let mut stopped = pin!(stop.cancelled().fuse());
        let mut retiring = pin!(retiring.cancelled().fuse());
        let mut demand = self
            .demand
            .as_ref()
            .map_or_else(|| watch::channel(()).1, |demand| demand.changes());
        // The demand may have changed while the stream was opened.
        demand.mark_changed();
        // A subscriber asks again on each stream, because it has missed what was published since.
        let mut resync = self
            .demand
            .is_some()
            .then(|| target.source.resync_requests());
        loop {
            tokio::select! {
                biased;
                () = &mut stopped => {
                    receiver.stop(codes::SHUTDOWN);
                    if is_consumer {
                        target.recall();
                    }
                }
                () = &mut retiring => receiver.stop(codes::NO_ERROR),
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
                    ReceiverEvent::Stopped(code) => return Ok(code),
                    ReceiverEvent::Suspended if is_consumer => {
                        receiver.stop(codes::NO_ERROR);
                        target.recall();
                    }
                    ReceiverEvent::Suspended | ReceiverEvent::HasState => {}
                },
            }
        }
    }
}
