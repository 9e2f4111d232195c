//! What an operator is shown of a session.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::Instant;
use weida_bridge::Principal;

use super::{Attachment, Session};

/// One session, now. What its client calls itself is a claim.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SessionView {
    /// Its number in this process.
    pub number: u64,
    /// Where its client is connected; nothing while it is away.
    pub listener: Option<Arc<str>>,
    /// The ClientID.
    pub client_id: Arc<str>,
    /// Who its client proved to be.
    pub principal: Principal,
    /// Where its client is.
    pub address: Option<String>,
    /// How long its client has been there, and how long silent.
    pub ages: Option<(Duration, Duration)>,
    /// Messages that its client was sent and has not acknowledged.
    pub in_flight: usize,
    /// Filters that it holds.
    pub filters: usize,
    /// Messages that wait for it or are on their way to it.
    pub queued: usize,
    /// Their bytes.
    pub queued_bytes: usize,
}

impl SessionView {
    pub(super) fn of(session: &Session, client: Option<&Attachment>) -> Self {
        let key = session.key();
        let shown = client.map(Attachment::shown);
        let (queued, queued_bytes) = session.outbound().backlog();
        Self {
            number: session.number(),
            listener: shown.map(|it| Arc::clone(&it.listener)),
            client_id: Arc::clone(&key.foreign_id),
            principal: key.principal.clone(),
            address: shown.and_then(|it| it.address.clone()),
            ages: client.map(|it| it.activity.ages(Instant::now())),
            in_flight: client.map_or(0, |it| it.in_flight.load(Ordering::Relaxed)),
            filters: session.subscriptions().len(),
            queued,
            queued_bytes,
        }
    }
}
