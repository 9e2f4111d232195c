//! Sessions of foreign clients, as operators are shown them.

use serde::Serialize;
use tokio::time::Instant;
use utoipa::ToSchema;
use weida_bridge::Principal;
use weida_bridge::roster::{Client, Roster};

use super::State;

/// Numbers below this are those of sessions that may outlive their connections.
const FIRST_CLIENT: u64 = 1 << 44;

/// A client session on a listener.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, ToSchema)]
pub struct SessionInfo {
    /// Session number, assigned by the gateway.
    pub number: u64,
    /// Protocol of the session.
    pub protocol: String,
    /// Listener that the client last connected to.
    pub listener: Option<String>,
    /// Tenant that owns the listener.
    pub tenant: Option<String>,
    /// Client ID as sent by the client. Not authenticated.
    pub unproved_id: String,
    /// Authenticated principal, or `anonymous`.
    pub principal: String,
    /// Remote address. Absent while the client is disconnected.
    pub address: Option<String>,
    /// Whether the client is connected.
    pub connected: bool,
    /// Seconds since the client connected.
    pub for_seconds: Option<u64>,
    /// Seconds since the client last sent data, not counting ZeroMQ heartbeats.
    pub silent_seconds: Option<u64>,
    /// Messages sent to the client and not yet acknowledged.
    pub in_flight: u64,
    /// Number of subscriptions.
    pub filters: u64,
    /// Messages queued for the client or in flight to it.
    pub queued: u64,
    /// Size of those messages in bytes.
    pub queued_bytes: u64,
}

impl SessionInfo {
    fn of(number: u64, client: &dyn Client) -> Self {
        let (shown, load) = (client.shown(), client.load());
        let (age, silence) = client.activity().ages(Instant::now());
        let principal = shown.principal.clone().unwrap_or_else(Principal::anonymous);
        Self {
            number,
            // As `protocol` of its listener.
            protocol: shown.adapter.replace("amqp", "amqp10"),
            listener: Some(shown.listener.to_string()),
            tenant: None,
            unproved_id: shown.foreign.to_string(),
            principal: principal.to_string(),
            address: shown.address.clone(),
            connected: true,
            for_seconds: Some(age.as_secs()),
            silent_seconds: Some(silence.as_secs()),
            in_flight: load.in_flight as u64,
            filters: load.filters as u64,
            queued: load.queued as u64,
            queued_bytes: load.queued_bytes as u64,
        }
    }
}

impl State {
    /// Shows these clients among the sessions, and lets operators end them.
    pub(crate) fn show_clients(&self, roster: Roster) {
        // A number from before a restart must not be somebody else's.
        let first = FIRST_CLIENT + u64::from(rand::random::<u32>());
        let listed = roster.clone();
        self.add_sessions(move || {
            let clients = listed.clients().into_iter();
            clients
                .map(|(at, it)| SessionInfo::of(first + at, &*it))
                .collect()
        });
        self.add_end_sessions(move |number, _purge| {
            let client = number
                .checked_sub(first)
                .and_then(|at| roster.clients().remove(&at));
            client.map(|it| it.end()).is_some().into()
        });
    }
}
