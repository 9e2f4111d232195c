//! The task that moves messages between a ZeroMQ socket and its routes.

use std::collections::HashMap;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};
use tokio_util::either::Either;
use tokio_util::sync::CancellationToken;
use weida_engine::RouteTableError;
use weida_engine::adapter::ComponentContext;

use super::duplex::send_routed;
use super::sink::dealer::DealerSink;
use super::sink::publish::PubSink;
use super::sink::push::PushSink;
use super::sink::subscriptions::SubscriptionTable;
use super::source::input::RouteInput;
use super::source::pull::PullSource;
use super::source::router::RouterSource;
use super::source::subscribe::SubSource;
use crate::bridge::SocketPattern;
use crate::bridge::config::settings::{SinkRoute, SocketRoutes};
use crate::bridge::output::{RouteOutput, RouteOutputs};
use crate::bridge::socket_context::SocketContext;

/// How long a reload waits for a socket that is still busy with an earlier reload.
pub(crate) const SWITCH_TIMEOUT: Duration = Duration::from_secs(1);

/// Forwards messages between a socket and its routes.
#[derive(Debug)]
pub(crate) struct Forwarder {
    source: SourceForwarder,
    sink: SinkForwarder,
}

/// The half that reads from the socket. A reload replaces it if it must feed other routes.
#[derive(Debug)]
pub(crate) enum SourceForwarder {
    /// No route reads the socket. It still accepts peers.
    Idle,
    Sub(Box<SubSource>),
    Pull(Box<PullSource>),
    Router(Box<RouterSource>),
}

/// The half that writes to the socket. It runs as long as the socket, and reloads add outputs to it.
#[derive(Debug)]
enum SinkForwarder {
    Idle,
    Pub(Box<PubSink>),
    Push(PushSink),
    Routed(Arc<SocketContext>, RouteOutputs),
    Dealer(Box<DealerSink>),
}

impl Forwarder {
    /// Creates the forwarder for `routes`, and acquires their source and sink handles from `cx`.
    pub(crate) fn new(
        socket_context: &Arc<SocketContext>,
        routes: &SocketRoutes,
        cx: &ComponentContext,
    ) -> Result<Self, RouteTableError> {
        use SocketPattern::{Dealer, Pub, Req, Router, XPub};
        let socket = &*socket_context.config;
        let source = SourceForwarder::new(socket_context, routes, cx)?;
        let output = |end: &SinkRoute| RouteOutput::new(end.clone(), socket, cx);
        let sinks: Vec<_> = routes.sinks.iter().map(output).collect::<Result<_, _>>()?;
        let sources = routes.sources.iter().map(|end| cx.source(&end.route.id));
        socket_context.attach_routes(sources.collect::<Result<_, _>>()?, &sinks);
        let sinks = RouteOutputs::new(sinks, &socket_context.added_outputs);
        let is_pipeline = routes.is_pipeline(socket.pattern);
        let socket_context = Arc::clone(socket_context);
        let sink = match socket.pattern {
            Router if is_pipeline => SinkForwarder::Routed(socket_context, sinks),
            _ if is_pipeline && socket.pattern != SocketPattern::Pull => {
                SinkForwarder::Push(PushSink {
                    socket_context,
                    sinks,
                })
            }
            // A PUB socket without a route must still handle subscriptions.
            Pub | XPub => SinkForwarder::Pub(Box::new(PubSink {
                socket_context,
                sinks,
                subscriptions: SubscriptionTable::new(&socket.limits, routes.sinks.iter()),
            })),
            Dealer | Req if !routes.sinks.is_empty() => {
                SinkForwarder::Dealer(Box::new(DealerSink::new(socket_context, sinks)))
            }
            _ => SinkForwarder::Idle,
        };
        Ok(Self { source, sink })
    }

    /// Sets the subscriptions that must exist before the first connection.
    pub(crate) fn open(&mut self) {
        if let SourceForwarder::Sub(source) = &mut self.source {
            source.open();
        } else if let SinkForwarder::Pub(sink) = &self.sink {
            sink.open();
        }
    }

    /// Runs until `stop` is cancelled, or one of the halves ends by itself.
    pub(crate) async fn run(
        self,
        next: Arc<NextSource>,
        stop: CancellationToken,
        drain_deadline: impl Fn() -> Instant + Send + Sync + 'static,
    ) {
        let Self { source, sink } = self;
        let send = async {
            match sink {
                SinkForwarder::Idle => stop.cancelled().await,
                SinkForwarder::Pub(sink) => sink.run(stop.clone()).await,
                SinkForwarder::Push(sink) => sink.run(stop.clone()).await,
                SinkForwarder::Routed(socket_context, sinks) => {
                    let routed = send_routed(&socket_context, sinks);
                    stop.run_until_cancelled(routed).await;
                }
                SinkForwarder::Dealer(sink) => sink.run(stop.clone(), &drain_deadline).await,
            }
        };
        let receive = source.run_with_reloads(&next, &stop, &drain_deadline);
        run_both(pin!(receive), pin!(send), &stop).await;
    }
}

