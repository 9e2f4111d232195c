//! Converts a session to the `ClientSession` that the admin API lists.

use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::Instant;
use weida_engine::adapter::ClientSession;
use weida_engine::adapter::clients::ClientLoad;

use super::{ConnectionHandle, Session};

pub(super) fn to_client_session(
    session: &Session,
    client: Option<&ConnectionHandle>,
    absence: Option<Duration>,
) -> ClientSession {
    let key = session.key();
    let login = session.login();
    let (queued, queued_bytes) = session.outbound().backlog();
    ClientSession {
        number: session.number(),
        listener: login
            .as_ref()
            .map(|login| login.session_ref.listener.to_string()),
        client_id: key.client_id.to_string(),
        principal: login.map_or_else(
            || key.principal.to_string(),
            |login| login.identity.principal().to_string(),
        ),
        address: client.and_then(|client| client.session_ref().address.clone()),
        connected: client.is_some(),
        ages: client.map(|client| client.activity.ages(Instant::now())),
        absence,
        load: ClientLoad {
            filters: session.subscriptions().len(),
            in_flight: client.map_or(0, |client| client.in_flight.load(Ordering::Relaxed)),
            queued,
            queued_bytes,
        },
        sent: session.sent.get(),
    }
}
