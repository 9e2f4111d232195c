//! Maps paths to endpoints.
//!
//! A listener has one table, shared by all its bindings. Each dialed connection also has one, in
//! which subscribers register the path on which they receive. Paths are compared as bytes, without
//! prefixes or wildcards.

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{Mutex, RwLock};
use tokio_util::sync::CancellationToken;
use weida_core::{Error, Result};
use weida_protocol::SubscriptionHeader;

use super::delivery::PendingDelivery;
use super::incoming::Incoming;
use super::pair_slot::PairSlot;
use crate::connection::Connection;
use crate::pubsub::{SubscribeOutcome, SubscriptionRegistry};
use crate::queue::EndpointQueue;
use crate::radio::DishInbox;
use crate::transfer::{IncomingRequest, IncomingTransfer};

/// The endpoint registered at a path.
#[derive(Clone)]
pub(crate) enum EndpointHandler {
    /// Receives requests.
    Replier(Arc<EndpointQueue<IncomingRequest>>),
    /// Receives one-way transfers, for a puller or a subscriber.
    Puller(Arc<EndpointQueue<IncomingTransfer>>),
    /// Receives one-way transfers from one connection at a time.
    Pair(Arc<PairSlot>),
    /// Receives radio segments, as streams or datagrams.
    Dish(Arc<DishInbox>),
    /// A publisher or radio, which only sends.
    Publisher,
    /// A raw acceptor, which receives one-way transfers, requests, flows and subscription events.
    Raw(Arc<EndpointQueue<Incoming>>),
}

/// The endpoints at one path.
#[derive(Default)]
struct Endpoints {
    handler: Option<EndpointHandler>,
    /// The number of the registration that has set `handler`.
    owner: u64,
    /// Whether the next registration replaces `handler`.
    is_replaceable: bool,
    /// Whether the path has a publisher that leaves `handler` to an endpoint that receives.
    has_shared_publisher: bool,
}

static NEXT_REGISTRATION: AtomicU64 = AtomicU64::new(0);

/// The endpoints and subscriptions of a listener or a dialed connection.
pub(crate) struct EndpointTable {
    handlers: RwLock<HashMap<Box<str>, Endpoints>>,
    /// `None` on a dialed connection, which cannot publish.
    registry: Option<Arc<SubscriptionRegistry>>,
    /// Paths that are about to be unregistered. Each token is cancelled when that has happened.
    closing: Mutex<HashMap<Box<str>, CancellationToken>>,
}

impl EndpointTable {
    /// Creates the table of a listener.
    pub(crate) fn for_listener(registry: Arc<SubscriptionRegistry>) -> Arc<Self> {
        Arc::new(Self {
            handlers: RwLock::default(),
            registry: Some(registry),
            closing: Mutex::default(),
        })
    }

    /// Creates the table of a dialed connection.
    pub(crate) fn for_dialed() -> Arc<Self> {
        Arc::new(Self {
            handlers: RwLock::default(),
            registry: None,
            closing: Mutex::default(),
        })
    }

    /// Returns the endpoint that decides on a transfer to `path`.
    pub(crate) fn get(&self, path: &str) -> Option<EndpointHandler> {
        let paths = self.handlers.read();
        let handler = paths.get(path)?.handler.clone();
        Some(handler.unwrap_or(EndpointHandler::Publisher))
    }

    /// Returns whether a publisher or a radio is registered at `path`.
    pub(crate) fn has_publisher(&self, path: &str) -> bool {
        self.handlers.read().get(path).is_some_and(|endpoints| {
            endpoints.has_shared_publisher
                || matches!(endpoints.handler, Some(EndpointHandler::Publisher))
        })
    }

    /// Registers `handler` at `path` until the returned guard is dropped.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidEndpointPath`] for an invalid path and [`Error::AlreadyRegistered`]
    /// for one in use.
    pub(crate) fn register(
        self: &Arc<Self>,
        path: &str,
        handler: EndpointHandler,
    ) -> Result<PathRegistration> {
        weida_core::validate_endpoint_path(path)?;
        let mut paths = self.handlers.write();
        let endpoints = paths.entry(path.into()).or_default();
        let is_taken = endpoints.handler.is_some() && !endpoints.is_replaceable;
        let publishes = matches!(handler, EndpointHandler::Publisher);
        if is_taken || (endpoints.has_shared_publisher && publishes) {
            return Err(Error::AlreadyRegistered);
        }
        endpoints.handler = Some(handler);
        endpoints.owner = NEXT_REGISTRATION.fetch_add(1, Ordering::Relaxed);
        endpoints.is_replaceable = false;
        Ok(PathRegistration {
            table: Arc::clone(self),
            path: path.into(),
            number: Some(endpoints.owner),
        })
    }

    /// Lets the next registration at `path` replace the current one, unless that is a publisher.
    pub(crate) fn allow_replacement(&self, path: &str) {
        if let Some(endpoints) = self.handlers.write().get_mut(path) {
            endpoints.is_replaceable =
                !matches!(endpoints.handler, Some(EndpointHandler::Publisher));
        }
    }

