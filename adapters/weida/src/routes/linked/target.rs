//! The routes and queues into which a link stream delivers.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesOrdered;
use tokio::time::{Instant, Sleep, sleep};
use tracing::info;
use weida_broker::{Codec, ReadError};
use weida_engine::engine::WhenSlow;
use weida_engine::metrics::RefusedOp;
use weida_engine::{Ack, AckAction, BoxFuture, Envelope, Outcome, SourceHandle};

use crate::link::receiver::Target;
use crate::link::shares::CountedStream;
use crate::listener::acl::ListenerPeer;
use crate::routes::headers::EnvelopeCodec;
use crate::routes::queue::ServedQueue;
use crate::routes::route::WeidaRoute;
use crate::routes::source::inbound::ReadErrorExt;

/// How often a full queue is offered its next message.
const OFFER_INTERVAL: Duration = Duration::from_millis(100);

/// The most bytes of one stream that wait for a queue's commit.
const MAX_UNCOMMITTED_BYTES: usize = 1 << 20;

/// A route, across the reloads that keep its engine.
pub(in crate::routes) struct RouteTarget {
    pub(in crate::routes) route: Arc<WeidaRoute>,
    pub(in crate::routes) source: SourceHandle,
    /// Replaces `source` when that has no backlog, which later messages could overtake.
    next: Option<SourceHandle>,
    /// Replaced handles that still have results to report.
    retired: Vec<SourceHandle>,
    /// The listener's size limit.
    pub(super) max_bytes: usize,
    /// The site that sends, if it has dialed a listener of this gateway.
    pub(super) sender: Option<ListenerPeer>,
    stream: CountedStream,
}

impl RouteTarget {
    pub(in crate::routes) fn new(route: Arc<WeidaRoute>) -> Self {
        Self {
            source: route.source(),
            stream: route.add_stream(),
            route,
            next: None,
            retired: Vec::new(),
            max_bytes: usize::MAX,
            sender: None,
        }
    }

    pub(in crate::routes) fn update(&mut self, route: Arc<WeidaRoute>) {
        if !Arc::ptr_eq(&self.route, &route) {
            self.next = Some(route.source());
            self.stream = route.add_stream();
            self.route = route;
        }
    }

    /// Returns the handle for the next message.
    pub(in crate::routes) fn next_source(&mut self) -> &mut SourceHandle {
        if self.source.backlog() == 0
            && let Some(next) = self.next.take()
        {
            self.retired.push(std::mem::replace(&mut self.source, next));
        }
        &mut self.source
    }

    /// Returns whether the route has admitted every message, and reported every tag.
    pub(in crate::routes) fn is_idle(&self) -> bool {
        self.source.backlog() == 0 && self.source.outstanding() == 0 && self.retired.is_empty()
    }

    /// Sets what the route does with the messages that it cannot deliver promptly.
    pub(in crate::routes) fn set_when_slow(&mut self, when_slow: WhenSlow) {
        let current = self.next.iter_mut().chain([&mut self.source]);
        for source in self.retired.iter_mut().chain(current) {
            source.set_when_slow(when_slow);
        }
    }

    /// Takes back the messages that their sender still has, unless they are in flight.
    pub(in crate::routes) fn recall(&mut self) {
        for source in self.retired.iter_mut().chain([&mut self.source]) {
            source.recall();
        }
    }
}

impl Drop for RouteTarget {
    fn drop(&mut self) {
        self.recall();
    }
}

impl Target for RouteTarget {
    fn push(&mut self, tag: Option<u64>, mut envelope: Envelope) {
        self.next_source();
        self.route.admit(&mut envelope);
        self.route.push(&mut self.source, tag, envelope);
    }

    fn accepts(&self, topic: &str) -> bool {
        self.route.accepts(topic)
    }

    fn reject(&mut self, error: ReadError, lost: Option<Envelope>) {
        if let Some(sender) = &self.sender {
            sender.record_refusal(RefusedOp::Publish, error.refusal(), "", None);
        }
        match lost {
            Some(envelope) => self
                .source
                .reject(None, envelope, error.cause(), error.reason()),
            None => record_rejection(&self.route, error),
        }
    }

    fn poll_acks(&mut self, cx: &mut Context<'_>, acks: &mut Vec<Ack>) -> Poll<()> {
        let mut progress = self.source.poll_acks(cx, acks);
        self.retired.retain_mut(|source| {
            if source.poll_acks(cx, acks).is_ready() {
                progress = Poll::Ready(());
            }
            source.outstanding() > 0
        });
        progress
    }

    fn backlog(&self) -> usize {
        self.source.backlog()
    }

    fn backlog_bytes(&self) -> usize {
        self.source.backlog_bytes()
    }

    fn max_message_bytes(&self) -> usize {
        self.route.max_message_bytes().min(self.max_bytes)
    }

