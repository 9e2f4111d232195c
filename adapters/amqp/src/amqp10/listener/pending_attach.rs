//! Acquires a link before the response to its `attach` is sent: waits until the link's previous
//! connection releases it, then loads its stored messages.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::sync::Notify;
use tokio::time::timeout;
use weida_engine::metrics::RefusedCause;
use weida_engine::{BoxFuture, Principal};

use super::attach::{AttachRejection, AuthorizedLink};
use super::durable_link::LocalUnsettled;
use super::shared::ListenerShared;
use crate::amqp10::ClientIdentity;
use crate::amqp10::codec::{Attach, Condition, Role};
use crate::amqp10::config::listener::strip_slash;
use crate::amqp10::state::LinkId;
use crate::amqp10::termini::{
    Attachment, LinkKey, LinkLease, OpenError, OpenRequest, StoredMessage, TerminusRegistry,
};

/// The maximum number of durable links per principal, unless the listener has more addresses.
const MAX_DURABLE_LINKS: usize = 64;

/// The maximum number of attaches in progress per connection.
const MAX_PENDING_ATTACHES: usize = 64;
/// The timeout for acquiring a link.
const ACQUIRE_TIMEOUT: Duration = Duration::from_secs(10);

/// A link that this connection has acquired.
#[derive(Debug, Default)]
pub(super) struct AcquiredLink {
    /// The durable terminus and its stored messages. Declared before `attachment` so that it is
    /// dropped first, and the next owner sees a consistent state.
    pub(super) durable: Option<(LinkLease, Vec<StoredMessage>)>,
    /// Exclusive ownership of the link. `None` for anonymous clients that cannot own links.
    pub(super) attachment: Option<Arc<Attachment>>,
}

/// An `attach` and the result of acquiring its link.
pub(super) struct CompletedAttach {
    pub(super) link: LinkId,
    pub(super) attach: Box<Attach>,
    pub(super) authorized: AuthorizedLink,
    pub(super) acquired: Result<AcquiredLink, AttachRejection>,
}

/// A reference to a durable terminus.
#[derive(Debug)]
struct TerminusRef {
    termini: Arc<TerminusRegistry>,
    key: LinkKey,
}

impl TerminusRef {
    /// Deletes the terminus, because the client closed the link before the attach completed.
    fn delete(&self) {
        self.termini.delete_link(&self.key);
    }
}

/// The links of one connection that are being acquired or have been acquired.
#[derive(Default)]
pub(super) struct AttachTracker {
    /// Notified when another connection requests one of the links.
    takeover: Arc<Notify>,
    in_progress: FuturesUnordered<BoxFuture<'static, (u64, CompletedAttach)>>,
    /// The latest pending attach of each handle.
    pending: BTreeMap<LinkId, (u64, Option<TerminusRef>)>,
    /// Pending attaches whose links the client has closed.
    closed: BTreeMap<u64, Option<TerminusRef>>,
    last_number: u64,
    attachments: BTreeMap<LinkId, Arc<Attachment>>,
}

impl AttachTracker {
    /// Starts to acquire an authorized link. Returns the result if it is available immediately;
    /// otherwise [`next`](Self::next) returns it.
    pub(super) fn acquire(
        &mut self,
        (link, attach, authorized): (LinkId, Box<Attach>, AuthorizedLink),
        shared: &Arc<ListenerShared>,
        (client, container_id): (&ClientIdentity, &str),
        peer_addr: SocketAddr,
    ) -> Option<CompletedAttach> {
        // A certificate's subject owns its links, so that they survive a renewal.
        let subject = client.certificate_subject();
        let request = AcquireRequest {
            shared: Arc::clone(shared),
            principal: subject.unwrap_or_else(|| client.principal().clone()),
            container_id: container_id.into(),
            name: attach.name.clone(),
            role: attach.role,
            durable_spec: authorized
                .durable_address()
                .map(|(address, lifetime_secs)| DurableSpec {
                    address: strip_slash(address).into(),
                    lifetime_secs,
                    is_resuming: attach.unsettled.is_some(),
                }),
            takeover: Arc::clone(&self.takeover),
            peer_addr,
        };
        let terminus = request.terminus();
        let mut acquiring = Box::pin(async move {
            let acquired = timeout(ACQUIRE_TIMEOUT, request.acquire()).await;
            let text = "timed out attaching the link; try again later";
            acquired.unwrap_or_else(|_elapsed| Err(AttachRejection::over_limit(text)))
        });
        let complete = move |acquired| CompletedAttach {
            link,
            attach,
            authorized,
            acquired,
        };
        // Usually there is nothing to wait for.
        if let Some(acquired) = (&mut acquiring).now_or_never() {
            return Some(self.register(complete(acquired)));
        }
        if self.in_progress.len() >= MAX_PENDING_ATTACHES {
            let text = "too many attach requests in progress; try again later";
            return Some(complete(Err(AttachRejection::over_limit(text))));
        }
        self.last_number += 1;
        let number = self.last_number;
        self.pending.insert(link, (number, terminus));
        let completed = async move { (number, complete(acquiring.await)) };
        self.in_progress.push(Box::pin(completed));
        None
    }

