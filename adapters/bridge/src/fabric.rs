//! What an adapter sees of weida: a [`RouteService`] to call per ingress route, [`Deliveries`] to settle per egress route.
//!
//! ```text
//!  adapter ──Envelope──> RouteService (policy stack) ──> weida      answer: Outcome
//!  adapter <──Delivery── Deliveries (bounded)        <── weida      answer: settle(Outcome)
//! ```

use std::error::Error;
use std::fmt;
use std::future::{Future, poll_fn, ready};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use tower_service::Service;
use weida_core::Filter;

use crate::body::Streaming;
use crate::envelope::Envelope;
use crate::ledger::Ledger;
use crate::outcome::{DropCause, Outcome, Refusal};
use crate::pressure::Pressure;
use crate::refused::TurnedAway;
use crate::roster::Roster;
use crate::route::{Direction, RouteId};

mod deliveries;

pub use deliveries::{
    Closed, Deliveries, Delivery, DeliverySender, Settle, Settled, TrySendError, deliveries,
};

/// A future on the heap, as every service of a route answers with.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// What an adapter sees of weida. Implemented by the gateway, and by `MemoryFabric` for tests.
pub trait Fabric: Send + Sync + fmt::Debug + 'static {
    /// The service of one ingress route: its whole policy stack with weida at the end.
    ///
    /// # Errors
    /// [`FabricErrorKind::UnknownRoute`] for a route that is not configured here as ingress.
    fn ingress(&self, route: &RouteId) -> Result<RouteService, FabricError>;

    /// What one egress route delivers. Called once per route by the adapter that owns its foreign side.
    ///
    /// # Errors
    /// [`FabricErrorKind::UnknownRoute`] for a route that is not configured here as egress,
    /// [`FabricErrorKind::Configuration`] when it was called before.
    fn deliveries(&self, route: &RouteId) -> Result<Deliveries, FabricError>;

    /// The conservation row of a route. An adapter counts there what ends in front of the route's service: a message
    /// that matched the route and could not be handed over, because of its headers or for want of room.
    ///
    /// # Errors
    /// [`FabricErrorKind::UnknownRoute`] for a route that is not configured here.
    fn ledger(&self, route: &RouteId) -> Result<Arc<Ledger>, FabricError>;

    /// Whether an ingress route takes large bodies while they are still coming. Asked together with its service.
    fn streaming(&self, route: &RouteId) -> Option<Streaming> {
        let _: &RouteId = route;
        None
    }

    /// Keeps a message of an ingress route that could not even be handed to its service, where the route keeps what nobody takes.
    /// The source may let go after [`Outcome::DeadLettered`]; any other outcome says that nobody kept it.
    fn bury(&self, envelope: Envelope, cause: DropCause) -> RouteFuture {
        drop(envelope);
        Box::pin(ready(Ok(Outcome::Dropped(cause))))
    }

    /// Hears how a foreign end of a route is. An adapter that dials says it whenever it changes; until the first word the
    /// end counts as [`Reach::Here`], which is all there is to say of one that is dialled.
    ///
    /// `end` is the direction of the route as that adapter knows it: `Ingress` for the source, `Egress` for the destination. A
    /// route between two foreign sides has one of each.
    fn reach(&self, route: &RouteId, end: Direction, reach: Reach) {
        let _: (&RouteId, Direction, Reach) = (route, end, reach);
    }

    /// Hears of somebody who was told no, for whoever operates the process.
    fn turned_away(&self, refused: &TurnedAway) {
        let _: &TurnedAway = refused;
    }

    /// How short the process is of memory, for an adapter that keeps something for others.
    fn pressure(&self) -> Pressure {
        Pressure::default()
    }

    /// Where listeners enter their clients, unless they have a table of sessions to show. By default nobody looks at it.
    fn roster(&self) -> Roster {
        Roster::default()
    }

    /// Whether anybody takes what an ingress route brings now, for an adapter that asks its source only for what is wanted.
    /// Only a fan-out can have nobody.
    fn is_wanted(&self, route: &RouteId) -> bool {
        let _: &RouteId = route;
        true
    }

    /// Hears which topics of a route from `subscribe` somebody on the foreign side wants now; what was wanted before and is
    /// not among them is given up. A route whose adapter never says so reads all of its filter.
    ///
    /// # Errors
    /// [`Refusal::LimitExceeded`] when the weida publisher takes no subscription of this gateway any more.
    ///
    /// # Limits
    /// Whoever implements it keeps within what one connection may hold, by asking for more than is wanted if need be.
    fn want(&self, route: &RouteId, filters: &[Filter]) -> Result<(), Refusal> {
        let _: (&RouteId, &[Filter]) = (route, filters);
        Ok(())
    }
}

