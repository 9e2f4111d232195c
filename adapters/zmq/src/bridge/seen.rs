//! A connection of a listener as operators see and end it. [gateway 4]

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use weida_bridge::SessionRef;
use weida_bridge::roster::{Activity, Client, Load};

use super::station::Known;
use crate::context::lock;
use crate::core::PeerKey;
use crate::engine::Shared;

pub(super) struct Seen {
    pub(super) known: Arc<Known>,
    pub(super) socket: Arc<Shared>,
    pub(super) key: PeerKey,
}

impl Client for Seen {
    fn shown(&self) -> &SessionRef {
        &self.known.session
    }

    fn activity(&self) -> &Activity {
        &self.known.activity
    }

    fn load(&self) -> Load {
        let held = lock(&self.socket.core).held_for(self.key);
        let (filters, queued, queued_bytes) = held.unwrap_or_default();
        // Nobody answers for a message here.
        Load {
            filters,
            in_flight: 0,
            queued,
            queued_bytes,
        }
    }

    fn end(&self) {
        let mut core = lock(&self.socket.core);
        let _: Result<bool, _> =
            core.refuse(self.key, "disconnected by an operator", Duration::ZERO); // or gone already
    }
}

impl fmt::Debug for Seen {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("PeerClient").field(&self.key).finish()
    }
}
