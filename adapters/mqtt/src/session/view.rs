//! A session as the admin API shows it.

use std::sync::atomic::Ordering;

use tokio::time::Instant;
use weida_bridge::adapter::ClientSession;
use weida_bridge::roster::Load;

use super::{Attachment, Session};

pub(super) fn of(session: &Session, client: Option<&Attachment>) -> ClientSession {
    let key = session.key();
    let shown = client.map(Attachment::shown);
    let (queued, queued_bytes) = session.outbound().backlog();
    ClientSession {
        number: session.number(),
        listener: shown.map(|shown| shown.listener.to_string()),
        client_id: key.foreign_id.to_string(),
        principal: key.principal.to_string(),
        address: shown.and_then(|shown| shown.address.clone()),
        connected: client.is_some(),
        ages: client.map(|client| client.activity.ages(Instant::now())),
        load: Load {
            filters: session.subscriptions().len(),
            in_flight: client.map_or(0, |client| client.in_flight.load(Ordering::Relaxed)),
            queued,
            queued_bytes,
        },
    }
}