/// Runs two halves until both have finished, or until one finishes before `stop` is cancelled.
async fn run_both(
    mut receive: Pin<&mut impl Future<Output = ()>>,
    mut send: Pin<&mut impl Future<Output = ()>>,
    stop: &CancellationToken,
) {
    let other = tokio::select! {
        () = &mut receive => Either::Left(send),
        () = &mut send => Either::Right(receive),
    };
    if stop.is_cancelled() {
        other.await;
    }
}

impl SourceForwarder {
    /// Creates the half for the sources of `routes`, and acquires their handles from `cx`.
    pub(crate) fn new(
        socket_context: &Arc<SocketContext>,
        routes: &SocketRoutes,
        cx: &ComponentContext,
    ) -> Result<Self, RouteTableError> {
        let socket = &*socket_context.config;
        let inputs = routes.sources.iter();
        let inputs = inputs.map(|end| RouteInput::new(end.clone(), socket_context, cx));
        let mut inputs = inputs.collect::<Result<Vec<_>, _>>()?;
        let socket_context = Arc::clone(socket_context);
        if socket.pattern.has_topics() && !inputs.is_empty() {
            return Ok(Self::Sub(Box::new(SubSource::new(socket_context, inputs))));
        }
        Ok(match inputs.pop() {
            Some(input) if routes.is_pipeline(socket.pattern) => Self::Pull(Box::new(PullSource {
                socket_context,
                input,
            })),
            Some(input) if socket.pattern.is_source() => Self::Router(Box::new(RouterSource {
                socket_context,
                input,
                pending: HashMap::new(),
            })),
            Some(_) | None => Self::Idle,
        })
    }

    /// Runs until `stop` is cancelled. On a reload, this half finishes before the next one starts.
    async fn run_with_reloads(
        mut self,
        next: &NextSource,
        stop: &CancellationToken,
        drain_deadline: &(impl Fn() -> Instant + Send + Sync),
    ) {
        loop {
            let replaced = stop.child_token();
            let mut running = pin!(self.run(replaced.clone(), stop, drain_deadline));
            self = tokio::select! {
                biased;
                source = next.take() => source,
                _ = &mut running => return,
            };
            replaced.cancel();
            if let (Some(previous), Self::Sub(next)) = (running.await, &mut self) {
                next.take_over(*previous);
            }
        }
    }

    /// Runs until a reload or `shutdown` cancels `stop`. A SUB source is returned so that its
    /// successor can take over its subscriptions.
    async fn run(
        self,
        stop: CancellationToken,
        shutdown: &CancellationToken,
        drain_deadline: &(impl Fn() -> Instant + Send + Sync),
    ) -> Option<Box<SubSource>> {
        match self {
            Self::Idle => stop.cancelled().await,
            Self::Sub(mut source) => {
                source.run(stop).await;
                return Some(source);
            }
            Self::Pull(source) => source.run(stop, shutdown).await,
            Self::Router(source) => source.run(stop, drain_deadline).await,
        }
        None
    }
}

/// The source that replaces a socket's current one. A later reload overwrites it.
#[derive(Debug, Default)]
pub(crate) struct NextSource {
    pub(crate) source: Mutex<Option<SourceForwarder>>,
    /// Wakes the socket's task when `source` is set.
    changed: Notify,
    /// Wakes the reload when the socket's task has taken `source`.
    taken: Notify,
}

impl NextSource {
    pub(crate) fn set(&self, source: SourceForwarder) {
        *self.source.lock() = Some(source);
        self.changed.notify_one();
    }

    /// Tells the socket's task to stop reading until the next [`set`](Self::set), and waits at most
    /// [`SWITCH_TIMEOUT`] for it. Unread messages stay in the socket's queues.
    pub(crate) async fn pause(&self) {
        // `notify_waiters` stores no permit, so this must exist before the task can take the value.
        let taken = self.taken.notified();
        self.set(SourceForwarder::Idle);
        // The task takes nothing while a replaced source still waits for room in its route. That
        // must not block the gateway's reload.
        let _: Result<(), _> = timeout(SWITCH_TIMEOUT, taken).await;
    }

    /// Waits for a reload. Cancel safe.
    pub(crate) async fn take(&self) -> SourceForwarder {
        loop {
            if let Some(source) = self.source.lock().take() {
                self.taken.notify_waiters();
                return source;
            }
            self.changed.notified().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};
    use std::task::{Context, Waker};

    use super::*;

    #[test]
    fn half_that_ends_waits_for_the_other_only_during_a_shutdown() {
        let stop = CancellationToken::new();
        let mut cx = Context::from_waker(Waker::noop());
        for ends_both in [true, false] {
            let receive_ends = async { run_both(pin!(ready(())), pin!(pending()), &stop).await };
            let send_ends = async { run_both(pin!(pending()), pin!(ready(())), &stop).await };
            assert_eq!(pin!(receive_ends).poll(&mut cx).is_ready(), ends_both);
            assert_eq!(pin!(send_ends).poll(&mut cx).is_ready(), ends_both);
            stop.cancel();
        }
    }
}
