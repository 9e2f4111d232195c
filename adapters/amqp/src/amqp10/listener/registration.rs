//! Registers an open connection, so that the admin API can list and disconnect it.

use std::future::pending;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;
use weida_engine::SessionRef;
use weida_engine::adapter::clients::{
    Activity, Client, ClientLoad, ClientRegistration, ClientRegistry, Sent, SentCounter,
};

/// The driver's handle to its registry entry. It is empty until the client has sent `open`.
#[derive(Default)]
pub(super) struct Registration(Option<(Arc<ClientEntry>, ClientRegistration)>);

#[derive(Debug)]
struct ClientEntry {
    session: SessionRef,
    activity: Activity,
    sent: SentCounter,
    load: Mutex<ClientLoad>,
    /// The source addresses of the links on which the client receives.
    addresses: Mutex<Vec<String>>,
    disconnect: Notify,
}

impl Registration {
    pub(super) fn new(registry: &ClientRegistry, session: SessionRef) -> Self {
        let entry = Arc::new(ClientEntry {
            session,
            activity: Activity::new(Instant::now()),
            sent: SentCounter::default(),
            load: Mutex::default(),
            addresses: Mutex::default(),
            disconnect: Notify::new(),
        });
        Self(Some((Arc::clone(&entry), registry.register(entry))))
    }

    pub(super) fn record_activity(&self) {
        if let Some((entry, _)) = &self.0 {
            entry.activity.touch(Instant::now());
        }
    }

    pub(super) fn record_message(&self, bytes: usize) {
        if let Some((entry, _)) = &self.0 {
            entry.sent.record(bytes);
        }
    }

    pub(super) fn set_load(&self, load: ClientLoad) {
        if let Some((entry, _)) = &self.0 {
            *entry.load.lock() = load;
        }
    }

    pub(super) fn set_addresses(&self, addresses: Vec<String>) {
        if let Some((entry, _)) = &self.0 {
            *entry.addresses.lock() = addresses;
        }
    }

    /// Waits until an operator disconnects the client. Cancel safe.
    pub(super) async fn disconnect_requested(&self) {
        match &self.0 {
            Some((entry, _)) => entry.disconnect.notified().await,
            None => pending().await,
        }
    }
}

impl Client for ClientEntry {
    fn session_ref(&self) -> &SessionRef {
        &self.session
    }

    fn activity(&self) -> &Activity {
        &self.activity
    }

    fn sent(&self) -> Sent {
        self.sent.get()
    }

    fn load(&self) -> ClientLoad {
        *self.load.lock()
    }

    fn subscriptions(&self) -> Vec<String> {
        self.addresses.lock().clone()
    }

    fn disconnect(&self) {
        self.disconnect.notify_one();
    }
}
