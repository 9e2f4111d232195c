//! The client side of subscriptions: the filters of a subscriber or dish.
//!
//! The endpoint owns its filters and sends them on every new connection, because publishers keep no
//! state across connections.

use std::sync::Arc;

use parking_lot::Mutex;
use weida_core::{Error, Filter, Result};

use crate::connection::{Connection, ConnectionId};
use crate::dispatch::{EndpointHandler, ServedConnection};
use crate::guard::RuntimeGuard;
use crate::pubsub::FilterOptions;
use crate::slot::{ConnectionHook, Dialer, InstallFuture};
use crate::tls::ClientTls;

mod sender;

use sender::{CommandPermit, FilterCommand, SubscriptionSender};

/// The dialer and filters of a subscriber or dish.
pub(super) struct FilterClient {
    pub(super) dialer: Dialer,
    pub(super) filters: Arc<FilterSet>,
}

impl FilterClient {
    /// Creates a client whose messages are delivered to `target`.
    pub(super) fn new(runtime: &RuntimeGuard, tls: ClientTls, target: EndpointHandler) -> Self {
        let filters = Arc::new(FilterSet {
            target,
            max_filters_on_unix: runtime.shared.config.limits.max_subscriptions,
            state: Mutex::default(),
        });
        let hook = Arc::clone(&filters) as Arc<dyn ConnectionHook>;
        let dialer = Dialer::new(&runtime.pool, tls, Some(hook));
        Self { dialer, filters }
    }

    pub(super) async fn subscribe(&self, filter: &str, options: FilterOptions) -> Result<()> {
        self.check_filter_limit()?;
        let has_unix_peer = self.dialer.has_unix_address();
        self.filters.subscribe(filter, options, has_unix_peer).await
    }

    /// Fails if the last remaining peer closed the connection because of too many filters.
    fn check_filter_limit(&self) -> Result<()> {
        match self.dialer.terminal_error() {
            Some(error @ Error::LimitExceeded(_)) => Err(error),
            Some(_) | None => Ok(()),
        }
    }
}

/// The filters of one endpoint and the connections to which they are sent.
pub(super) struct FilterSet {
    /// The handler that receives matching messages.
    target: EndpointHandler,
    /// Maximum number of filters if any publisher is on a Unix socket. The limit is enforced
    /// locally, because a Unix socket cannot carry the close code for too many filters.
    max_filters_on_unix: usize,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    filters: Vec<(Filter, FilterOptions)>,
    senders: Vec<SubscriptionSender>,
}

impl FilterSet {
    /// Subscribes to `filter` on all current and future connections. Repeating a filter replaces
    /// its options. `has_unix_peer` is true if any address is a Unix socket, connected or not.
    async fn subscribe(
        &self,
        filter: &str,
        options: FilterOptions,
        has_unix_peer: bool,
    ) -> Result<()> {
        let filter = filter.parse::<Filter>()?;
        let command = FilterCommand::Subscribe(filter.clone(), options);
        let adds_filter = self.state.lock().adds_filter(&command);
        let result = self.apply_and_send(command, has_unix_peer).await;
        if adds_filter && matches!(result, Err(Error::LimitExceeded(None))) {
            // The header is too large for this publisher. Keeping the filter would fail every
            // reconnect.
            self.apply_and_send(FilterCommand::Unsubscribe(filter), false)
                .await?;
        }
        result
    }

    /// Unsubscribes from `filter` on all connections. Does nothing if it is not subscribed.
    pub(super) async fn unsubscribe(&self, filter: &str) -> Result<()> {
        let filter = filter.parse::<Filter>()?;
        self.apply_and_send(FilterCommand::Unsubscribe(filter), false)
            .await
    }

    /// Sends the cumulative message credit for `filter` on all connections.
    pub(super) async fn grant(&self, filter: &str, limit: u64) -> Result<()> {
        let filter = filter.parse::<Filter>()?;
        self.apply_and_send(FilterCommand::Credit(filter, limit), false)
            .await
    }

    /// Returns the number of filters.
    pub(super) fn filter_count(&self) -> usize {
        self.state.lock().filters.len()
    }