/// How the foreign end of a route is, as its adapter sees it. The reason is a constant of the adapter, shown to operators.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reach {
    /// Messages can go and come.
    Here,
    /// Not now; the adapter goes on trying, and waiting for it is no failed attempt [reconciled R8].
    Away(&'static str),
    /// Not before somebody changes something there or here.
    Broken(&'static str),
}

/// What a [`RouteService`] answers with.
pub type RouteFuture = BoxFuture<'static, Result<Outcome, FabricError>>;

/// The policy stack of one route, with its destination at the foot; boxed and cloneable.
///
/// An adapter calls the one of an ingress route; a fabric calls that of an egress route for itself.
///
/// - **Readiness belongs to one value.** Call the service you polled ready: clone, swap, call; never poll one clone and
///   call another.
/// - **Called is taken.** When `call` returns, the message is the route's: it goes on to its outcome and is counted there
///   whether or not the returned future is polled, and dropping that future only means that nobody hears the outcome.
///   Whoever implements [`Fabric`] promises this; the gateway keeps it with the outermost layer of its stack.
/// - **Not ready is backpressure**, and for messages only: hold what wants to go there, never acknowledgements,
///   subscriptions or pings [weida BR-10].
///
/// A call costs one boxed future.
pub struct RouteService(Box<dyn CloneService>);

impl RouteService {
    /// Boxes a service; each call boxes its future.
    #[must_use]
    pub fn new<S>(service: S) -> Self
    where
        S: Service<Envelope, Response = Outcome, Error = FabricError>
            + Clone
            + Send
            + Sync
            + 'static,
        S::Future: Send + 'static,
    {
        Self(Box::new(BoxEachCall(service)))
    }

    /// Takes a service whose future is boxed already, and does not box it again.
    #[must_use]
    pub fn from_boxed<S>(service: S) -> Self
    where
        S: Service<Envelope, Response = Outcome, Error = FabricError, Future = RouteFuture>
            + Clone
            + Send
            + Sync
            + 'static,
    {
        Self(Box::new(service))
    }

    /// Waits until this very service may be called once.
    ///
    /// # Errors
    /// What the service answers; it is of no further use then.
    ///
    /// # Cancel safety
    /// Safe: readiness that was given stays with this value until the call.
    pub async fn ready(&mut self) -> Result<&mut Self, FabricError> {
        poll_fn(|cx| self.0.poll_ready(cx)).await?;
        Ok(self)
    }
}

impl Service<Envelope> for RouteService {
    type Response = Outcome;
    type Error = FabricError;
    type Future = RouteFuture;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), FabricError>> {
        self.0.poll_ready(cx)
    }

    fn call(&mut self, envelope: Envelope) -> RouteFuture {
        self.0.call(envelope)
    }
}

impl Clone for RouteService {
    fn clone(&self) -> Self {
        Self(self.0.clone_box())
    }
}

impl fmt::Debug for RouteService {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RouteService")
    }
}

trait CloneService:
    Service<Envelope, Response = Outcome, Error = FabricError, Future = RouteFuture> + Send + Sync
{
    fn clone_box(&self) -> Box<dyn CloneService>;
}

impl<S> CloneService for S
where
    S: Service<Envelope, Response = Outcome, Error = FabricError, Future = RouteFuture>
        + Clone
        + Send
        + Sync
        + 'static,
{
    fn clone_box(&self) -> Box<dyn CloneService> {
        Box::new(self.clone())
    }
}

#[derive(Clone)]
struct BoxEachCall<S>(S);

impl<S> Service<Envelope> for BoxEachCall<S>
where
    S: Service<Envelope, Response = Outcome, Error = FabricError>,
    S::Future: Send + 'static,
{
    type Response = Outcome;
    type Error = FabricError;
    type Future = RouteFuture;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), FabricError>> {
        self.0.poll_ready(cx)
    }

    fn call(&mut self, envelope: Envelope) -> RouteFuture {
        Box::pin(self.0.call(envelope))
    }
}

