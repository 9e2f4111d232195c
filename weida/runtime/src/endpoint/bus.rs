//! Bus: every member binds a path and dials the others; no relay. `[weida 12]`
//!
//! ```text
//!  send ─▶ members ─┬─▶ Writer ─▶ one stream per copy ─▶ the path of member b
//!                   └─▶ Writer ─▶ ...                 ─▶ the path of member c
//! ```
//!
//! A copy goes to the connections this member dialled and a member does not dial
//! itself, so nothing comes back. There is no membership beside the connections:
//! joining is a dial, leaving is its end. `[wire 11]`

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use weida_core::{Error, Result, codes};

use super::BusMember;
use crate::connection::{Connection, shared_transfer};
use crate::cursor::Ordered;
use crate::listener::table::{Registered, Served, Table};
use crate::pubsub::{Budget, Copy, DropCause, Numbered, Writer};
use crate::queue::Queue;
use crate::shared::Life;
use crate::slot::{Dialler, Installing, Registration, dialling};
use crate::stream;
use crate::tls::ClientTls;
use crate::transfer::{IncomingTransfer, TransferMeta};

/// What a bus member holds.
#[expect(unnameable_types, reason = "sealed: only a type alias names it")]
pub struct BusState {
    registered: Registered,
    queue: Arc<Queue<IncomingTransfer>>,
    dialler: Dialler,
    members: Arc<Members>,
    life: Arc<Life>,
}

impl fmt::Debug for BusState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BusState")
            .field("path", &self.registered.path())
            .finish_non_exhaustive()
    }
}

impl Drop for BusState {
    fn drop(&mut self) {
        for left in self.queue.close() {
            left.refuse(codes::UNKNOWN_ENDPOINT);
        }
    }
}

/// Copies of a bus member that did not reach another one, by cause.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct BusDrops {
    /// The queue toward a member was full: 1024 copies.
    pub member_queue: u64,
    /// The byte budget toward a member was exhausted:
    /// [`Limits::subscriber_buffer_bytes`](crate::Limits::subscriber_buffer_bytes).
    pub member_budget: u64,
    /// The frame head is larger than the member reads.
    pub too_large: u64,
    /// Queued, and then refused by the member or lost with its connection.
    pub lost: u64,
}

impl BusDrops {
    /// Every cause summed.
    pub fn total(&self) -> u64 {
        self.member_queue + self.member_budget + self.too_large + self.lost
    }
}

impl BusMember {
    pub(crate) fn register(
        life: Arc<Life>,
        table: &Arc<Table>,
        path: &str,
        tls: ClientTls,
    ) -> Result<Self> {
        let config = &life.shared.config;
        let queue = Arc::new(Queue::new(config.endpoint_queue));
        let registered = table.register(path, Served::Puller(Arc::clone(&queue)))?;
        let members = Arc::new(Members {
            list: Mutex::default(),
            budget_bytes: config.limits.subscriber_buffer_bytes,
            counts: Counts::default(),
        });
        let registration = Arc::clone(&members) as Arc<dyn Registration>;
        let dialler = Dialler::new(&life.shared, tls, Some(registration));
        Ok(Self {
            state: BusState {
                registered,
                queue,
                dialler,
                members,
                life,
            },
        })
    }

    /// The path this member accepts on.
    pub fn path(&self) -> &str {
        self.state.registered.path()
    }

    fn dialler(&self) -> &Dialler {
        &self.state.dialler
    }

    dialling! {
        /// Joins another member at its `url` and keeps the address; see
        /// [`Peer::connect`](crate::Peer::connect).
        ///
        /// One way only: copies from here reach that member, and its copies reach
        /// this one once it has joined this one. A member that is joined twice gets
        /// one copy. Leave the own address out of the list: it is a member like any
        /// other, and what is sent would come back.
        ///
        /// # Errors
        ///
        /// As [`Peer::connect`](crate::Peer::connect).
        connect;
        /// Leaves a member that was joined at `url`; whether it was. What is queued
        /// for it is still written.
        disconnect;
    }

    /// Members joined whose connection is open.
    pub fn peer_count(&self) -> usize {
        let members = self.state.members.lock();
        members.iter().filter(|member| member.is_live()).count()
    }

    /// Queues one copy of `body` for every member joined and connected, and
    /// returns how many.
    ///
    /// It never waits for a member: one whose queue (1024 messages) or byte
    /// budget ([`Limits::subscriber_buffer_bytes`](crate::Limits::subscriber_buffer_bytes))
    /// is exhausted loses this copy, counted by cause, and the others do not
    /// notice. What was queued is on its way, not received. Nobody joined is no
    /// error.
    ///
    /// # Errors
    ///
    /// [`Error::LimitExceeded`] for a body above that budget; nothing is sent.
    ///
    /// # Cancel safety
    ///
    /// Safe: it does not wait.
    pub async fn send(&self, body: &[u8]) -> Result<usize> {
        self.send_with(TransferMeta::default(), body).await
    }

