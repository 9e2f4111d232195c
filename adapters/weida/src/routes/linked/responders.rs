//! The sink of a route that sends requests to the sites that have connected to reply.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::{Fuse, FusedFuture};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::sleep;
use tokio_util::task::TaskTracker;
use weida::codes;
use weida_engine::{Completer, ConnectionState, Delivery, Outcome, Refusal, SinkHandle, Untrusted};

use super::deliveries::{CANCEL_CHECK_INTERVAL, Deliveries, Notice};
use crate::config::SinkConfig;
use crate::errors::SendFailure;
use crate::link::frame::{Frame, RefusalCode};
use crate::link::stream::LinkStream;
use crate::peer_path::PeerPath;
use crate::routes::route::WeidaRoute;

/// The most requests that wait for one site's stream.
const MAX_QUEUED: usize = 1024;

/// A site gets no further request while this many bytes are unsent.
const MAX_UNSENT_BYTES: usize = 8 << 20;

/// With a path per peer, one site may have one in this many of the requests in flight.
const SHARES: usize = 4;

const BATCH: usize = 64;

/// The streams on which sites take the requests of one route.
pub(crate) struct Responders {
    route: Arc<WeidaRoute>,
    pub(crate) config: SinkConfig,
    sink: Completer,
    /// The streams at each path. The newest gets the requests, because an older one is usually
    /// dead.
    streams: Mutex<HashMap<String, Vec<mpsc::Sender<Delivery>>>>,
    /// Also counts the streams that get no further request.
    serving: TaskTracker,
}

impl Responders {
    pub(crate) fn new(route: Arc<WeidaRoute>, config: SinkConfig, sink: &SinkHandle) -> Arc<Self> {
        Arc::new(Self {
            route,
            config,
            sink: sink.completer(),
            streams: Mutex::default(),
            serving: TaskTracker::new(),
        })
    }

    /// Passes each request to its site, until `sink` is closed and no stream has a request left.
    pub(crate) async fn run(self: Arc<Self>, mut sink: SinkHandle) {
        let peer_path = PeerPath::parse(&self.config.weida);
        let mut batch = Vec::new();
        sink.set_state(ConnectionState::Connected);
        while sink.recv_many(&mut batch, BATCH).await.is_some() {
            for delivery in batch.drain(..) {
                let id = delivery.id;
                if let Err(failure) = self.dispatch(delivery, peer_path.as_ref()) {
                    failure.complete(&sink, id, &self.config.weida);
                }
            }
            tokio::task::coop::consume_budget().await;
        }
        self.serving.close();
        self.serving.wait().await;
    }

    fn dispatch(
        &self,
        delivery: Delivery,
        peer_path: Option<&PeerPath>,
    ) -> Result<(), SendFailure> {
        let path = match peer_path {
            Some(path) => path.select(&self.route.spec().route, &delivery.envelope)?,
            None => self.config.weida.clone(),
        };
        let streams = self.streams.lock();
        let Some(stream) = streams.get(&path).and_then(|streams| streams.last()) else {
            let reason = format!("no site is connected to reply at {:?}", Untrusted(&path));
            return Err(SendFailure::refused(Refusal::UnknownEndpoint, reason));
        };
        stream.try_send(delivery).map_err(|_| busy())
    }

    /// Serves a site until its stream ends, or `revoked` gives the code to close it with. A standby
    /// gets requests only when the other streams at `path` have ended.
    pub(super) async fn serve(
        &self,
        mut stream: LinkStream,
        path: &str,
        is_standby: bool,
        revoked: impl Future<Output = RefusalCode>,
    ) {
        let _serving = self.serving.token();
        let (queue, mut queued) = mpsc::channel(MAX_QUEUED);
        self.add(path, queue, is_standby);
        stream.accept();
        let mut deliveries = Deliveries::new(stream, &self.route, &self.config, &self.sink);
        let mut revoked = pin!(revoked.fuse());
        let mut code = codes::RESTARTING;
        let mut overdue = pin!(Fuse::terminated());
        let shares = if path == self.config.weida { 1 } else { SHARES };
        let max_pending = self.route.spec().settings.max_in_flight.div_ceil(shares);
        let end = loop {
            // After a reload at either end, the requests in flight still get all their replies.
            if queued.is_closed() {
                if queued.is_empty() && deliveries.is_idle() && !deliveries.awaits_later_replies() {
                    break None;
                }
                if overdue.is_terminated() {
                    overdue.set(sleep(deliveries.close_timeout()).fuse());
                }
            }
            tokio::select! {
                biased;
                reason = &mut revoked => {
                    code = reason;
                    if code != codes::RESTARTING {
                        break None;
                    }
                    deliveries.send(&Frame::Retire);
                    self.remove(path, &mut queued);
                }
                () = &mut overdue => break None,
                Some(delivery) = queued.recv() => {
                    if deliveries.is_below(max_pending, MAX_UNSENT_BYTES) {
                        deliveries.push(&delivery);
                    } else {
                        busy().complete(&self.sink, delivery.id, path);
                    }
                }
                advanced = deliveries.advance() => match advanced {
                    Ok(Some(Notice::Retire)) => self.remove(path, &mut queued),
                    Ok(Some(Notice::Resync(_)) | None) => {}
                    Err(end) => break Some(end),
                },
                () = sleep(CANCEL_CHECK_INTERVAL), if queued.is_closed() => {}
            }
        };
        self.remove(path, &mut queued);
        while let Ok(delivery) = queued.try_recv() {
            self.sink.complete([(delivery.id, Outcome::Unavailable)]);
        }
        deliveries.finish(end, code).await;
    }

    fn add(&self, path: &str, queue: mpsc::Sender<Delivery>, is_standby: bool) {
        let mut streams = self.streams.lock();
        let streams = streams.entry(path.to_owned()).or_default();
        let index = if is_standby { 0 } else { streams.len() };
        streams.insert(index, queue);
    }

    /// Stops passing requests to a stream.
    fn remove(&self, path: &str, queued: &mut mpsc::Receiver<Delivery>) {
        let mut streams = self.streams.lock();
        queued.close();
        if let Some(streams) = streams.get_mut(path) {
            streams.retain(|stream| !stream.is_closed());
        }
    }
}

fn busy() -> SendFailure {
    SendFailure::refused(
        Refusal::QueueFull,
        "the site has too many unanswered requests",
    )
}