    /// Like [`EndpointTable::register`], for a publisher beside which the path may have an endpoint
    /// that receives.
    ///
    /// # Errors
    ///
    /// Same as [`EndpointTable::register`].
    pub(crate) fn register_shared_publisher(
        self: &Arc<Self>,
        path: &str,
    ) -> Result<PathRegistration> {
        weida_core::validate_endpoint_path(path)?;
        let mut paths = self.handlers.write();
        let endpoints = paths.entry(path.into()).or_default();
        let has_publisher = matches!(endpoints.handler, Some(EndpointHandler::Publisher));
        if endpoints.has_shared_publisher || has_publisher {
            return Err(Error::AlreadyRegistered);
        }
        endpoints.has_shared_publisher = true;
        Ok(PathRegistration {
            table: Arc::clone(self),
            path: path.into(),
            number: None,
        })
    }

    /// Like [`EndpointTable::register`], but waits if the current registration is about to be
    /// dropped.
    ///
    /// # Errors
    ///
    /// Same as [`EndpointTable::register`].
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub(crate) async fn register_when_free(
        self: &Arc<Self>,
        path: &str,
        handler: &EndpointHandler,
    ) -> Result<PathRegistration> {
        let mut retried = false;
        loop {
            match self.register(path, handler.clone()) {
                Err(Error::AlreadyRegistered) => match self.closing_token(path) {
                    Some(token) => token.cancelled_owned().await,
                    None if retried => return Err(Error::AlreadyRegistered),
                    // The registration may have been dropped between the two lookups, so retry
                    // once.
                    None => retried = true,
                },
                registration => return registration,
            }
        }
    }

    /// If `path` is about to be unregistered, returns a token that is cancelled when it is.
    fn closing_token(&self, path: &str) -> Option<CancellationToken> {
        let closing = self.closing.lock();
        closing.get(path).cloned()
    }

    /// Refuses the requests that no replier has accepted yet.
    pub(crate) fn refuse_queued_requests(&self) {
        for endpoints in self.handlers.read().values() {
            if let Some(EndpointHandler::Replier(queue)) = &endpoints.handler {
                std::iter::from_fn(|| queue.try_pop())
                    .for_each(IncomingRequest::refuse_for_shutdown);
            }
        }
    }

    /// Returns the subscription registry, or `None` on a dialed connection.
    pub(crate) fn registry(&self) -> Option<&Arc<SubscriptionRegistry>> {
        self.registry.as_ref()
    }

    /// Returns the number of filters that `connection` has subscribed to, across all paths.
    pub(crate) fn filter_count(&self, connection: &Connection) -> usize {
        self.registry()
            .map_or(0, |registry| registry.filters_of(connection.id()))
    }

    /// Records a SUBSCRIBE with a valid filter.
    pub(crate) fn subscribe(
        &self,
        connection: &Connection,
        header: &SubscriptionHeader<'_>,
    ) -> SubscribeOutcome {
        match &self.registry {
            Some(registry) => registry.subscribe(connection, header),
            None => SubscribeOutcome::Ignored,
        }
    }

    /// Removes a subscription and returns whether it existed.
    pub(crate) fn unsubscribe(&self, connection: &Connection, path: &str, filter: &str) -> bool {
        self.registry
            .as_ref()
            .is_some_and(|registry| registry.unsubscribe(connection, path, filter))
    }

    /// Removes all subscriptions of `connection` and notifies raw acceptors. Returns the
    /// notifications that must wait for queue capacity.
    pub(crate) fn connection_closed(&self, connection: &Connection) -> Vec<PendingDelivery> {
        let Some(registry) = &self.registry else {
            return Vec::new();
        };
        let notify = |path: Box<str>| {
            let Some(EndpointHandler::Raw(queue)) = self.get(&path) else {
                return None;
            };
            queue.offer(Incoming::Unsubscribed {
                id: connection.id().into(),
                filter: None,
            })
        };
        let paths = registry.connection_closed(connection).into_iter();
        paths.filter_map(notify).collect()
    }
}

impl fmt::Debug for EndpointTable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EndpointTable").finish_non_exhaustive()
    }
}

/// Guard for a registered path. Dropping it unregisters the path.
#[derive(Debug)]
pub(crate) struct PathRegistration {
    table: Arc<EndpointTable>,
    path: Arc<str>,
    /// See [`Endpoints::owner`]. `None` for a shared publisher.
    number: Option<u64>,
}

impl PathRegistration {
    pub(crate) fn path(&self) -> &Arc<str> {
        &self.path
    }

    /// Marks the registration as about to be dropped, so that [`EndpointTable::register_when_free`]
    /// waits for it.
    pub(crate) fn mark_closing(&self) {
        self.table
            .closing
            .lock()
            .insert((*self.path).into(), CancellationToken::new());
    }
}

impl Drop for PathRegistration {
    fn drop(&mut self) {
        let mut paths = self.table.handlers.write();
        if let Some(endpoints) = paths.get_mut(&*self.path) {
            match self.number {
                None => endpoints.has_shared_publisher = false,
                Some(number) if number == endpoints.owner => endpoints.handler = None,
                // Another endpoint has replaced this one.
                Some(_) => {}
            }
            if endpoints.handler.is_none() && !endpoints.has_shared_publisher {
                paths.remove(&*self.path);
            }
        }
        drop(paths);
        let token = self.table.closing.lock().remove(&*self.path);
        if let Some(token) = token {
            token.cancel();
        }
    }
}
