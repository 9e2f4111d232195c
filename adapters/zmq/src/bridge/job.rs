//! The task that moves messages between a socket and its routes.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::Arc;

use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use weida_bridge::FabricError;
use weida_bridge::adapter::ComponentContext;

use super::SocketPattern;
use super::demand::Subscriptions;
use super::intake::Intake;
use super::publisher::Publisher;
use super::puller::Puller;
use super::pusher::Pusher;
use super::reload::NextJob;
use super::requests::Requests;
use super::settings::SocketRoutes;
use super::sink::{Sink, Sinks};
use super::station::{RouteEnds, Station};
use super::subscriber::Subscriber;
use super::workers::Workers;

/// The work of a socket under one set of routes.
#[derive(Debug)]
pub(super) enum Job {
    /// No route uses the socket. It still accepts peers.
    Idle,
    Subscriber(Box<Subscriber>),
    Publisher(Box<Publisher>),
    Puller(Box<Puller>),
    Pusher(Box<Pusher>),
    Requests(Box<Requests>),
    Workers(Box<Workers>),
}

impl Job {
    /// Takes the ends of `routes` from `cx`.
    pub(super) fn new(
        station: &Arc<Station>,
        routes: &SocketRoutes,
        cx: &ComponentContext,
    ) -> Result<(Self, RouteEnds), FabricError> {
        use SocketPattern::{Dealer, Pub, Pull, Push, Rep, Req, Router, Sub, XPub, XSub};
        let socket = &*station.config;
        let intakes = routes
            .sources
            .iter()
            .map(|end| Intake::new(end.clone(), socket, cx));
        let mut intakes = intakes.collect::<Result<Vec<_>, _>>()?;
        let sinks = routes
            .sinks
            .iter()
            .map(|end| Sink::new(end.clone(), socket, cx));
        let sinks = sinks.collect::<Result<Vec<_>, _>>()?;
        let ends = RouteEnds {
            sources: intakes.iter().map(|intake| intake.source.fork()).collect(),
            sinks: sinks
                .iter()
                .map(|sink| (sink.config.route.id.clone(), sink.handle.completer()))
                .collect(),
        };
        let sinks = Sinks::new(sinks, &station.next_sinks);
        let station = Arc::clone(station);
        let job = match socket.pattern {
            Sub | XSub if intakes.is_empty() => Self::Idle,
            Sub | XSub => Self::Subscriber(Box::new(Subscriber::new(station, intakes))),
            // A publisher without a route still has to answer subscriptions.
            Pub | XPub => Self::Publisher(Box::new(Publisher {
                station,
                sinks,
                subscriptions: Subscriptions::new(&socket.limits, routes.sinks.iter()),
            })),
            Pull => intakes.pop().map_or(Self::Idle, |intake| {
                Self::Puller(Box::new(Puller { station, intake }))
            }),
            Push => Self::Pusher(Box::new(Pusher { station, sinks })),
            Router | Rep => intakes.pop().map_or(Self::Idle, |intake| {
                Self::Requests(Box::new(Requests {
                    station,
                    intake,
                    pending: HashMap::new(),
                }))
            }),
            Dealer | Req if sinks.routes.is_empty() => Self::Idle,
            Dealer | Req => Self::Workers(Box::new(Workers::new(station, sinks))),
        };
        Ok((job, ends))
    }

    /// Sets the subscriptions that must exist before the first connection.
    pub(super) fn open(&mut self) {
        if let Self::Subscriber(job) = self {
            job.open();
        } else if let Self::Publisher(job) = self {
            job.open();
        }
    }

    /// Runs until `stop`. At a reload, the current job finishes before the next one starts.
    pub(super) async fn run_with_reloads(
        mut self,
        next: Arc<NextJob>,
        stop: CancellationToken,
        until: impl Fn() -> Instant + Clone + Send + Sync + 'static,
    ) {
        loop {
            let replaced = stop.child_token();
            let mut running = pin!(self.run(replaced.clone(), &stop, until.clone()));
            self = tokio::select! {
                biased;
                job = next.take() => job,
                _ = &mut running => return,
            };
            replaced.cancel();
            if let (Some(previous), Self::Pusher(job)) = (running.await, &mut self) {
                job.take_over(previous);
            }
        }
    }

    /// Runs until `stop`, which a reload or `shutdown` cancels. Returns a pusher for the next job
    /// to take over.
    async fn run(
        self,
        stop: CancellationToken,
        shutdown: &CancellationToken,
        until: impl Fn() -> Instant + Send + Sync + 'static,
    ) -> Option<Pusher> {
        match self {
            Self::Idle => stop.cancelled().await,
            Self::Subscriber(job) => job.run(stop).await,
            Self::Publisher(job) => job.run(stop).await,
            Self::Puller(job) => job.run(stop, shutdown).await,
            Self::Pusher(mut job) => {
                job.run(stop).await;
                return Some(*job);
            }
            Self::Requests(job) => job.run(stop, until).await,
            Self::Workers(job) => job.run(stop, until).await,
        }
        None
    }
}
