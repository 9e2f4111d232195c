//! BUS pattern: each member binds a path and dials the others. Messages are not relayed.
//!
//! ```text
//!  send ─▶ members ─┬─▶ writer ─▶ one stream per copy ─▶ path of member b
//!                   └─▶ writer ─▶ ...                 ─▶ path of member c
//! ```
//!
//! A member sends only on the connections that it dialed, so it does not receive its own messages.
//! There is no membership protocol: a member joins by connecting and leaves by disconnecting.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use weida_core::{Error, Result};

use super::BusMember;
use crate::budget::ByteBudget;
use crate::connection::{Connection, shared_transfer};
use crate::cursor::RequestedReport;
use crate::dispatch::{
    EndpointHandler, EndpointReceiver, EndpointTable, PathRegistration, ServedConnection,
};
use crate::guard::RuntimeGuard;
use crate::pubsub::{CopyWriter, DropCause, MessageCopy, UnsequencedHead};
use crate::slot::{ConnectionHook, Dialer, InstallFuture, impl_client_methods};
use crate::tls::ClientTls;
use crate::transfer::{IncomingTransfer, TransferMeta};

/// Internal state of a [`BusMember`].
pub struct BusState {
    receiver: EndpointReceiver<IncomingTransfer>,
    registration: PathRegistration,
    dialer: Dialer,
    members: Arc<Members>,
    _runtime: Arc<RuntimeGuard>,
}

/// Numbers of messages that a bus member failed to send to another member, by cause.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct BusDrops {
    /// Dropped because the member's send queue was full of small messages or their metadata.
    pub member_queue: u64,
    /// Dropped because the member's send queue reached
    /// [`Limits::subscriber_buffer_bytes`](crate::Limits::subscriber_buffer_bytes).
    pub member_budget: u64,
    /// Dropped because the header exceeded the member's size limit.
    pub too_large: u64,
    /// Queued, but then rejected by the member or lost with its connection.
    pub lost: u64,
}

impl BusDrops {
    /// Returns the sum over all causes.
    pub fn total(&self) -> u64 {
        self.member_queue + self.member_budget + self.too_large + self.lost
    }

    fn count(&mut self, cause: DropCause) {
        match cause {
            DropCause::Queue => self.member_queue += 1,
            DropCause::Budget => self.member_budget += 1,
            DropCause::TooLarge => self.too_large += 1,
            // The other causes do not occur for complete messages on dialed connections.
            _ => self.lost += 1,
        }
    }
}

impl BusMember {
    pub(crate) fn register(
        runtime: Arc<RuntimeGuard>,
        table: &Arc<EndpointTable>,
        path: &str,
        tls: ClientTls,
    ) -> Result<Self> {
        let config = &runtime.shared.config;
        let receiver = EndpointReceiver::new(&runtime.shared);
        let registration =
            table.register(path, EndpointHandler::Puller(Arc::clone(&receiver.queue)))?;
        let members = Arc::new(Members {
            list: Mutex::default(),
            budget_bytes: config.limits.subscriber_buffer_bytes,
            drops: Mutex::default(),
            lost: Arc::default(),
        });
        let hook = Arc::clone(&members) as Arc<dyn ConnectionHook>;
        let dialer = Dialer::new(&runtime.pool, tls, Some(hook));
        Ok(Self {
            state: Arc::new(BusState {
                registration,
                receiver,
                dialer,
                members,
                _runtime: runtime,
            }),
        })
    }

    /// Returns the path on which this member receives.
    pub fn path(&self) -> &str {
        self.state.registration.path()
    }

    fn dialer(&self) -> &Dialer {
        &self.state.dialer
    }

    impl_client_methods! {
        /// Connects to another member at `url` and reconnects if the connection is lost. See
        /// [`Peer::connect`](crate::Peer::connect).
        ///
        /// The link is one-way: the other member must also connect to this one to send to it. A
        /// member that is connected twice gets one copy of each message. Do not connect a member to
        /// its own address, or it receives its own messages.
        ///
        /// # Errors
        ///
        /// Same as [`Peer::connect`](crate::Peer::connect).
        connect;
        /// Disconnects from the member at `url` and returns whether the address was known. Messages
        /// already queued for it are still sent.
        disconnect;
    }

    /// Returns the number of connected members.
    pub fn peer_count(&self) -> usize {
        let members = self.state.members.list.lock();
        members.iter().filter(|member| member.is_live()).count()
    }

    /// Queues a copy of `body` for every connected member and returns the number of copies.
    ///
    /// This never waits for a member. If a member's queue is full (see
    /// [`Limits::subscriber_buffer_bytes`](crate::Limits::subscriber_buffer_bytes)), its copy is
    /// dropped and counted; other members are unaffected. A queued copy is not guaranteed to
    /// arrive. Having no members is not an error.
    ///
    /// ```no_run
    /// # async fn f(member: weida::patterns::BusMember, others: Vec<String>) -> weida::Result<()> {
    /// for url in others {
    ///     member.connect(&url).await?;
    /// }
    /// let recipients = member.send(b"cache cleared").await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// Returns [`Error::LimitExceeded`], without sending anything, if `body` exceeds the byte
    /// limit. Returns the cause if reconnection was abandoned for all members.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe. It never waits.
    pub async fn send(&self, body: impl AsRef<[u8]>) -> Result<usize> {
        self.send_with(TransferMeta::default(), body).await
    }

