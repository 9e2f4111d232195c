//! The login that a connection keeps between its requests.

use std::sync::{Arc, Weak};

use tokio_util::sync::CancellationToken;
use weida_engine::SessionRef;
use weida_engine::access::acl::Permissions;
use weida_engine::access::auth::Registration;
use weida_engine::adapter::clients::{
    Activity, Client, ClientLoad, ClientRegistration, Sent, SentCounter,
};

use super::server::{SessionSlot, Settings};
use crate::routes::topic::Filter;

/// A client that has logged in and may publish somewhere.
#[derive(Debug)]
pub(super) struct Session {
    pub(super) permissions: Permissions<Filter>,
    pub(super) client: Arc<HttpClient>,
    pub(super) slot: SessionSlot,
    /// The field and the configuration that the login is valid for.
    pub(super) authorization: Option<Box<[u8]>>,
    pub(super) settings: Weak<Settings>,
    pub(super) _guards: SessionGuards,
}

pub(super) struct SessionGuards {
    pub(super) _revocation: Registration,
    pub(super) _listing: ClientRegistration,
}

impl std::fmt::Debug for SessionGuards {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SessionGuards").finish_non_exhaustive()
    }
}

/// A session as the admin API sees it.
#[derive(Debug)]
pub(super) struct HttpClient {
    pub(super) reference: Arc<SessionRef>,
    pub(super) activity: Activity,
    pub(super) sent: SentCounter,
    pub(super) revoked: CancellationToken,
}

impl Client for HttpClient {
    fn session_ref(&self) -> &SessionRef {
        &self.reference
    }

    fn activity(&self) -> &Activity {
        &self.activity
    }

    fn sent(&self) -> Sent {
        self.sent.get()
    }

    fn load(&self) -> ClientLoad {
        ClientLoad::default()
    }

    fn disconnect(&self) {
        self.revoked.cancel();
    }
}