    /// Applies `command` to the filter set, queues it on every connection, and waits until it is
    /// written. Applying and queueing happen under one lock, so cancellation leaves no partial
    /// state and a new connection misses nothing.
    async fn apply_and_send(&self, command: FilterCommand, has_unix_peer: bool) -> Result<()> {
        let mut permits: Vec<(ConnectionId, Option<CommandPermit>)> = Vec::new();
        let written = loop {
            let senders = self.state.lock().senders.clone();
            for sender in senders {
                let id = sender.connection().id();
                if !permits.iter().any(|(known, _)| *known == id) {
                    permits.push((id, sender.reserve().await));
                }
            }
            let mut state = self.state.lock();
            let has_permit = |sender: &SubscriptionSender| {
                permits
                    .iter()
                    .any(|(id, _)| *id == sender.connection().id())
            };
            if !state.senders.iter().all(has_permit) {
                continue;
            }
            let has_unix_peer = has_unix_peer
                || state
                    .senders
                    .iter()
                    .any(SubscriptionSender::lacks_close_reason);
            if has_unix_peer
                && state.filters.len() >= self.max_filters_on_unix
                && state.adds_filter(&command)
            {
                return Err(Error::LimitExceeded(None));
            }
            if !state.apply(&command) {
                return Ok(());
            }
            let permits = permits.into_iter().filter_map(|(_, permit)| permit);
            break permits
                .map(|permit| permit.send(command.clone()))
                .collect::<Vec<_>>();
        };
        let mut result = Ok(());
        for written in written {
            // Only an oversized header is an error here. After a connection loss, the reconnect
            // sends the filters again.
            if let Ok(Err(error @ Error::LimitExceeded(None))) = written.await {
                result = Err(error);
            }
        }
        result
    }
}

impl State {
    /// Returns whether `command` adds a new filter.
    fn adds_filter(&self, command: &FilterCommand) -> bool {
        match command {
            FilterCommand::Subscribe(filter, _) => {
                !self.filters.iter().any(|(existing, _)| existing == filter)
            }
            FilterCommand::Unsubscribe(_) | FilterCommand::Credit(..) => false,
        }
    }

    /// Applies `command` and returns whether it must be sent.
    fn apply(&mut self, command: &FilterCommand) -> bool {
        match command {
            FilterCommand::Subscribe(filter, options) => {
                match self
                    .filters
                    .iter_mut()
                    .find(|(existing, _)| existing == filter)
                {
                    Some((_, existing)) => std::mem::replace(existing, *options) != *options,
                    None => {
                        self.filters.push((filter.clone(), *options));
                        true
                    }
                }
            }
            FilterCommand::Unsubscribe(filter) => {
                let before = self.filters.len();
                self.filters.retain(|(existing, _)| existing != filter);
                self.filters.len() < before
            }
            FilterCommand::Credit(..) => true,
        }
    }

    fn remove(&mut self, connection: &Connection) {
        let matches = |sender: &SubscriptionSender| sender.connection().is_same(connection);
        if let Some(index) = self.senders.iter().position(matches) {
            self.senders.swap_remove(index).close();
        }
    }
}

impl ConnectionHook for FilterSet {
    fn install<'a>(&'a self, connection: &'a ServedConnection, path: &'a str) -> InstallFuture<'a> {
        Box::pin(async move {
            connection.enable_reverse_streams().await?;
            // Wait until a previous subscriber at this path has sent its UNSUBSCRIBE frames.
            let registration = connection
                .table()
                .register_when_free(path, &self.target)
                .await?;
            let sender = SubscriptionSender::start(connection, registration);
            let mut guard = InstallGuard {
                filter_set: self,
                connection: Some(connection),
            };
            let filters = {
                let mut state = self.state.lock();
                if sender.lacks_close_reason() && state.filters.len() > self.max_filters_on_unix {
                    sender.close();
                    return Err(Error::LimitExceeded(None));
                }
                state.senders.push(sender.clone());
                state.filters.clone()
            };
            let mut written = Vec::with_capacity(filters.len());
            for (filter, _) in filters {
                let permit = sender.reserve().await;
                let permit = permit.ok_or_else(|| connection.loss_error())?;
                // Read the filter again: it may have changed while waiting, and that change is
                // already queued.
                let state = self.state.lock();
                let existing = state
                    .filters
                    .iter()
                    .find(|(existing, _)| *existing == filter);
                if let Some((_, options)) = existing {
                    written.push(permit.send(FilterCommand::Subscribe(filter, *options)));
                }
            }
            for written in written {
                match written.await {
                    Ok(written) => written?,
                    Err(_) => return Err(connection.loss_error()),
                }
            }
            guard.connection = None;
            Ok(())
        })
    }

    fn uninstall(&self, connection: &Connection, _path: &str, _live: bool) {
        // The sender's task unsubscribes from all filters, or ends with the connection.
        self.state.lock().remove(connection);
    }

    fn sends_filters(&self) -> bool {
        !self.state.lock().filters.is_empty()
    }

    fn needs_lane(&self) -> bool {
        true
    }
}

/// Guard that undoes a failed or cancelled installation.
struct InstallGuard<'a> {
    filter_set: &'a FilterSet,
    connection: Option<&'a Connection>,
}

impl Drop for InstallGuard<'_> {
    fn drop(&mut self) {
        if let Some(connection) = self.connection {
            self.filter_set.state.lock().remove(connection);
        }
    }
}
