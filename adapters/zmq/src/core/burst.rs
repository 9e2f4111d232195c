//! Lets the peers of a socket fall behind during a burst, without multiplying its memory use.
//!
//! A message that does not fit a peer's `queue_bytes` waits in the pipe's *overflow*. All pipes
//! share the same message buffers, and keep only what lies within a window of the most recent
//! overflow. The memory of all peers together is therefore bounded by the size of that window.

use std::collections::BTreeMap;

use super::SocketCore;
use super::pipe::{Pipe, cost};
use crate::zmtp::Frames;

/// The number of overflow bytes after which messages outside the window are removed.
const SWEEP_BYTES: usize = 1 << 20;

/// The position of a socket's overflow window.
#[derive(Debug, Default)]
pub(crate) struct BurstWindow {
    /// The size of the window. With 0, a message that does not fit a queue is dropped.
    pub(crate) max_bytes: usize,
    /// The total size of all messages that have overflowed, each counted once.
    end: u64,
    unswept_bytes: usize,
}

impl SocketCore {
    /// Queues a message for each of these pipes that is below its message limit, and returns their
    /// number.
    pub(super) fn queue_with_overflow(&mut self, pipes: &[u64], frames: &Frames) -> usize {
        self.queue_copies(pipes, frames, false)
    }

    /// Like [`queue_with_overflow`](Self::queue_with_overflow). If the sender `waits` for full pipes,
    /// a pipe whose account has no room takes this message and is then full, unless the account is
    /// exhausted.
    pub(super) fn queue_copies(&mut self, pipes: &[u64], frames: &Frames, waits: bool) -> usize {
        let limits = self.options.send_limits();
        let hwm = self.options.send_hwm;
        let mut queued = 0;
        let mut overflowed = false;
        let mut charged = BTreeMap::new();
        for id in pipes {
            let Some(pipe) = self.pipes.get_mut(id) else {
                continue;
            };
            let may_overflow =
                self.burst.max_bytes > 0 && pipe.out.len() + pipe.overflow.len() < hwm;
            let copy = if !pipe.out_full || may_overflow {
                charged_copy(pipe, frames, waits, &mut charged)
            } else {
                None
            };
            let Some(copy) = copy else {
                self.counters.dropped_hwm += 1;
                pipe.traffic.dropped_hwm += 1;
                continue;
            };
            if pipe.out_full {
                pipe.overflow.push_back((self.burst.end, copy));
                overflowed = true;
            } else {
                let account = pipe.account_for(frames);
                let is_last = waits && account.is_some_and(|account| !account.has_room(1, 1));
                pipe.push_out(copy, limits);
                pipe.out_full |= is_last;
            }
            queued += 1;
        }
        if overflowed {
            self.advance_window(cost(frames));
        }
        queued
    }

    fn advance_window(&mut self, bytes: usize) {
        let window = &mut self.burst;
        window.end += bytes as u64;
        window.unswept_bytes += bytes;
        if window.unswept_bytes < SWEEP_BYTES {
            return;
        }
        window.unswept_bytes = 0;
        let start = window.end.saturating_sub(window.max_bytes as u64);
        for pipe in self.pipes.values_mut() {
            let expired = pipe.overflow.partition_point(|(offset, _)| *offset < start);
            pipe.overflow.drain(..expired);
            self.counters.dropped_hwm += expired as u64;
            pipe.traffic.dropped_hwm += expired as u64;
        }
    }
}