    /// Like [`BusMember::send`], with metadata. Report requests in `meta` are ignored.
    ///
    /// # Errors
    ///
    /// Same as [`BusMember::send`]. Also fails if the metadata exceeds a size limit.
    ///
    /// # Cancel safety
    ///
    /// Same as [`BusMember::send`].
    #[expect(
        clippy::unused_async,
        reason = "the released weida API declares this method async"
    )]
    pub async fn send_with(&self, mut meta: TransferMeta, body: impl AsRef<[u8]>) -> Result<usize> {
        if let Some(error) = self.dialer().terminal_error() {
            return Err(error);
        }
        let body = body.as_ref();
        let members = &self.state.members;
        if body.len() > members.budget_bytes {
            return Err(Error::LimitExceeded(None));
        }
        meta.report.clear();
        drop(meta.frame("/", &RequestedReport::None)?);
        let body = Bytes::copy_from_slice(body);
        members.fan_out(&meta, &body)
    }

    /// Receives the next message from another member. Messages may arrive in any order, even from
    /// the same member.
    ///
    /// # Errors
    ///
    /// Returns [`Error::ConnectionLost`] if the runtime has shut down.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn recv(&self) -> Result<IncomingTransfer> {
        self.state.receiver.recv().await
    }

    /// Returns the total number of dropped copies.
    pub fn dropped(&self) -> u64 {
        self.drops().total()
    }

    /// Returns the number of dropped copies by cause.
    pub fn drops(&self) -> BusDrops {
        let mut drops = *self.state.members.drops.lock();
        drops.lost += self.state.members.lost.load(Ordering::Relaxed);
        drops
    }
}

/// The members that this one has dialed.
struct Members {
    list: Mutex<Vec<Member>>,
    budget_bytes: usize,
    drops: Mutex<BusDrops>,
    /// Copies that the writers lost after they were queued.
    lost: Arc<AtomicU64>,
}

/// A remote member, identified by connection and path.
struct Member {
    path: Arc<str>,
    writer: Arc<CopyWriter>,
    /// Number of dialed addresses that refer to this member.
    ref_count: usize,
}

impl Member {
    fn connection(&self) -> &Connection {
        self.writer.connection()
    }

    fn is_live(&self) -> bool {
        self.connection().is_live()
    }

    fn matches(&self, connection: &Connection, path: &str) -> bool {
        self.connection().is_same(connection) && *self.path == *path
    }
}

impl Members {
    /// Queues a copy for each connected member and returns the number of copies.
    fn fan_out(&self, meta: &TransferMeta, body: &Bytes) -> Result<usize> {
        let mut copies = 0;
        // Members usually use the same path, so reuse the encoded frame.
        let mut encoded: Option<(Arc<str>, bool, usize, MessageCopy)> = None;
        for member in self.list.lock().iter().filter(|member| member.is_live()) {
            let sequenced = member.connection().assigns_sequence_numbers();
            let (_, _, header_bytes, copy) = match &mut encoded {
                Some(cached) if *cached.0 == *member.path && cached.1 == sequenced => &*cached,
                other => {
                    let head = meta.frame(&member.path, &RequestedReport::None)?;
                    let header_bytes = head.header_bytes();
                    let copy = if sequenced {
                        // Sequence numbers are assigned per connection.
                        MessageCopy::numbered(UnsequencedHead::new(head, &member.path), body)
                    } else {
                        MessageCopy::shared(shared_transfer(head, body), body.len())
                    };
                    other.insert((Arc::clone(&member.path), sequenced, header_bytes, copy))
                }
            };
            let sent = match member.connection().check_header(*header_bytes) {
                Ok(()) => member.writer.push(copy),
                Err(_) => Err(DropCause::TooLarge),
            };
            match sent {
                Ok(()) => copies += 1,
                Err(cause) => self.drops.lock().count(cause),
            }
        }
        Ok(copies)
    }
}

impl ConnectionHook for Members {
    fn install<'a>(&'a self, connection: &'a ServedConnection, path: &'a str) -> InstallFuture<'a> {
        let mut members = self.list.lock();
        match members
            .iter_mut()
            .find(|member| member.matches(connection, path))
        {
            Some(existing) => existing.ref_count += 1,
            None => {
                let budget = Arc::new(ByteBudget::new(self.budget_bytes));
                let lost = Arc::clone(&self.lost);
                members.push(Member {
                    path: path.into(),
                    writer: CopyWriter::with_loss_counter(connection, &budget, lost),
                    ref_count: 1,
                });
            }
        }
        Box::pin(std::future::ready(Ok(())))
    }

    fn uninstall(&self, connection: &Connection, path: &str, live: bool) {
        let mut members = self.list.lock();
        let Some(index) = members
            .iter()
            .position(|member| member.matches(connection, path))
        else {
            return;
        };
        members[index].ref_count -= 1;
        if members[index].ref_count > 0 && live {
            return;
        }
        let removed = members.swap_remove(index);
        drop(members);
        if live {
            removed.writer.close();
        } else {
            removed.writer.abandon();
        }
    }

    fn sends_filters(&self) -> bool {
        false
    }

    fn receives_streams(&self) -> bool {
        false
    }
}

impl Drop for Members {
    fn drop(&mut self) {
        // Let the writer tasks exit once their queues are empty, even if the connections stay open.
        for member in self.list.lock().drain(..) {
            member.writer.close();
        }
    }
}
