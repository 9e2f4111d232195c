//! The short way out: a request or a reply for a peer to whom nothing else is on its way is written by whoever sends it, and its driver
//! sleeps on.
//!
//! Who writes has the connection's writing side on loan: the driver waits for it, and gets what did not fit.

use std::fmt::Debug;
use std::sync::{Arc, Weak};

use bytes::Bytes;

use super::pipe::Control;
use super::{Core, PeerKey};
use crate::zmtp::Frames;

/// Octets of a message that may go the short way.
const MAX_SHORT_BYTES: usize = 16 * 1024;

/// Where octets of a connection can be written without waiting.
pub(crate) trait Outlet: Debug + Send + Sync {
    /// Writes what fits and says how much that was. A connection that is broken takes nothing: its driver will notice.
    fn write_now(&self, octets: &[u8]) -> usize;
}

/// A message, and the side that it is to be written to.
#[derive(Debug)]
pub(crate) struct Loan {
    pub(crate) key: PeerKey,
    pub(crate) outlet: Arc<dyn Outlet>,
    pub(crate) frames: Frames,
}

impl Core {
    /// Lets messages to a peer go the short way from now on, as long as its driver keeps the outlet: a driver that is cut takes its
    /// connection with it, whatever is left of the socket.
    pub(crate) fn open_short_way(&mut self, key: PeerKey, outlet: &Arc<dyn Outlet>) {
        if let Some(pipe) = self.current(key)
            && let Some(link) = &mut pipe.link
        {
            link.outlet = Some(Arc::downgrade(outlet));
        }
    }

    /// After each send: what the sender is to write itself, or nothing, and then the driver knows.
    pub(crate) fn lend(&mut self) -> Option<Loan> {
        let id = self.queued_for.take()?;
        let (hwm, max_bytes) = (self.options.send_hwm, self.options.queue_bytes);
        let pipe = self.pipes.get_mut(&id)?;
        let idle = pipe.parked && pipe.ending.is_none() && pipe.control.is_empty();
        let short = pipe.out.len() == 1 && pipe.out_octets <= MAX_SHORT_BYTES;
        let link = pipe.link.as_ref().filter(|_| idle && short);
        let way = link.and_then(|link| {
            Some((
                link.connection(),
                link.outlet.as_ref().and_then(Weak::upgrade)?,
            ))
        });
        let Some((connection, outlet)) = way else {
            pipe.wake_writer();
            return None;
        };
        let frames = pipe.pop_out()?;
        pipe.parked = false;
        pipe.lent = true;
        pipe.traffic.sent += 1;
        pipe.traffic.sent_bytes += frames.bytes() as u64;
        let freed = pipe.drained(hwm, max_bytes);
        self.counters.sent += 1;
        if freed {
            self.writable.notify_waiters();
        }
        Some(Loan {
            key: PeerKey {
                pipe: id,
                connection,
            },
            outlet,
            frames,
        })
    }

