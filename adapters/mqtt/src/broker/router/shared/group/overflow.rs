//! Moves what does not fit into a group's queue to the members' stored sessions.
//!
//! The group's queue is in memory, and a stored session's is not. The oldest copies move, because a
//! member drains its own queue first. They then wait for that member, as in Mosquitto.

use super::{ShareState, has_durable_member};
use crate::broker::session::message::Message;
use crate::broker::session::{EnqueueResult, JournalToken, MessageCopy};

impl ShareState {
    /// Moves the oldest copies to members with stored sessions, whose queues need no memory, while
    /// `message` overflows the queue. Returns whether it no longer does.
    pub(super) fn make_room(&mut self, message: &Message) -> bool {
        if !has_durable_member(self) {
            return true;
        }
        let reader = self.reader();
        while self.queue.overflows(message, reader) {
            let Some(oldest) = self.queue.pop_front() else {
                return false;
            };
            // The copy is in memory already, so moving it adds nothing that a sender must wait for.
            if let Err(oldest) = self.store_at_member(oldest, true) {
                self.queue.put_back(oldest);
                return false;
            }
        }
        true
    }

    /// Gives a copy to the next member with a stored session, preferably a connected one.
    #[expect(clippy::result_large_err, reason = "returns the argument")]
    pub(super) fn store_at_member(
        &mut self,
        mut copy: MessageCopy,
        sender_waits: bool,
    ) -> Result<(EnqueueResult, JournalToken), MessageCopy> {
        let count = self.members.len();
        for is_connected in [true, false] {
            for step in 0..count {
                let index = (self.next_stored + step) % count;
                let member = &self.members[index];
                if member.session.outbound().receiver().is_some() != is_connected {
                    continue;
                }
                match member.store(copy, sender_waits) {
                    Ok(stored) => {
                        self.next_stored = index + 1;
                        return Ok(stored);
                    }
                    Err(returned) => copy = returned,
                }
            }
        }
        Err(copy)
    }
}
