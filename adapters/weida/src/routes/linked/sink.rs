//! The sink of a route that pushes or sends requests to a hub.

use std::pin::pin;
use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::Fuse;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use weida::codes;
use weida_engine::{AckOn, Route, SinkHandle};

use super::deliveries::{CANCEL_CHECK_INTERVAL, Deliveries, Notice};
use crate::config::SinkConfig;
use crate::link::frame::{Frame, Purpose};
use crate::link::remote::{ConnectionLease, Opener, Remote};
use crate::link::stream::LinkStream;
use crate::routes::resync::forward_requests;
use crate::routes::route::WeidaRoute;

/// Sends a route's messages to a hub, on one stream after the other.
pub(crate) struct LinkSink {
    route: Arc<WeidaRoute>,
    config: SinkConfig,
    opener: Opener,
    purpose: Purpose,
    /// Cancelled when the gateway begins to drain.
    draining: CancellationToken,
    /// The hub's last request for the source's state, and the route's dropped messages at that
    /// time. While both stay the same, the hub has that state or gets every change of it.
    synced: Option<(u64, u64)>,
    /// Earlier streams that only wait for later replies.
    finishing: JoinSet<()>,
}

impl LinkSink {
    pub(crate) fn new(
        route: Arc<WeidaRoute>,
        config: SinkConfig,
        remote: Arc<Remote>,
        draining: CancellationToken,
    ) -> Self {
        let purpose = match route.spec().sink_route() {
            Route {
                is_request: true, ..
            } => Purpose::Request,
            Route { ack_on, .. } => Purpose::Push {
                on_receipt: matches!(ack_on, AckOn::Sent | AckOn::Receipt),
            },
        };
        Self {
            opener: Opener::new(remote, &config.weida),
            route,
            config,
            purpose,
            draining,
            synced: None,
            finishing: JoinSet::new(),
        }
    }

    /// Runs until `sink` is closed, or the peer turns out not to be a gateway.
    pub(crate) async fn run(&mut self, sink: &mut SinkHandle) {
        let completer = Arc::new(sink.completer());
        self.opener.remote.add_sink(&completer);
        sink.set_preserves_order(true);
        sink.set_has_own_window(
            self.purpose != Purpose::Request && self.route.spec().allows_own_window,
        );
        let resync = Notify::new();
        let streams = async {
            let mut none = Vec::new();
            loop {
                let open = self
                    .opener
                    .open(&self.purpose, None, self.route.stats(), |state| {
                        completer.set_state(state)
                    });
                let opened = tokio::select! {
                    biased;
                    _ = sink.recv_many(&mut none, 0) => None,
                    opened = open => opened,
                };
                let Some((stream, _share, lease)) = opened else {
                    return;
                };
                self.send(stream, sink, lease, &resync).await;
            }
        };
        tokio::select! {
            biased;
            () = streams => {}
            () = forward_requests(&resync, &completer) => {}
        }
        sink.set_has_own_window(false);
        while self.finishing.join_next().await.is_some() {}
    }

    async fn send(
        &mut self,
        stream: LinkStream,
        sink: &mut SinkHandle,
        lease: ConnectionLease,
        resync: &Notify,
    ) {
        let completer = sink.completer();
        let mut deliveries = Deliveries::new(stream, &self.route, &self.config, &completer);
        let mut has_state = pin!(completer.stateful_source().fuse());
        let mut draining = pin!(self.draining.cancelled().fuse());
        let mut retiring = pin!(lease.retiring.clone().cancelled_owned().fuse());
        let mut overdue = pin!(Fuse::terminated());
        let mut is_taking = true;
        let mut batch = Vec::new();
        let end = loop {
            if !is_taking {
                deliveries.stop_delaying();
                if deliveries.is_idle() {
                    break None;
                }
            }
            let capacity = deliveries.capacity();
            tokio::select! {
                biased;
                () = &mut retiring => is_taking = false,
                taken = sink.recv_many(&mut batch, capacity), if is_taking => {
                    for delivery in batch.drain(..) {
                        deliveries.push(&delivery);
                    }
                    is_taking = taken.is_some();
                    if !is_taking {
                        overdue.set(sleep(deliveries.close_timeout()).fuse());
                    }
                }
                advanced = deliveries.advance() => match advanced {
                    Ok(Some(Notice::Resync(token))) => {
                        let request = (token, completer.counters().dropped.total());
                        if self.synced.replace(request) != Some(request) {
                            resync.notify_one();
                        }
                    }
                    Ok(Some(Notice::Retire) | None) => {}
                    Err(end) => break Some(end),
                },
                () = &mut has_state => deliveries.send(&Frame::HasState),
                () = &mut draining => deliveries.stop_delaying(),
                () = &mut overdue => break None,
                () = sleep(CANCEL_CHECK_INTERVAL), if !is_taking => {}
            }
        };
        if end.is_none() && deliveries.is_idle() && deliveries.awaits_later_replies() {
            while self.finishing.try_join_next().is_some() {}
            self.finishing.spawn(async move {
                deliveries.finish_after_replies().await;
                drop(lease);
            });
            return;
        }
        if let Some(end) = end {
            completer.set_state(self.opener.describe(end, &self.purpose));
        }
        let may_have_lost = deliveries.finish(end, codes::NO_ERROR).await;
        if may_have_lost {
            self.synced = None;
        }
    }
}
