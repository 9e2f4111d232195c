//! Charges a peer's connection, input and send queue to the account of its login.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Instant;
use tracing::info;
use weida_engine::Pressure;
use weida_engine::access::account::{Account, Charge, Claim, Priority, Resource, Turn};

use super::gate::EndSignal;
use crate::core::pipe::SendAccount;
use crate::zmtp::Frames;

/// The memory of an idle connection, with the input and output that are too small to be charged.
const CONNECTION_BYTES: usize = 16 << 10;
/// An incomplete message of fewer bytes needs no turn.
const SMALL_BYTES: usize = 4 << 10;
/// An incomplete message of more bytes is given up at `limits.memory_max`, or if it stalls above
/// `limits.memory_high`.
const LARGE_BYTES: usize = 16 << 20;
/// A login with fewer bytes in send queues is not why memory is scarce.
const LITTLE_UNREAD_BYTES: usize = 4 << 20;
/// A login with fewer bytes in send queues never makes a route wait for all its peers. It is above
/// [`LITTLE_UNREAD_BYTES`], so that one stalled peer does not reach it.
const MAX_UNREAD_BYTES: usize = 2 * LITTLE_UNREAD_BYTES;
/// How long a message may keep its login's turn without growing, while others need the memory.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// The memory of one connection.
#[derive(Debug)]
pub(super) struct PeerMemory {
    account: Arc<Account>,
    pressure: Pressure,
    end: Arc<EndSignal>,
    _connection: Charge,
    input: Mutex<Input>,
}

#[derive(Debug)]
struct Input {
    charge: Charge,
    turn: Option<Turn>,
    /// The size of the incomplete message, and since when the peer has left it unchanged.
    progress: (usize, Instant),
}

/// A frame that keeps its message charged.
struct ChargedFrame {
    frame: Bytes,
    _charge: Charge,
}

impl AsRef<[u8]> for ChargedFrame {
    fn as_ref(&self) -> &[u8] {
        &self.frame
    }
}

impl PeerMemory {
    /// Charges a new connection. Returns `None` if its login has no room for it.
    pub(super) fn open(
        account: Arc<Account>,
        pressure: Pressure,
        end: Arc<EndSignal>,
    ) -> Option<Arc<Self>> {
        Some(Arc::new(Self {
            _connection: account.charge_connection(CONNECTION_BYTES)?,
            input: Mutex::new(Input {
                charge: account.charge(Resource::Memory, 0),
                turn: None,
                progress: (0, Instant::now()),
            }),
            account,
            pressure,
            end,
        }))
    }

    pub(super) fn is_short(&self) -> bool {
        self.account.memory_room(Priority::Normal) == 0
    }

    /// Charges the bytes of an `incomplete` message and of `queued` ones. Returns whether the
    /// connection may read more.
    pub(super) fn charge_input(&self, incomplete: usize, queued: usize) -> bool {
        let input = &mut *self.input.lock();
        let bytes = incomplete + queued;
        input.charge.set(bytes);
        if queued > 0 {
            // A finished message keeps the turn until its route has taken it. Otherwise each peer
            // could add one while the route is full.
            let priority = Priority::of_bytes(bytes);
            return self.account.admit_memory(Claim::Upload, 1, priority);
        }
        let (before, since) = input.progress;
        if incomplete < before.max(SMALL_BYTES) {
            // The message has ended.
            input.turn = None;
        }
        if incomplete < SMALL_BYTES {
            return true;
        }
        // Above `limits.memory_high`, the new sessions of all logins are refused.
        let is_in_the_way = input.turn.as_ref().is_some_and(Turn::is_wanted)
            || (self.pressure.refuses_sessions() && incomplete > LARGE_BYTES);
        if incomplete != before || input.turn.is_none() {
            input.progress = (incomplete, Instant::now());
        } else if is_in_the_way && since.elapsed() >= STALL_TIMEOUT {
            return self.close("an incomplete message has stalled and memory is scarce");
        }
        // The size limit can be above the machine's memory.
        if input.turn.is_some() && self.pressure.stops_reading() && incomplete > LARGE_BYTES {
            return self.close("a message does not fit into memory");
        }
        self.account.admit_upload(incomplete, &mut input.turn)
    }

    fn close(&self, reason: &str) -> bool {
        info!(principal = %self.account.login(), reason, "closing connection");
        self.end.close();
        false
    }
}

impl SendAccount for PeerMemory {
    fn id(&self) -> usize {
        Arc::as_ptr(&self.account).addr()
    }

    fn has_room(&self, bytes: usize, queued: usize) -> bool {
        let priority = if queued == 0 {
            Priority::Essential
        } else {
            Priority::Normal
        };
        // A login without room still gets one message at a time.
        self.account.held(Resource::SendQueues) == 0
            || self.account.admit_memory(Claim::Delivery, bytes, priority)
    }

    fn holds_little(&self) -> bool {
        self.account.held(Resource::SendQueues) < LITTLE_UNREAD_BYTES
    }

    fn is_exhausted(&self) -> bool {
        // Each peer takes a message before its queue counts as full, and a login can have many.
        self.account.held(Resource::SendQueues) > MAX_UNREAD_BYTES && !self.has_room(1, 0)
    }

    fn charge(&self, frames: &mut Frames, bytes: usize) {
        if let Some(last) = frames.as_mut_slice().last_mut() {
            *last = Bytes::from_owner(ChargedFrame {
                frame: std::mem::take(last),
                _charge: self.account.charge(Resource::SendQueues, bytes),
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use weida_engine::Principal;
    use weida_engine::access::account::Accounts;
    use weida_engine::adapter::pressure::PressureLevel;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn large_message_that_stalls_is_given_up_only_above_memory_high() {
        let accounts = Arc::<Accounts>::default();
        let account = accounts.get(&Principal::anonymous());
        let pressure = Pressure::default();
        let peer = PeerMemory::open(account, pressure.clone(), Arc::default()).unwrap();
        accounts.set_max_memory(0);
        assert!(peer.charge_input(2 * LARGE_BYTES, 0));
        tokio::time::advance(STALL_TIMEOUT).await;
        assert!(peer.charge_input(2 * LARGE_BYTES, 0));
        pressure.set(PressureLevel::High);
        assert!(!peer.charge_input(2 * LARGE_BYTES, 0));
    }
}