/// Returns a copy of a message for `pipe`, unless its account has no room. The peers of one account
/// share a copy in `charged`, so that the account pays once.
fn charged_copy(
    pipe: &Pipe,
    frames: &Frames,
    waits: bool,
    charged: &mut BTreeMap<usize, Frames>,
) -> Option<Frames> {
    let Some(account) = pipe.account_for(frames) else {
        return Some(frames.clone());
    };
    let bytes = cost(frames);
    let fits = if pipe.out_full {
        // Without room, one message fills a pipe. The sender resumes when the first peer has taken
        // it, and the others must not miss the next one for being a moment later.
        (waits && account.holds_little()) || account.has_room(bytes, pipe.out.len())
    } else if charged.contains_key(&account.id()) {
        true
    } else if waits {
        !account.is_exhausted()
    } else {
        account.has_room(bytes, pipe.out.len())
    };
    if !fits {
        return None;
    }
    let copy = charged.entry(account.id()).or_insert_with(|| {
        let mut copy = frames.clone();
        account.charge(&mut copy, bytes);
        copy
    });
    Some(copy.clone())
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};

    use super::*;
    use crate::core::pipe::SendAccount;
    use crate::core::{NewPeer, OutboundStatus, PeerKey};
    use crate::options::SocketOptions;
    use crate::zmtp::SocketType;

    /// Returns the first byte of each message that is queued for a peer.
    fn drain(core: &mut SocketCore, key: PeerKey) -> Vec<u8> {
        let mut numbers = Vec::new();
        let mut batch = VecDeque::new();
        while let OutboundStatus::Ready = core.take_outbound(key, &mut Vec::new(), &mut batch, 8) {
            numbers.extend(batch.drain(..).map(|frames| frames.first()[0]));
        }
        numbers
    }

    /// An account that has no room, and counts its charges.
    #[derive(Debug, Default)]
    struct FullAccount {
        charges: AtomicUsize,
        is_exhausted: AtomicBool,
    }

    impl SendAccount for FullAccount {
        fn id(&self) -> usize {
            0
        }

        fn has_room(&self, _: usize, _: usize) -> bool {
            false
        }

        fn holds_little(&self) -> bool {
            !self.is_exhausted()
        }

        fn is_exhausted(&self) -> bool {
            self.is_exhausted.load(Relaxed)
        }

        fn charge(&self, _: &mut Frames, _: usize) {
            self.charges.fetch_add(1, Relaxed);
        }
    }

    fn attach(core: &mut SocketCore, account: &Arc<FullAccount>) -> PeerKey {
        let key = core.attach(NewPeer::anonymous(None)).unwrap().0;
        core.set_send_account(key, Arc::<FullAccount>::clone(account));
        key
    }

    fn message(number: u8) -> Frames {
        Frames::one(vec![number; 64 << 10].into())
    }

    #[test]
    fn subscribers_without_room_pay_once_and_miss_nothing_of_a_sender_that_waits() {
        let mut core = SocketCore::new(SocketType::XPub, SocketOptions::default());
        core.burst.max_bytes = 9 << 20;
        let account = Arc::<FullAccount>::default();
        let [fast, slow] = [(); 2].map(|()| attach(&mut core, &account));
        let pipes = [fast.pipe, slow.pipe];
        for number in 0..3 {
            assert_eq!(core.queue_copies(&pipes, &message(number), true), 2);
            assert_eq!(core.full_peers(), 2);
            assert_eq!(drain(&mut core, fast), [number]);
        }
        assert_eq!(account.charges.load(Relaxed), 3);
        assert_eq!(drain(&mut core, slow), [0, 1, 2]);

        account.is_exhausted.store(true, Relaxed);
        assert_eq!(core.full_peers(), 2);
        assert_eq!(core.queue_copies(&pipes, &message(3), true), 0);
    }

    #[test]
    fn push_socket_waits_while_the_account_of_its_peers_is_exhausted() {
        let mut core = SocketCore::new(SocketType::Push, SocketOptions::default());
        let account = Arc::<FullAccount>::default();
        let peer = attach(&mut core, &account);
        account.is_exhausted.store(true, Relaxed);
        assert!(!core.has_send_capacity());
        assert!(core.send(message(0)).is_err());

        account.is_exhausted.store(false, Relaxed);
        assert!(core.has_send_capacity());
        assert!(core.send(message(1)).is_ok());
        assert_eq!(drain(&mut core, peer), [1]);
    }

    #[test]
    fn reading_peer_gets_every_burst_and_stalled_peer_holds_only_the_window() {
        let options = SocketOptions {
            queue_bytes: 1 << 20,
            ..SocketOptions::default()
        };
        let mut core = SocketCore::new(SocketType::XPub, options);
        core.burst.max_bytes = 9 << 20;
        let [reading, stalled] = [(); 2].map(|()| core.attach(NewPeer::anonymous(None)).unwrap().0);
        for burst in [0..8, 8..16, 16..24] {
            for number in burst.clone() {
                let frames = Frames::one(vec![number; 1 << 20].into());
                core.queue_with_overflow(&[reading.pipe, stalled.pipe], &frames);
            }
            assert_eq!(drain(&mut core, reading), Vec::from_iter(burst));
        }
        let kept = Vec::from_iter((0..1).chain(16..24));
        assert_eq!(drain(&mut core, stalled), kept);
        assert_eq!(core.counters.dropped_hwm, 15);
    }
}
