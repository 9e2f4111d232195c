//! Tracks which connection owns each link. A link is identified by its owner, name and direction,
//! and a second attach steals it from the first. [AMQP10 2.6.1]

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::rows::LinkKey;

/// The links that are attached at one listener.
#[derive(Debug, Default)]
pub(crate) struct Attachments(Mutex<HashMap<LinkKey, Arc<AttachmentState>>>);

/// The shared state of one attached link.
#[derive(Debug)]
struct AttachmentState {
    /// The address of the connection that requested a takeover.
    takeover_by: OnceLock<SocketAddr>,
    /// Notifies the owning connection of a takeover request.
    takeover_notify: Arc<Notify>,
    /// Cancelled when the link is released.
    released: CancellationToken,
}

/// Exclusive ownership of a link, released on drop.
#[derive(Debug)]
pub(crate) struct Attachment {
    attachments: Arc<Attachments>,
    key: LinkKey,
    state: Arc<AttachmentState>,
}

impl Attachments {
    /// Acquires a link, and waits for its current owner to release it. `takeover_notify` is
    /// notified when another connection requests the link in turn.
    pub(crate) async fn acquire(
        self: &Arc<Self>,
        key: LinkKey,
        takeover_notify: &Arc<Notify>,
        peer_addr: SocketAddr,
    ) -> Attachment {
        loop {
            let older = match self.0.lock().entry(key) {
                Entry::Occupied(older) => Arc::clone(older.get()),
                Entry::Vacant(vacant) => {
                    let state = vacant.insert(Arc::new(AttachmentState {
                        takeover_by: OnceLock::new(),
                        takeover_notify: Arc::clone(takeover_notify),
                        released: CancellationToken::new(),
                    }));
                    return Attachment {
                        attachments: Arc::clone(self),
                        key,
                        state: Arc::clone(state),
                    };
                }
            };
            // Only the first requester is recorded.
            let _: Result<(), SocketAddr> = older.takeover_by.set(peer_addr);
            older.takeover_notify.notify_one();
            older.released.cancelled().await;
        }
    }
}

impl Attachment {
    /// Returns the address of the connection that requested a takeover, if any.
    pub(crate) fn takeover_by(&self) -> Option<SocketAddr> {
        self.state.takeover_by.get().copied()
    }
}

impl Drop for Attachment {
    fn drop(&mut self) {
        self.attachments.0.lock().remove(&self.key);
        self.state.released.cancel();
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use weida_engine::Principal;

    use super::*;
    use crate::amqp10::codec::Role;

    #[tokio::test]
    async fn takeover_completes_when_the_owner_releases_the_link() {
        let attachments = Arc::new(Attachments::default());
        let key = LinkKey::new("amqp", &Principal::user("ann"), "c", "l", Role::Receiver);
        let one = Arc::new(Notify::new());
        let other = Arc::new(Notify::new());
        let peer_addr = SocketAddr::from(([127, 0, 0, 1], 7));
        let older = attachments
            .acquire(key, &one, peer_addr)
            .now_or_never()
            .unwrap();
        assert_eq!(older.takeover_by(), None);
        let mut newer = Box::pin(attachments.acquire(key, &other, peer_addr));
        assert!((&mut newer).now_or_never().is_none());
        one.notified().await;
        assert_eq!(older.takeover_by(), Some(peer_addr));
        drop(older);
        let newer = newer.await;
        assert_eq!(newer.takeover_by(), None);
        drop(newer);
        assert!(attachments.0.lock().is_empty());
    }
}
