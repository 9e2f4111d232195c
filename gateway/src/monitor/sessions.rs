//! Lists and ends the client sessions of all listeners, and gives each a number that is unique in
//! the process.
//!
//! Each adapter numbers its own sessions below 2^40, and the higher bits identify the adapter.
//! Clients in the [`ClientRegistry`] have numbers above all of those.

use std::collections::HashSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use utoipa::ToSchema;
use weida_engine::Principal;
use weida_engine::adapter::clients::{Client, ClientRegistry};
use weida_engine::adapter::{AnyAdapter, ClientSession, RoleKind};

use super::GatewayState;

/// The number of bits in an adapter's own session numbers.
const SESSION_BITS: u32 = 40;
/// The lowest number of a client in the client registry. The numbers below it suffice for 256
/// adapters.
const REGISTRY_BASE: u64 = 1 << (SESSION_BITS + 8);

/// A client session on a listener.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct SessionInfo {
    /// Session number, assigned by the gateway.
    pub number: u64,
    /// Protocol of the session.
    pub protocol: String,
    /// Listener that the client last connected to.
    pub listener: Option<String>,
    /// Client ID as sent by the client. Not authenticated.
    pub unproved_id: String,
    /// Authenticated principal, or `anonymous`.
    pub principal: String,
    /// Name of the `[[peer]]` with that key.
    pub site: Option<String>,
    /// Remote address. Absent while the client is disconnected.
    pub address: Option<String>,
    /// Whether the client is connected.
    pub connected: bool,
    /// Seconds since the client connected.
    pub for_seconds: Option<u64>,
    /// Seconds since the client left, also while the gateway was stopped. Absent while it is connected.
    pub absent_seconds: Option<u64>,
    /// Seconds since the client last sent data. Some protocols do not count heartbeats.
    pub silent_seconds: Option<u64>,
    /// Messages sent to the client and not yet acknowledged.
    pub in_flight: u64,
    /// Number of subscriptions.
    pub filters: u64,
    /// Messages queued for the client or in flight to it.
    pub queued: u64,
    /// Size of those messages in bytes.
    pub queued_bytes: u64,
    /// Messages that the client has sent in this session, since the gateway started.
    pub sent_messages: u64,
    /// Size of those messages in bytes. Some protocols include their headers.
    pub sent_bytes: u64,
}

impl SessionInfo {
    /// Returns whether the client has been absent for at least `absence`.
    pub(crate) fn is_absent_for(&self, absence: Duration) -> bool {
        self.absent_seconds >= Some(absence.as_secs())
    }

    fn new(base: u64, protocol: &str, session: ClientSession) -> Self {
        let (age, silence) = session.ages.unzip();
        Self {
            number: base + session.number,
            protocol: protocol.to_owned(),
            listener: session.listener,
            site: None,
            unproved_id: session.client_id,
            principal: session.principal,
            address: session.address,
            connected: session.connected,
            for_seconds: age.map(|age| age.as_secs()),
            absent_seconds: session.absence.map(|absence| absence.as_secs()),
            silent_seconds: silence.map(|silence| silence.as_secs()),
            in_flight: session.load.in_flight as u64,
            filters: session.load.filters as u64,
            queued: session.load.queued as u64,
            queued_bytes: session.load.queued_bytes as u64,
            sent_messages: session.sent.messages,
            sent_bytes: session.sent.bytes,
        }
    }
}

fn registered_session(number: u64, client: &dyn Client) -> ClientSession {
    let session = client.session_ref();
    let principal = session
        .principal
        .clone()
        .unwrap_or_else(Principal::anonymous);
    ClientSession {
        number,
        listener: Some(session.listener.to_string()),
        client_id: session.client_id.to_string(),
        principal: principal.to_string(),
        address: session.address.clone(),
        connected: true,
        ages: Some(client.activity().ages(Instant::now())),
        absence: None,
        load: client.load(),
        sent: client.sent(),
    }
}