    /// Ends a loan. A message of which nothing was written goes back to the front of its queue; of one that has begun, the driver writes
    /// the rest.
    pub(crate) fn repay(&mut self, loan: Loan, begun: bool, rest: Bytes) {
        let whole = rest.is_empty();
        let Some(pipe) = self.current(loan.key) else {
            self.counters.lost_in_flight += u64::from(!whole);
            return;
        };
        pipe.lent = false;
        pipe.parked = true;
        if !whole && begun {
            pipe.control.push_front(Control::Rest(rest));
        } else if !whole {
            pipe.traffic.sent -= 1;
            pipe.traffic.sent_bytes -= loan.frames.bytes() as u64;
            pipe.return_out(loan.frames);
        }
        let waits = std::mem::take(&mut pipe.awaited);
        if waits || !pipe.control.is_empty() || !pipe.out.is_empty() {
            pipe.wake_writer();
        }
        if !whole && !begun {
            self.counters.sent -= 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;
    use std::time::Duration;

    use tokio::sync::Notify;
    use tokio::time::timeout;

    use super::*;
    use crate::core::{NewPeer, Take};
    use crate::options::SocketOptions;
    use crate::zmtp::{Command, SocketType};

    #[derive(Debug)]
    struct Nowhere;

    impl Outlet for Nowhere {
        fn write_now(&self, _: &[u8]) -> usize {
            0
        }
    }

    /// A REQ with one peer whose driver sleeps, and what that driver holds.
    fn req() -> (Core, PeerKey, Arc<dyn Outlet>) {
        let bell = || Arc::new(Notify::new());
        let mut core = Core::new(SocketType::Req, SocketOptions::default(), bell(), bell());
        let (key, _) = core.attach(NewPeer::anybody(None)).unwrap();
        assert!(matches!(taken(&mut core, key).0, Take::Idle));
        let outlet: Arc<dyn Outlet> = Arc::new(Nowhere);
        core.open_short_way(key, &outlet);
        (core, key, outlet)
    }

    fn taken(core: &mut Core, key: PeerKey) -> (Take, Vec<Control>, VecDeque<Frames>) {
        let (mut control, mut batch) = (Vec::new(), VecDeque::new());
        let take = core.take_out(key, &mut control, &mut batch, usize::MAX);
        (take, control, batch)
    }

    async fn woken(core: &mut Core, key: PeerKey) -> bool {
        let writer = core.bells(key).unwrap().writer;
        timeout(Duration::ZERO, writer.notified()).await.is_ok()
    }

    #[tokio::test(start_paused = true)]
    async fn zmq_7_a_driver_waits_for_who_writes_and_goes_on_where_that_ended() {
        let (mut core, key, _outlet) = req();
        core.send(Frames::one(Bytes::from_static(b"question")))
            .unwrap();
        let loan = core.lend().unwrap();
        assert_eq!(loan.frames.len(), 2, "the delimiter and the body");
        assert!(!woken(&mut core, key).await);
        core.push_control(key, Control::Command(Command::Pong(Bytes::new())));
        assert!(
            !woken(&mut core, key).await,
            "the driver must not interrupt a direct write"
        );
        assert!(matches!(taken(&mut core, key).0, Take::Lent));

        core.repay(loan, true, Bytes::from_static(b"stion"));
        assert!(woken(&mut core, key).await);
        let (take, control, batch) = taken(&mut core, key);
        assert!(matches!(take, Take::Some) && batch.is_empty());
        let [Control::Rest(rest), Control::Command(Command::Pong(_))] = &control[..] else {
            panic!("{control:?}");
        };
        assert_eq!(rest, "stion");
        assert_eq!(core.counters.sent, 1);
    }

    #[tokio::test(start_paused = true)]
    async fn zmq_7_what_was_not_begun_is_queued_as_ever() {
        let (mut core, key, _outlet) = req();
        core.send(Frames::one(Bytes::from_static(b"question")))
            .unwrap();
        let loan = core.lend().unwrap();
        core.repay(loan, false, Bytes::from_static(b"all of it"));
        assert!(woken(&mut core, key).await);
        assert_eq!(core.counters.sent, 0);
        let (_, control, batch) = taken(&mut core, key);
        assert!(control.is_empty());
        assert_eq!(batch[0].as_slice()[1], "question");
        assert_eq!(core.counters.sent, 1);
    }

    #[tokio::test(start_paused = true)]
    async fn zmq_7_a_written_request_wakes_nobody_and_a_busy_driver_writes_itself() {
        let (mut core, key, _outlet) = req();
        core.send(Frames::one(Bytes::from_static(b"question")))
            .unwrap();
        let loan = core.lend().unwrap();
        core.repay(loan, true, Bytes::new());
        assert!(!woken(&mut core, key).await);

        let (mut core, key, _outlet) = req();
        core.push_control(key, Control::Command(Command::Pong(Bytes::new())));
        assert!(woken(&mut core, key).await);
        core.send(Frames::one(Bytes::from_static(b"question")))
            .unwrap();
        assert!(core.lend().is_none());
        assert_eq!(taken(&mut core, key).2.len(), 1);

        let (mut core, key, _outlet) = req();
        core.send(Frames::one(Bytes::from_static(b"question")))
            .unwrap();
        let loan = core.lend().unwrap();
        core.detach(key, 0);
        core.repay(loan, true, Bytes::from_static(b"stion"));
        assert_eq!(core.counters.lost_in_flight, 1);
    }

    #[tokio::test(start_paused = true)]
    async fn the_short_way_ends_with_the_driver() {
        let (mut core, key, outlet) = req();
        drop(outlet);
        core.send(Frames::one(Bytes::from_static(b"question")))
            .unwrap();
        assert!(core.lend().is_none());
        assert!(woken(&mut core, key).await);
        assert_eq!(taken(&mut core, key).2.len(), 1);
    }
}