    fn register(&mut self, completed: CompletedAttach) -> CompletedAttach {
        if let Ok(AcquiredLink {
            attachment: Some(attachment),
            ..
        }) = &completed.acquired
        {
            let attachment = Arc::clone(attachment);
            if attachment.takeover_by().is_some() {
                // A takeover was requested before the link was in `attachments`, so notify again.
                self.takeover.notify_one();
            }
            self.attachments.insert(completed.link, attachment);
        }
        completed
    }

    /// Waits for the next completed attach. Returns `None` when another connection
    /// [requests](Self::takeover_requests) one of the links.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub(super) async fn next(&mut self) -> Option<CompletedAttach> {
        loop {
            let (number, completed) = tokio::select! {
                () = self.takeover.notified() => return None,
                Some(next) = self.in_progress.next() => next,
            };
            // The client may have detached the link and reused its handle.
            let latest = self.pending.get(&completed.link);
            if latest.is_some_and(|(latest, _)| *latest == number) {
                self.pending.remove(&completed.link);
                return Some(self.register(completed));
            }
            let Some(terminus) = self.closed.remove(&number) else {
                continue;
            };
            if let Ok(AcquiredLink {
                durable: Some((lease, stored)),
                ..
            }) = completed.acquired
            {
                drop(stored);
                lease.close();
            } else if let Some(terminus) = terminus {
                terminus.delete();
            }
        }
    }

    /// Returns the links that other connections have requested, with the requester's address.
    pub(super) fn takeover_requests(&self) -> Vec<(LinkId, SocketAddr)> {
        let links = self.attachments.iter();
        links
            .filter_map(|(link, attachment)| Some((*link, attachment.takeover_by()?)))
            .collect()
    }

    /// Releases a link or cancels its pending attach. `is_closed` means that the client closed the
    /// link permanently.
    pub(super) fn release(&mut self, link: LinkId, is_closed: bool) {
        if let Some((number, terminus)) = self.pending.remove(&link)
            && is_closed
        {
            self.closed.insert(number, terminus);
        }
        self.attachments.remove(&link);
    }

    /// Releases all links.
    pub(super) fn release_all(&mut self) {
        self.pending.clear();
        self.attachments.clear();
        self.in_progress.clear();
        // Apply the pending closes now, or they would be lost with the connection.
        let closed = std::mem::take(&mut self.closed);
        closed
            .into_values()
            .flatten()
            .for_each(|terminus| terminus.delete());
    }
}

/// A request to acquire a link.
struct AcquireRequest {
    shared: Arc<ListenerShared>,
    principal: Principal,
    container_id: Box<str>,
    name: Box<str>,
    role: Role,
    durable_spec: Option<DurableSpec>,
    takeover: Arc<Notify>,
    peer_addr: SocketAddr,
}

/// The parameters of a durable link.
struct DurableSpec {
    address: Box<str>,
    lifetime_secs: Option<u32>,
    is_resuming: bool,
}

impl AcquireRequest {
    fn key(&self) -> LinkKey {
        LinkKey::new(
            &self.shared.config.name,
            &self.principal,
            &self.container_id,
            &self.name,
            self.role,
        )
    }

    /// Returns the durable terminus that the link may already have.
    fn terminus(&self) -> Option<TerminusRef> {
        let is_durable =
            self.durable_spec.is_some() && self.shared.can_own_links(self.principal.as_str());
        if !is_durable {
            return None;
        }
        let termini = self.shared.termini.as_ref()?;
        Some(TerminusRef {
            termini: Arc::clone(termini),
            key: self.key(),
        })
    }

    async fn acquire(self) -> Result<AcquiredLink, AttachRejection> {
        let shared = &self.shared;
        // An anonymous client's container ID is unauthenticated, so it cannot own or take over
        // links.
        if !shared.can_own_links(self.principal.as_str()) {
            return Ok(AcquiredLink::default());
        }
        let listener = &shared.config.name;
        let key = self.key();
        let attachment = shared
            .attachments
            .acquire(key, &self.takeover, self.peer_addr)
            .await;
        let attachment = Some(Arc::new(attachment));
        let (Some(durable_spec), Some(termini)) = (&self.durable_spec, &shared.termini) else {
            let durable = None;
            return Ok(AcquiredLink {
                durable,
                attachment,
            });
        };
        let request = OpenRequest {
            key,
            listener,
            account: shared.account(&self.principal),
            container_id: &self.container_id,
            name: &self.name,
            address: &durable_spec.address,
            lifetime_secs: durable_spec.lifetime_secs,
            is_resuming: durable_spec.is_resuming,
            max_links: MAX_DURABLE_LINKS.max(shared.outgoing.len()),
        };
        let durable = Some(termini.open(request).await.map_err(to_rejection)?);
        Ok(AcquiredLink {
            durable,
            attachment,
        })
    }
}

/// Converts a failure to open a durable link into a rejection.
fn to_rejection(error: OpenError) -> AttachRejection {
    match error {
        OpenError::Unknown => AttachRejection::no_terminus(),
        OpenError::Corrupt => {
            let text = "the stored state of this link is unreadable";
            AttachRejection::new(RefusedCause::Unsupported, Condition::InternalError, text)
        }
        OpenError::TooMany => AttachRejection::over_limit("too many durable links for this user"),
        OpenError::Store(error) => AttachRejection {
            cause: RefusedCause::Limit,
            error: LocalUnsettled::store_error(&error),
        },
    }
}