// === impl FabricError ===

/// A message could not be tried, or the try broke; a fact with a side and a retry answer.
#[derive(Debug)]
pub struct FabricError {
    kind: FabricErrorKind,
    source: Option<Box<dyn Error + Send + Sync>>,
}

impl FabricError {
    /// A fact without a cause below it.
    #[must_use]
    pub const fn new(kind: FabricErrorKind) -> Self {
        Self { kind, source: None }
    }

    /// A fact with the error that caused it.
    #[must_use]
    pub fn with_source(
        kind: FabricErrorKind,
        source: impl Into<Box<dyn Error + Send + Sync>>,
    ) -> Self {
        Self {
            kind,
            source: Some(source.into()),
        }
    }

    /// What happened.
    #[must_use]
    pub const fn kind(&self) -> FabricErrorKind {
        self.kind
    }

    /// Whose side it happened on.
    #[must_use]
    pub const fn side(&self) -> Side {
        self.kind.side()
    }

    /// Whether trying again makes sense.
    #[must_use]
    pub const fn retry(&self) -> Retry {
        self.kind.retry()
    }
}

impl fmt::Display for FabricError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.kind.fmt(f)
    }
}

impl Error for FabricError {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        self.source
            .as_deref()
            .map(|source| source as &(dyn Error + 'static))
    }
}

impl From<FabricErrorKind> for FabricError {
    fn from(kind: FabricErrorKind) -> Self {
        Self::new(kind)
    }
}

/// What went wrong between an adapter and weida.
///
/// | Kind | Side | Retry |
/// | --- | --- | --- |
/// | `UnknownRoute`, `Configuration`, `Closed` | us | pointless |
/// | `NotConnected`, `Away` | weida | safe: nothing was sent |
/// | `Timeout` | weida | unsafe: it may have arrived |
/// | `Internal` | us | unsafe |
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, thiserror::Error)]
#[non_exhaustive]
pub enum FabricErrorKind {
    /// No such route in this direction.
    #[error("no such route")]
    UnknownRoute,
    /// There is no connection to the destination now; this message was not sent.
    #[error("the destination is not connected")]
    NotConnected,
    /// The destination as a whole is away; waiting for it is no failed attempt [reconciled R8].
    #[error("the destination is unavailable")]
    Away,
    /// The attempt took longer than its bound.
    #[error("the attempt timed out")]
    Timeout,
    /// The process or this route is ending.
    #[error("the route is closed")]
    Closed,
    /// The configuration forbids it.
    #[error("the configuration does not allow this")]
    Configuration,
    /// A fault of ours.
    #[error("internal error")]
    Internal,
}

impl FabricErrorKind {
    /// Whose side it happens on.
    #[must_use]
    pub const fn side(self) -> Side {
        match self {
            Self::NotConnected | Self::Away | Self::Timeout => Side::Weida,
            Self::UnknownRoute | Self::Closed | Self::Configuration | Self::Internal => Side::Us,
        }
    }

    /// Whether trying again makes sense.
    #[must_use]
    pub const fn retry(self) -> Retry {
        match self {
            Self::NotConnected | Self::Away => Retry::Safe,
            Self::Timeout | Self::Internal => Retry::Unsafe,
            Self::UnknownRoute | Self::Closed | Self::Configuration => Retry::Pointless,
        }
    }
}

/// Whose side an error happened on; a metric and log label.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Side {
    /// The foreign protocol's side.
    Foreign,
    /// The weida side.
    Weida,
    /// This process.
    Us,
}

impl Side {
    /// The label value.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Foreign => "foreign",
            Self::Weida => "weida",
            Self::Us => "us",
        }
    }
}

/// Whether trying again makes sense; a metric and log label.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Retry {
    /// It did not arrive: a second try cannot duplicate.
    Safe,
    /// It may have arrived: a second try may duplicate.
    Unsafe,
    /// A second try ends the same way.
    Pointless,
}

impl Retry {
    /// The label value.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Safe => "safe",
            Self::Unsafe => "unsafe",
            Self::Pointless => "pointless",
        }
    }
}

#[cfg(test)]
mod tests;
