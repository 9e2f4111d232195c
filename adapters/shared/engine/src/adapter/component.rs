//! The runtime side of an adapter: the handle to a running broker connection or listener, its task,
//! and how it handles configuration reloads.

use std::any::Any;
use std::collections::HashSet;
use std::error::Error;
use std::fmt;
use std::future::{Future, ready};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use super::incidents::Incident;
use super::{Adapter, ComponentContext, ComponentSpec};
use crate::config::Bind;
use crate::{BoxFuture, RouteId};
use crate::{Reason, remedy};

/// The handle to a running broker connection or listener. Its [`Task`] does the I/O.
///
/// Every method has a default, and none may block.
pub trait Component: Any + Send + Sync {
    /// Notifies the component that a reload removed it, before its task is stopped. `routes_moved`
    /// is true if no removed route still delivers to it. `next_routes` are all routes of the next
    /// configuration.
    fn removed(&self, _routes_moved: bool, _next_routes: &[RouteId]) {}

    /// Returns the name and the bound address of each listener, with the ports that the system
    /// chose.
    fn local_addresses(&self) -> Vec<(Arc<str>, Bind)> {
        Vec::new()
    }

    /// Returns the sessions that are not in [`ComponentContext::client_registry`].
    fn sessions(&self) -> Vec<ClientSession> {
        Vec::new()
    }

    /// Returns the subscriptions of one of [`sessions`](Self::sessions), in the protocol's syntax.
    fn subscriptions(&self, _number: u64) -> Vec<String> {
        Vec::new()
    }

    /// Disconnects a session, and with `purge` also deletes it. Returns whether it exists.
    fn end_session(&self, _number: u64, _purge: bool) -> bool {
        false
    }

    /// Deletes those of the sessions `numbers` whose clients have been absent for at least `absence`,
    /// and returns how many. A client that connects meanwhile must keep its session.
    fn delete_absent_sessions(&self, _numbers: &HashSet<u64>, _absence: Duration) -> usize {
        0
    }

    /// Returns false while the component cannot write its sessions to the store.
    fn is_persisting(&self) -> bool {
        true
    }

    /// Returns the counts of events that need an operator's attention.
    fn incidents(&self) -> Vec<Incident> {
        Vec::new()
    }

    /// Returns how many messages a listener has taken from clients or sent to them. Only a listener
    /// whose clients exchange messages without a route needs this.
    fn messages_served(&self, _listener: &str) -> Option<u64> {
        None
    }

    /// Returns the name of each listener with the topics that it has acknowledged and discarded since
    /// the last call, because no route or subscriber takes them.
    fn take_unmatched_topics(&self) -> Vec<(Arc<str>, HashSet<Box<str>>)> {
        Vec::new()
    }

    /// Runs at the start of a shutdown, while the routes still take messages.
    fn before_drain(&self) -> BoxFuture<'_, ()> {
        Box::pin(ready(()))
    }

    /// Updates the gauges that are computed on demand, before a scrape.
    fn refresh_metrics(&self) {}
}

/// A [`Component`] of the adapter `A`, and how it handles a reload.
///
/// By default it restarts whenever it changes, as `()` does.
pub trait Reloadable<A: Adapter>: Component {
    /// Decides whether the component applies a reload in place or restarts. This must not block.
    ///
    /// The gateway calls this repeatedly, until no component adds a route to
    /// [`ReloadPlan::recreated_routes`]. A restart adds all routes of the component.
    fn plan_reload(&self, plan: &mut ReloadPlan<'_, A>) -> Reload {
        if plan.is_unchanged() {
            Reload::InPlace
        } else {
            Reload::Restart
        }
    }

    /// Prepares an in-place reload, which includes reading certificates again.
    ///
    /// `cx` provides the source and sink handles of the next configuration. This runs on a thread
    /// that may block on files. Dropping the result must change nothing.
    ///
    /// # Errors
    /// An error rejects the whole reload.
    fn prepare_reload(
        &self,
        _plan: &ReloadPlan<'_, A>,
        _cx: ComponentContext,
    ) -> impl Future<Output = Result<Option<Box<dyn PreparedReload>>, ComponentError>> + Send {
        ready(Ok(None))
    }
}