    /// [`BusMember::send`] with metadata. Reports are not ordered: nobody could
    /// read them.
    ///
    /// # Errors
    ///
    /// As [`BusMember::send`], and for metadata above a cap.
    ///
    /// # Cancel safety
    ///
    /// As [`BusMember::send`].
    #[expect(
        clippy::unused_async,
        reason = "the published API declares this method async"
    )]
    pub async fn send_with(&self, mut meta: TransferMeta, body: &[u8]) -> Result<usize> {
        let members = &self.state.members;
        if body.len() > members.budget_bytes {
            return Err(Error::LimitExceeded(None));
        }
        meta.report.clear();
        drop(meta.frame("/", &Ordered::Nothing)?);
        let body = Bytes::copy_from_slice(body);
        members.fan_out(&meta, &body)
    }

    /// Waits for the next message of another member. Messages of one member may
    /// arrive in any order.
    ///
    /// # Errors
    ///
    /// [`Error::ConnectionLost`] once the runtime is closed.
    ///
    /// # Cancel safety
    ///
    /// Safe: nothing is lost.
    pub async fn recv(&self) -> Result<IncomingTransfer> {
        stream::next(&self.state.queue, &self.state.life).await
    }

    /// Copies that did not reach a member, over all causes.
    pub fn dropped(&self) -> u64 {
        self.drops().total()
    }

    /// Copies that did not reach a member, by cause.
    pub fn drops(&self) -> BusDrops {
        let Counts {
            queue,
            budget,
            too_large,
            lost,
        } = &self.state.members.counts;
        BusDrops {
            member_queue: queue.load(Ordering::Relaxed),
            member_budget: budget.load(Ordering::Relaxed),
            too_large: too_large.load(Ordering::Relaxed),
            lost: lost.load(Ordering::Relaxed),
        }
    }
}

/// The members this one dialled.
struct Members {
    list: Mutex<Vec<Member>>,
    budget_bytes: usize,
    counts: Counts,
}

#[derive(Default)]
struct Counts {
    queue: AtomicU64,
    budget: AtomicU64,
    too_large: AtomicU64,
    /// Also the writers'.
    lost: Arc<AtomicU64>,
}

/// One member: a path at the end of a connection.
struct Member {
    path: Arc<str>,
    writer: Arc<Writer>,
    /// Addresses that lead to it.
    uses: usize,
}

impl Member {
    fn connection(&self) -> &Connection {
        self.writer.connection()
    }

    fn is_live(&self) -> bool {
        self.connection().is_live()
    }

    fn is(&self, connection: &Connection, path: &str) -> bool {
        self.connection().is(connection) && *self.path == *path
    }
}

impl Members {
    fn lock(&self) -> MutexGuard<'_, Vec<Member>> {
        self.list.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Queues one copy for each live member; returns how many.
    fn fan_out(&self, meta: &TransferMeta, body: &Bytes) -> Result<usize> {
        let mut copies = 0;
        // Members commonly share a path; then they share the frame.
        let mut encoded: Option<(Arc<str>, bool, usize, Copy)> = None;
        for member in self.lock().iter().filter(|member| member.is_live()) {
            let numbers = member.connection().sequence().is_some();
            let (_, _, header_bytes, copy) = match &mut encoded {
                Some(same) if *same.0 == *member.path && same.1 == numbers => &*same,
                other => {
                    let head = meta.frame(&member.path, &Ordered::Nothing)?;
                    let header_bytes = head.header_bytes();
                    let copy = if numbers {
                        // Each connection numbers its own. [wire 13]
                        Copy::numbered(Numbered::new(head, &member.path), body)
                    } else {
                        Copy::shared(shared_transfer(head, body), body.len())
                    };
                    other.insert((Arc::clone(&member.path), numbers, header_bytes, copy))
                }
            };
            let sent = match member.connection().check_header(*header_bytes) {
                Ok(()) => member.writer.push(copy),
                Err(_) => Err(DropCause::TooLarge),
            };
            match sent {
                Ok(()) => copies += 1,
                Err(cause) => self.counts.add(cause),
            }
        }
        Ok(copies)
    }
}

impl Counts {
    fn add(&self, cause: DropCause) {
        let count = match cause {
            DropCause::Queue => &self.queue,
            DropCause::Budget => &self.budget,
            DropCause::TooLarge => &self.too_large,
            // None happens to a whole message, or on a connection this side dialled.
            DropCause::NoneParked
            | DropCause::Declined
            | DropCause::Superseded
            | DropCause::Expired
            | DropCause::NoDatagrams
            | DropCause::LayersCut => &*self.lost,
        };
        count.fetch_add(1, Ordering::Relaxed);
    }
}

impl Registration for Members {
    fn install<'a>(&'a self, connection: &'a Connection, path: &'a str) -> Installing<'a> {
        let mut members = self.lock();
        match members
            .iter_mut()
            .find(|member| member.is(connection, path))
        {
            Some(known) => known.uses += 1,
            None => {
                let budget = Arc::new(Budget::new(self.budget_bytes));
                let lost = Arc::clone(&self.counts.lost);
                members.push(Member {
                    path: path.into(),
                    writer: Writer::counting(connection, &budget, lost),
                    uses: 1,
                });
            }
        }
        Box::pin(std::future::ready(Ok(())))
    }

    fn removed(&self, connection: &Connection, path: &str, live: bool) {
        let mut members = self.lock();
        let Some(at) = members
            .iter()
            .position(|member| member.is(connection, path))
        else {
            return;
        };
        members[at].uses -= 1;
        if members[at].uses > 0 && live {
            return;
        }
        let gone = members.swap_remove(at);
        drop(members);
        if live {
            gone.writer.leave();
        } else {
            gone.writer.abandon();
        }
    }

    fn carries_filters(&self) -> bool {
        false
    }

    fn receives(&self) -> bool {
        false
    }
}

impl Drop for Members {
    fn drop(&mut self) {
        // Their tasks end with what is queued, not with the connections.
        for member in self.lock().drain(..) {
            member.writer.leave();
        }
    }
}

impl fmt::Debug for Members {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Members")
            .field("members", &self.lock().len())
            .finish_non_exhaustive()
    }
}
