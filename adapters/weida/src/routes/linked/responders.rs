//! The sink of a route that sends requests to the sites that have connected to reply.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::Fuse;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::sleep;
use weida::codes;
use weida_engine::{Completer, ConnectionState, Delivery, Outcome, Refusal, SinkHandle, Untrusted};

use super::deliveries::Deliveries;
use crate::config::SinkConfig;
use crate::errors::SendFailure;
use crate::link::frame::RefusalCode;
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
}

impl Responders {
    pub(crate) fn new(route: Arc<WeidaRoute>, config: SinkConfig, sink: &SinkHandle) -> Arc<Self> {
        Arc::new(Self {
            route,
            config,
            sink: sink.completer(),
            streams: Mutex::default(),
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
        let streams: Vec<_> = self.streams.lock().values().flatten().cloned().collect();
        for stream in streams {
            stream.closed().await;
        }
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

    /// Serves a site until its stream ends, or `revoked` gives the code to close it with.
    pub(super) async fn serve(
        &self,
        mut stream: LinkStream,
        path: &str,
        revoked: impl Future<Output = RefusalCode>,
    ) {
        let (queue, mut queued) = mpsc::channel(MAX_QUEUED);
        self.streams
            .lock()
            .entry(path.to_owned())
            .or_default()
            .push(queue);
        stream.accept();
        let mut deliveries = Deliveries::new(stream, &self.route, &self.config, &self.sink);
        let mut revoked = pin!(revoked.fuse());
        let mut code = None;
        let mut overdue = pin!(Fuse::terminated());
        let shares = if path == self.config.weida { 1 } else { SHARES };
        let max_pending = self.route.spec().max_in_flight.div_ceil(shares);
        let end = loop {
            // After a reload, the requests in flight still get their replies.
            if code.is_some_and(|code| code != codes::RESTARTING || deliveries.is_idle()) {
                break None;
            }
            tokio::select! {
                biased;
                reason = &mut revoked => {
                    code = Some(reason);
                    overdue.set(sleep(deliveries.close_timeout()).fuse());
                }
                () = &mut overdue => break None,
                Some(delivery) = queued.recv() => {
                    if deliveries.is_below(max_pending, MAX_UNSENT_BYTES) {
                        deliveries.push(&delivery);
                    } else {
                        busy().complete(&self.sink, delivery.id, path);
                    }
                }
                advanced = deliveries.advance() => if let Err(end) = advanced {
                    break Some(end);
                },
            }
        };
        queued.close();
        if let Some(streams) = self.streams.lock().get_mut(path) {
            streams.retain(|stream| !stream.is_closed());
        }
        while let Ok(delivery) = queued.try_recv() {
            self.sink.complete([(delivery.id, Outcome::Unavailable)]);
        }
        deliveries.finish(end, code.unwrap_or_default()).await;
    }
}

fn busy() -> SendFailure {
    SendFailure::refused(
        Refusal::QueueFull,
        "the site has too many unanswered requests",
    )
}