impl GatewayState {
    /// Adds the registry's clients to the sessions. Later calls have no effect.
    pub fn set_client_registry(&self, registry: ClientRegistry) {
        // The registry counts from 0. The random base prevents a session number from before a
        // restart from referring to a different client afterwards.
        let base = REGISTRY_BASE + u64::from(rand::random::<u32>());
        self.client_registry.get_or_init(|| (registry, base));
    }

    /// Returns all sessions, ordered by number.
    #[must_use]
    pub fn sessions(&self) -> Vec<SessionInfo> {
        let mut sessions = Vec::new();
        for component in self.components().iter() {
            let base = self.session_base(&component.adapter);
            let protocol = component.adapter.protocol;
            let component_sessions = component.handle.sessions().into_iter();
            sessions.extend(
                component_sessions.map(|session| SessionInfo::new(base, protocol, session)),
            );
        }
        if let Some((registry, base)) = self.client_registry.get() {
            sessions.extend(registry.clients().into_iter().map(|(number, client)| {
                SessionInfo::new(
                    *base,
                    client.session_ref().adapter,
                    registered_session(number, &*client),
                )
            }));
        }
        sessions.sort_by_key(|session| session.number);
        // Components of one adapter may share a session table.
        sessions.dedup_by_key(|session| session.number);
        let configured = self.active_config.load();
        let sites = self
            .config()
            .map(|config| config.peer_names())
            .unwrap_or_default();
        for session in &mut sessions {
            session.site = sites.get(&session.principal).cloned();
            if let Some(instance) = session
                .listener
                .as_ref()
                .and_then(|name| configured.listener(name))
            {
                session.protocol = instance.adapter.protocol.to_owned();
            }
        }
        sessions
    }

    /// Returns the subscriptions of a session, in no particular order.
    #[must_use]
    pub fn subscriptions(&self, number: u64) -> Vec<String> {
        if let Some((registry, base)) = self.client_registry.get()
            && let Some(number) = number.checked_sub(*base)
        {
            let client = registry.clients().remove(&number);
            return client.map_or_else(Vec::new, |client| client.subscriptions());
        }
        let local_number = number % (1 << SESSION_BITS);
        let components = self.components();
        components
            .iter()
            .filter(|component| self.session_base(&component.adapter) == number - local_number)
            .map(|component| component.handle.subscriptions(local_number))
            .find(|filters| !filters.is_empty())
            .unwrap_or_default()
    }

    /// Disconnects a session, and with `purge` also deletes it. Returns whether that had an effect.
    #[must_use]
    pub fn end_session(&self, number: u64, purge: bool) -> bool {
        if let Some((registry, base)) = self.client_registry.get()
            && let Some(number) = number.checked_sub(*base)
        {
            return registry
                .clients()
                .get(&number)
                .inspect(|client| client.disconnect())
                .is_some();
        }
        let local_number = number % (1 << SESSION_BITS);
        self.components().iter().any(|component| {
            self.session_base(&component.adapter) == number - local_number
                && component.handle.end_session(local_number, purge)
        })
    }

    /// Deletes those of the sessions `numbers` whose clients are still absent, and have been for at
    /// least `absence`. Returns how many.
    pub(crate) fn delete_absent_sessions(&self, numbers: &[u64], absence: Duration) -> usize {
        let mut deleted = 0;
        for component in self.components().iter() {
            if component.adapter.role != RoleKind::Listener {
                continue;
            }
            let base = self.session_base(&component.adapter);
            let local_numbers = numbers.iter().filter_map(|number| number.checked_sub(base));
            let local_numbers = HashSet::from_iter(local_numbers);
            deleted += (component.handle).delete_absent_sessions(&local_numbers, absence);
        }
        deleted
    }

    /// Returns the offset that is added to an adapter's session numbers. It does not change with a
    /// reload.
    fn session_base(&self, adapter: &AnyAdapter) -> u64 {
        let loaded = self.reloads().loaded();
        let listeners = loaded.input.adapters.iter();
        let listeners = listeners.filter(|known| known.role == RoleKind::Listener);
        (listeners.take_while(|known| *known != adapter).count() as u64) << SESSION_BITS
    }
}