impl Component for () {}
impl<A: Adapter> Reloadable<A> for () {}

/// How a component applies a configuration reload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reload {
    /// The component keeps running, and applies any change through [`Reloadable::prepare_reload`].
    InPlace,
    /// The component is stopped and replaced.
    Restart,
}

/// The change that a reload makes to one component.
pub struct ReloadPlan<'a, A: Adapter> {
    /// The active configuration.
    pub current: &'a ComponentSpec<A>,
    /// The next configuration.
    pub next: &'a ComponentSpec<A>,
    /// The routes whose source and sink handles the reload replaces, so that they must be taken
    /// again from the next context. A component adds the routes for which it needs new handles.
    pub recreated_routes: &'a mut HashSet<RouteId>,
}

impl<A: Adapter> ReloadPlan<'_, A> {
    /// Returns whether the configuration is the same and all route handles stay valid.
    #[must_use]
    pub fn is_unchanged(&self) -> bool {
        self.current == self.next
            && !self
                .next
                .routes()
                .any(|id| self.recreated_routes.contains(id))
    }
}

impl<A: Adapter> fmt::Debug for ReloadPlan<'_, A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("ReloadPlan")
            .field(&self.recreated_routes)
            .finish_non_exhaustive()
    }
}

/// The second phase of an in-place reload. It cannot fail.
pub trait PreparedReload: Send {
    /// Runs after all components are prepared, and before the next routes become active.
    fn before_routes(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(ready(()))
    }

    /// Applies the change, after the next routes have become active.
    fn commit(self: Box<Self>) -> BoxFuture<'static, ()>;
}

impl<F: FnOnce() + Send> PreparedReload for F {
    fn commit(self: Box<Self>) -> BoxFuture<'static, ()> {
        self();
        Box::pin(ready(()))
    }
}

type Run =
    Box<dyn FnOnce(CancellationToken) -> BoxFuture<'static, Result<(), ComponentError>> + Send>;

/// The work of a component. Nothing happens until the gateway runs it.
pub struct Task(BoxFuture<'static, Result<Run, ComponentError>>);

impl Task {
    /// Creates a task that serves until its token is cancelled, finishes what is in flight within
    /// [`drain_timeout`](super::GatewaySettings::drain_timeout), and returns.
    ///
    /// A task that returns before it is cancelled ends the process.
    pub fn new<F>(run: impl FnOnce(CancellationToken) -> F + Send + 'static) -> Self
    where
        F: Future<Output = Result<(), ComponentError>> + Send + 'static,
    {
        let run: Run = Box::new(|shutdown| Box::pin(run(shutdown)));
        Self(Box::pin(ready(Ok(run))))
    }

    /// Creates a task that first awaits `open`. Use this for resources that the replaced component
    /// must release first, such as a Unix socket.
    ///
    /// A failure ends the first start of a configuration. Otherwise the gateway builds the
    /// component again until it opens.
    pub fn after(
        open: impl Future<Output = Result<Self, ComponentError>> + Send + 'static,
    ) -> Self {
        Self(Box::pin(async move { open.await?.0.await }))
    }

    /// Awaits the future that was passed to [`after`](Self::after), if there is one.
    ///
    /// # Errors
    /// Returns the error of that future.
    pub async fn open(self) -> Result<Self, ComponentError> {
        let run = self.0.await?;
        Ok(Self(Box::pin(ready(Ok(run)))))
    }

    /// Runs the task to its end.
    ///
    /// # Errors
    /// Returns the error with which the task ended.
    ///
    /// # Cancel safety
    /// Dropping the future stops the component without finishing what is in flight.
    pub async fn run(self, shutdown: CancellationToken) -> Result<(), ComponentError> {
        self.0.await?(shutdown).await
    }
}

impl fmt::Debug for Task {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Task").finish_non_exhaustive()
    }
}

/// A failure of an adapter, in the form in which the operator sees it.
///
/// Any error type converts into it, so `?` works in adapters.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ComponentError {
    /// A description of the failure.
    pub message: String,
    /// A suggested fix.
    pub help: Option<String>,
    /// The configuration key that the error concerns, such as `listener.devices.bind`.
    pub key: Option<String>,
    /// Whether the change needs a restart of the gateway, because a reload cannot apply it.
    pub needs_restart: bool,
    /// Whether the gateway must not start, even though its configuration has run before.
    pub stops_start: bool,
}

