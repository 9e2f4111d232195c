//! Finds out whether a broker allows an added session beside the first one.
//!
//! A broker may replace the client ID with the user name, as Mosquitto does with
//! `use_username_as_clientid`. Two connections with one login then take each other over. An added
//! session therefore connects for the first time while the first session is connected, and reads
//! nothing until it is clear that the first has survived.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use weida_net::DisconnectKind;

/// How long after our CONNACK the first session may notice that it was taken over.
const TAKEOVER_DELAY: Duration = Duration::from_millis(500);

/// A takeover this soon after a trial repeats it. The first session may not have been reading.
const PROBATION: Duration = Duration::from_secs(60);

/// The trials of an added session.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(super) enum TrialState {
    /// A trial is needed, unless the session has subscriptions from an earlier process.
    #[default]
    Untried,
    Due,
    /// The last trial ended the first session's connection, which may be a coincidence.
    Suspected,
    Passed(Instant),
}

impl TrialState {
    /// Records the end of the added session's connection.
    pub(super) fn disconnected(&mut self, kind: DisconnectKind) {
        if may_be_takeover(kind) && matches!(self, Self::Passed(at) if at.elapsed() < PROBATION) {
            *self = Self::Due;
        }
    }
}

const fn may_be_takeover(kind: DisconnectKind) -> bool {
    matches!(kind, DisconnectKind::Lost | DisconnectKind::TakenOver)
}

/// The state of the first session's connection.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct FirstSession {
    is_connected: bool,
    /// The number of connections that ended in the way that a takeover ends them.
    losses: u64,
}

impl FirstSession {
    pub(super) const fn connected(&mut self) {
        self.is_connected = true;
    }

    pub(super) fn disconnected(&mut self, kind: DisconnectKind) {
        self.is_connected = false;
        if may_be_takeover(kind) {
            self.losses += 1;
        }
    }
}

/// What an added session's connection did to the first session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TrialResult {
    Coexists,
    TookOver,
    /// The first session disconnected for another reason.
    Unknown,
}

/// An observation of the first session, from before an added session's CONNECT.
pub(super) struct Trial {
    first: watch::Receiver<FirstSession>,
    losses: u64,
}

impl Trial {
    /// Waits until the first session is connected. Cancel safe.
    pub(super) async fn start(mut first: watch::Receiver<FirstSession>) -> Self {
        let connected = first.wait_for(|first| first.is_connected).await;
        let losses = connected.map_or(0, |first| first.losses);
        Self { first, losses }
    }

    /// Returns the result. Call it after the added session's CONNACK.
    pub(super) async fn finish(mut self) -> TrialResult {
        match timeout(TAKEOVER_DELAY, self.first.changed()).await {
            Err(_elapsed) => TrialResult::Coexists,
            Ok(_) if self.first.borrow().losses > self.losses => TrialResult::TookOver,
            Ok(_) => TrialResult::Unknown,
        }
    }
}
