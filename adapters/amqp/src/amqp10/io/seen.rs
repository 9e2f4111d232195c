//! An open connection as operators see and end it. [gateway 4]

use std::future::pending;
use std::sync::{Arc, Mutex, PoisonError};

use tokio::sync::Notify;
use tokio::time::Instant;
use weida_bridge::SessionRef;
use weida_bridge::roster::{Activity, Client, Listed, Load, Roster};

/// The driver's side; empty until the client has said who it is.
#[derive(Default)]
pub(super) struct Seen(Option<(Arc<Shared>, Listed)>);

#[derive(Debug)]
struct Shared {
    shown: SessionRef,
    activity: Activity,
    load: Mutex<Load>,
    end: Notify,
}

impl Seen {
    pub(super) fn new(roster: &Roster, shown: SessionRef) -> Self {
        let shared = Arc::new(Shared {
            shown,
            activity: Activity::new(Instant::now()),
            load: Mutex::default(),
            end: Notify::new(),
        });
        Self(Some((Arc::clone(&shared), roster.enter(shared))))
    }

    pub(super) fn heard(&self) {
        if let Some((shared, _)) = &self.0 {
            shared.activity.heard(Instant::now());
        }
    }

    pub(super) fn holds(&self, load: Load) {
        if let Some((shared, _)) = &self.0 {
            *shared.load.lock().unwrap_or_else(PoisonError::into_inner) = load;
        }
    }

    /// Waits until an operator ends it. Cancel safe.
    pub(super) async fn ended(&self) {
        match &self.0 {
            Some((shared, _)) => shared.end.notified().await,
            None => pending().await,
        }
    }
}

impl Client for Shared {
    fn shown(&self) -> &SessionRef {
        &self.shown
    }

    fn activity(&self) -> &Activity {
        &self.activity
    }

    fn load(&self) -> Load {
        *self.load.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn end(&self) {
        self.end.notify_one();
    }
}