impl ComponentError {
    /// Creates an error with the given description.
    pub fn new(message: impl Into<String>) -> Self {
        Self {
            message: message.into(),
            help: None,
            key: None,
            needs_restart: false,
            stops_start: false,
        }
    }

    /// Creates an error whose help is the remedy of `reason`.
    #[must_use]
    pub fn from_reason(reason: &Reason) -> Self {
        Self {
            help: reason.remedy().map(str::to_owned),
            ..Self::new(&**reason)
        }
    }

    /// Creates the error of a listener that cannot bind its address.
    pub fn bind_failed(listener: &str, message: String, cause: io::ErrorKind) -> Self {
        let reason = Reason::from(message).or_remedy(remedy::for_bind(cause));
        Self::from_reason(&reason).with_key(format!("listener.{listener}.bind"))
    }

    /// Returns the description, with the help as its remedy.
    #[must_use]
    pub fn to_reason(&self) -> Reason {
        let reason = Reason::from(self.message.clone());
        match &self.help {
            Some(help) => reason.with_remedy(help.clone()),
            None => reason,
        }
    }

    /// Creates the error for a change of `key` that needs a restart of the gateway.
    pub fn needs_restart(key: impl Into<String>, reason: &str) -> Self {
        let key = key.into();
        Self {
            needs_restart: true,
            ..Self::new(format!("`{key}` changes only with a restart: {reason}"))
                .with_help("restart the gateway, or undo the change")
                .with_key(key)
        }
    }

    /// Marks an error of the store, which [stops the start](Self::stops_start).
    #[must_use]
    pub const fn of_store(mut self) -> Self {
        self.stops_start = true;
        self
    }

    /// Adds a suggested fix.
    #[must_use]
    pub fn with_help(mut self, help: impl Into<String>) -> Self {
        self.help = Some(help.into());
        self
    }

    /// Adds the key that the error concerns.
    #[must_use]
    pub fn with_key(mut self, key: impl Into<String>) -> Self {
        self.key = Some(key.into());
        self
    }
}

impl<E: Error> From<E> for ComponentError {
    fn from(error: E) -> Self {
        let mut message = error.to_string();
        for cause in std::iter::successors(error.source(), |&cause| cause.source()) {
            let cause = cause.to_string();
            // Some errors already include their cause.
            if !message.contains(&cause) {
                message = format!("{message}: {cause}");
            }
        }
        Self::new(message)
    }
}

impl fmt::Display for ComponentError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)?;
        self.help.iter().try_for_each(|help| write!(f, "; {help}"))
    }
}

/// A client's session, as the admin API shows it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ClientSession {
    /// A number below 2^40 that identifies the session among those of its adapter.
    pub number: u64,
    /// The listener that the client last connected to.
    pub listener: Option<String>,
    /// The ID that the client sent. It is not authenticated.
    pub client_id: String,
    /// The authenticated principal, or `anonymous`.
    pub principal: String,
    /// The remote address.
    pub address: Option<String>,
    /// Whether the client is connected.
    pub connected: bool,
    /// The time since the client connected, and since it last sent data.
    pub ages: Option<(Duration, Duration)>,
    /// The time since the client left, if it is not connected.
    pub absence: Option<Duration>,
    /// The client's subscription and message counts.
    pub load: crate::adapter::clients::ClientLoad,
    /// What the client has sent in this session.
    pub sent: crate::adapter::clients::Sent,
}
