//! The task that moves messages between a ZeroMQ socket and its routes.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::Arc;

use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use weida_bridge::RouteTableError;
use weida_bridge::adapter::ComponentContext;

use super::duplex::Duplex;
use super::sink::dealer::DealerSink;
use super::sink::output::{RouteOutput, RouteOutputs};
use super::sink::publish::PubSink;
use super::sink::push::PushSink;
use super::sink::subscriptions::SubscriptionTable;
use super::source::input::RouteInput;
use super::source::pull::PullSource;
use super::source::router::RouterSource;
use super::source::subscribe::SubSource;
use crate::bridge::SocketPattern;
use crate::bridge::adapter::reload::NextForwarder;
use crate::bridge::config::settings::SocketRoutes;
use crate::bridge::socket_context::{RouteHandles, SocketContext};

/// Forwards messages between a socket and one set of routes. There is one variant per socket type.
#[derive(Debug)]
pub(crate) enum Forwarder {
    /// No route uses the socket. It still accepts peers.
    Idle,
    Sub(Box<SubSource>),
    Pub(Box<PubSink>),
    Pull(Box<PullSource>),
    Push(Box<PushSink>),
    Router(Box<RouterSource>),
    Dealer(Box<DealerSink>),
    Duplex(Box<Duplex>),
}

impl Forwarder {
    /// Creates the forwarder for `routes`, and acquires their source and sink handles from `cx`.
    pub(crate) fn new(
        socket_context: &Arc<SocketContext>,
        routes: &SocketRoutes,
        cx: &ComponentContext,
    ) -> Result<(Self, RouteHandles), RouteTableError> {
        use SocketPattern::{Dealer, Pair, Pub, Pull, Push, Rep, Req, Router, Sub, XPub, XSub};
        let socket = &*socket_context.config;
        let inputs = routes
            .sources
            .iter()
            .map(|end| RouteInput::new(end.clone(), socket, cx));
        let mut inputs = inputs.collect::<Result<Vec<_>, _>>()?;
        let sinks = routes
            .sinks
            .iter()
            .map(|end| RouteOutput::new(end.clone(), socket, cx));
        let sinks = sinks.collect::<Result<Vec<_>, _>>()?;
        let route_handles = RouteHandles {
            sources: inputs.iter().map(|input| input.source.fork()).collect(),
            sinks: sinks
                .iter()
                .map(|sink| (sink.config.route.id.clone(), sink.handle.completer()))
                .collect(),
        };
        let sinks = RouteOutputs::new(sinks, &socket_context.next_sinks);
        let socket_context = Arc::clone(socket_context);
        let is_one_way = routes.sources.iter().any(|end| !end.route.is_request)
            || routes.sinks.iter().any(|end| !end.route.is_request);
        let forwarder = match socket.pattern {
            Router | Dealer | Pair if is_one_way => Self::Duplex(Box::new(Duplex {
                source: inputs.pop().map(|input| PullSource {
                    socket_context: Arc::clone(&socket_context),
                    input,
                }),
                socket_context,
                sinks,
            })),
            Pair => Self::Idle,
            Sub | XSub if inputs.is_empty() => Self::Idle,
            Sub | XSub => Self::Sub(Box::new(SubSource::new(socket_context, inputs))),
            // A PUB socket without a route must still handle subscriptions.
            Pub | XPub => Self::Pub(Box::new(PubSink {
                socket_context,
                sinks,
                subscriptions: SubscriptionTable::new(&socket.limits, routes.sinks.iter()),
            })),
            Pull => inputs.pop().map_or(Self::Idle, |input| {
                Self::Pull(Box::new(PullSource {
                    socket_context,
                    input,
                }))
            }),
            Push => Self::Push(Box::new(PushSink {
                socket_context,
                sinks,
            })),
            Router | Rep => inputs.pop().map_or(Self::Idle, |input| {
                Self::Router(Box::new(RouterSource {
                    socket_context,
                    input,
                    pending: HashMap::new(),
                }))
            }),
            Dealer | Req if sinks.routes.is_empty() => Self::Idle,
            Dealer | Req => Self::Dealer(Box::new(DealerSink::new(socket_context, sinks))),
        };
        Ok((forwarder, route_handles))
    }

    /// Sets the subscriptions that must exist before the first connection.
    pub(crate) fn open(&mut self) {
        if let Self::Sub(forwarder) = self {
            forwarder.open();
        } else if let Self::Pub(forwarder) = self {
            forwarder.open();
        }
    }

    /// Runs until `stop` is cancelled. On a reload, the current forwarder finishes before the next
    /// one starts.
    pub(crate) async fn run_with_reloads(
        mut self,
        next: Arc<NextForwarder>,
        stop: CancellationToken,
        drain_deadline: impl Fn() -> Instant + Clone + Send + Sync + 'static,
    ) {
        loop {
            let replaced = stop.child_token();
            let mut running = pin!(self.run(replaced.clone(), &stop, drain_deadline.clone()));
            self = tokio::select! {
                biased;
                forwarder = next.take() => forwarder,
                _ = &mut running => return,
            };
            replaced.cancel();
            match (running.await, &mut self) {
                (Some(Self::Push(previous)), Self::Push(next)) => next.take_over(*previous),
                // A SUB socket with other prefixes is restarted instead.
                (Some(Self::Sub(previous)), Self::Sub(next)) => {
                    next.subscriptions = previous.subscriptions;
                }
                _ => {}
            }
        }
    }

    /// Runs until a reload or `shutdown` cancels `stop`. A PUSH or SUB forwarder is returned so
    /// that its successor can take over its state.
    async fn run(
        self,
        stop: CancellationToken,
        shutdown: &CancellationToken,
        drain_deadline: impl Fn() -> Instant + Send + Sync + 'static,
    ) -> Option<Self> {
        match self {
            Self::Idle => stop.cancelled().await,
            Self::Sub(mut forwarder) => {
                forwarder.run(stop).await;
                return Some(Self::Sub(forwarder));
            }
            Self::Pub(forwarder) => forwarder.run(stop).await,
            Self::Pull(forwarder) => forwarder.run(stop, shutdown).await,
            Self::Push(mut forwarder) => {
                forwarder.run(stop).await;
                return Some(Self::Push(forwarder));
            }
            Self::Duplex(forwarder) => forwarder.run(stop, shutdown).await,
            Self::Router(forwarder) => forwarder.run(stop, drain_deadline).await,
            Self::Dealer(forwarder) => forwarder.run(stop, drain_deadline).await,
        }
        None
    }
}