    fn window_bytes(&self) -> usize {
        self.source.settings().window_bytes / self.stream.shares()
    }

    fn is_suspended(&self) -> bool {
        self.source.is_suspended()
    }

    fn report_progress(&self) {
        self.source.report_progress();
    }

    fn withdraw(&mut self) {
        self.source.withdraw();
    }
}

/// A queue without a route in front of it.
pub(super) struct QueueTarget {
    pub(super) served: ServedQueue,
    pub(super) max_bytes: usize,
    sender: ListenerPeer,
    backlog: VecDeque<(Option<u64>, Arc<Envelope>)>,
    backlog_bytes: usize,
    /// Each yields the tag and size of its message, and whether that is stored.
    uncommitted: FuturesOrdered<BoxFuture<'static, (Option<u64>, usize, bool)>>,
    uncommitted_bytes: usize,
    /// Whether a message for a full queue returns to its sender instead of waiting.
    pub(super) is_closing: bool,
    retry: Pin<Box<Sleep>>,
    stream: CountedStream,
}

impl QueueTarget {
    pub(super) fn new(served: ServedQueue, max_bytes: usize, sender: ListenerPeer) -> Self {
        Self {
            stream: served.route.add_stream(),
            served,
            max_bytes,
            sender,
            backlog: VecDeque::new(),
            backlog_bytes: 0,
            uncommitted: FuturesOrdered::new(),
            uncommitted_bytes: 0,
            is_closing: false,
            retry: Box::pin(sleep(Duration::ZERO)),
        }
    }

    fn offer_backlog(&mut self, cx: &mut Context<'_>) {
        while self.uncommitted_bytes < MAX_UNCOMMITTED_BYTES
            && let Some((tag, envelope)) = self.backlog.front()
        {
            let Ok(commit) = self.served.lease.queue.offer(Arc::clone(envelope)) else {
                self.retry.as_mut().reset(Instant::now() + OFFER_INTERVAL);
                let _: Poll<()> = self.retry.as_mut().poll(cx);
                return;
            };
            let bytes = size(envelope);
            let tag = *tag;
            self.uncommitted.push_back(Box::pin(
                async move { (tag, bytes, commit.is_stored().await) },
            ));
            self.uncommitted_bytes += bytes;
            self.backlog_bytes -= bytes;
            self.backlog.pop_front();
        }
    }
}

impl Target for QueueTarget {
    fn push(&mut self, tag: Option<u64>, envelope: Envelope) {
        self.backlog_bytes += size(&envelope);
        self.backlog.push_back((tag, Arc::new(envelope)));
    }

    fn reject(&mut self, error: ReadError, _lost: Option<Envelope>) {
        let sender = &self.sender;
        sender.record_refusal(RefusedOp::Publish, error.refusal(), "", None);
        record_rejection(&self.served.route, error);
    }

    fn poll_acks(&mut self, cx: &mut Context<'_>, acks: &mut Vec<Ack>) -> Poll<()> {
        let returned = |tag| Ack {
            tag,
            action: AckAction::Requeue,
            outcome: Outcome::Unavailable,
        };
        let before = (acks.len(), self.backlog.len());
        if self.is_closing {
            acks.extend(
                self.backlog
                    .drain(..)
                    .filter_map(|(tag, _)| tag.map(returned)),
            );
            self.backlog_bytes = 0;
        }
        while let Poll::Ready(Some((tag, bytes, is_stored))) = self.uncommitted.poll_next_unpin(cx)
        {
            self.uncommitted_bytes -= bytes;
            let stored = |tag| Ack {
                tag,
                action: AckAction::Acknowledge,
                outcome: self.served.lease.stored(),
            };
            acks.extend(if is_stored {
                tag.map(stored)
            } else {
                tag.map(returned)
            });
        }
        self.offer_backlog(cx);
        if before == (acks.len(), self.backlog.len()) {
            Poll::Pending
        } else {
            Poll::Ready(())
        }
    }

    fn backlog(&self) -> usize {
        self.backlog.len()
    }

    fn backlog_bytes(&self) -> usize {
        self.backlog_bytes
    }

    fn max_message_bytes(&self) -> usize {
        self.served.route.max_message_bytes().min(self.max_bytes)
    }

    fn window_bytes(&self) -> usize {
        self.served.route.settings().window_bytes / self.stream.shares()
    }
}

fn size(envelope: &Envelope) -> usize {
    size_of::<Envelope>() + <EnvelopeCodec as Codec>::size(envelope) as usize
}

fn record_rejection(route: &WeidaRoute, error: ReadError) {
    route.stats().record_rejection(error.refusal());
    info!(code = "WEI002", route = %route.name(), reason = error.reason(),
        "rejected message from weida peer");
}
