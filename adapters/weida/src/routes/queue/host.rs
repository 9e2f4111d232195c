//! Applies a listener's ACL to a queue, and passes its producers' messages through a route.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};
use weida::{Acceptor, IncomingTransfer, PeerIdentity, codes};
use weida_broker::{Host, Inlet, InletResult, QueueKind, ReadError};
use weida_engine::{Ack, Envelope, SourceHandle, SourceMode};

use crate::errors::NOT_AUTHORIZED;
use crate::listener::Listener;
use crate::routes::route::WeidaRoute;
use crate::routes::source::has_capacity;
use crate::routes::source::inbound::{self, ReadErrorExt as _};
use crate::wrong_reader::WrongReader;

/// One configuration of a queue on one listener.
#[derive(Clone)]
pub(super) struct QueueHost {
    pub(super) listener: Listener,
    /// The route that counts and dead-letters the messages that cannot be read.
    pub(super) route: Arc<WeidaRoute>,
    /// The route whose source is the queue's own path. Producers' messages pass through it.
    pub(super) inlet: Option<Arc<WeidaRoute>>,
    /// Cancelled when the gateway accepts no more messages.
    pub(super) stop_sources: CancellationToken,
}

impl Host<Envelope> for QueueHost {
    fn bind(&self, subscription_path: &str) -> Option<Arc<Acceptor>> {
        self.listener.acceptor(subscription_path)
    }

    fn authorize_producer(&self, transfer: &IncomingTransfer, path: &str) -> Result<(), u64> {
        if !self.listener.acl().may_publish(transfer, path) {
            Err(NOT_AUTHORIZED)
        } else if self.stop_sources.is_cancelled() {
            Err(codes::SHUTDOWN)
        } else {
            Ok(())
        }
    }

    fn may_consume(&self, peer: Option<&PeerIdentity>, path: &str) -> bool {
        self.listener.acl().is_subscribe_allowed(peer, path)
    }

    fn authorize_consumer(&self, peer: Option<&PeerIdentity>, path: &str, filter: &str) -> bool {
        self.listener.acl().may_consume(peer, path, filter)
    }

    fn max_message_bytes(&self) -> usize {
        self.route
            .max_message_bytes()
            .min(self.listener.max_message_bytes)
    }

    fn on_read_error(&self, transfer: &IncomingTransfer, error: ReadError, lost: Option<Envelope>) {
        error.record(&self.route, self.listener.acl(), transfer);
        if let Some(envelope) = lost {
            let mut source = self.route.replay_source();
            source.reject(None, envelope, error.cause(), error.reason());
        }
    }

    fn on_wrong_reader(&self, peer: Option<&PeerIdentity>, path: &str, kind: QueueKind) {
        // Beside durable subscriptions, the path's publisher serves the subscribers.
        if kind == QueueKind::Shared {
            WrongReader::SubscriberAtQueue.warn(path, peer);
        }
    }

    fn inlet(&self) -> Option<Box<dyn Inlet<Envelope>>> {
        let route = self.inlet.clone()?;
        let predecessor = route.predecessor().cloned();
        Some(Box::new(RouteInlet {
            source: route.source(),
            route,
            predecessor: predecessor.map(|ended| Box::pin(ended.cancelled_owned())),
            acks: Vec::new(),
        }))
    }

    fn keeps_inlet(&self, previous: &Self) -> bool {
        let engine = |host: &Self| host.inlet.as_ref().map(|route| Arc::as_ptr(route.stats()));
        engine(self) == engine(previous)
    }
}

struct RouteInlet {
    route: Arc<WeidaRoute>,
    source: SourceHandle,
    /// Set while a message would overtake those that were pushed before the reload.
    predecessor: Option<Pin<Box<WaitForCancellationFutureOwned>>>,
    acks: Vec<Ack>,
}

impl Inlet<Envelope> for RouteInlet {
    fn has_capacity(&self) -> bool {
        self.predecessor.is_none() && has_capacity(&self.source)
    }

    fn is_empty(&self) -> bool {
        self.source.backlog() == 0
    }

    fn push(&mut self, tag: Option<u64>, mut envelope: Envelope) {
        envelope.source_mode = SourceMode::redelivers_if(tag.is_some());
        self.route.admit(&mut envelope);
        self.source.push(tag, envelope);
    }

    fn poll_results(&mut self, cx: &mut Context<'_>, results: &mut Vec<InletResult>) -> Poll<()> {
        let predecessor = &mut self.predecessor;
        if (predecessor.take_if(|ended| ended.as_mut().poll(cx).is_ready())).is_some() {
            return Poll::Ready(());
        }
        let progress = self.source.poll_acks(cx, &mut self.acks);
        results.extend(
            self.acks
                .drain(..)
                .map(|ack| (ack.tag, inbound::result(&ack))),
        );
        progress
    }

    fn recall(&mut self) {
        self.source.recall();
    }
}
