//! Moves the messages of a stored session between the store and the connection.

use std::task::{Context, Poll};

use weida_engine::BoxFuture;

use super::ConnectionDriver;
use crate::broker::session::{MessageCopy, Reservation};

/// A read from the store in progress.
pub(super) struct PageLoad {
    /// Sequence number of the last requested message.
    last: u64,
    copies: BoxFuture<'static, Vec<MessageCopy>>,
    _memory: Reservation,
}

impl ConnectionDriver {
    /// Leaves the messages in flight to the store, if the client has stalled or memory is scarce.
    /// Only a later connection can need them again.
    pub(super) fn page_out_in_flight(&mut self, cx: &mut Context<'_>) {
        if self.outgoing.in_flight.is_empty() || !self.session.persister().is_durable() {
            return;
        }
        if !self.progress.stalled && !self.session.budget().is_scarce() {
            return;
        }
        let in_flight = self.outgoing.in_flight.iter_mut();
        for entry in in_flight.filter(|entry| entry.is_worth_spilling()) {
            if !entry.pubrec_received && self.waiter.poll(entry.copy.commit, cx).is_pending() {
                break;
            }
            self.session.outbound().spill_in_flight(entry);
        }
    }

    /// Refills the front of the queue from the store. Returns whether any messages were loaded.
    pub(super) fn load_paged_out(&mut self, cx: &mut Context<'_>) -> bool {
        let mut loaded = false;
        loop {
            if let Some(load) = &mut self.outgoing.loading {
                let Poll::Ready(copies) = load.copies.as_mut().poll(cx) else {
                    return loaded;
                };
                let last = load.last;
                self.outgoing.loading = None;
                loaded = true;
                // They may have been queued under the ACL rules of an earlier run.
                let access = self.client_handle.access();
                let is_allowed = |copy: &MessageCopy| access.may_deliver(copy.message.topic());
                self.session
                    .outbound()
                    .finish_load(last, copies, is_allowed);
            }
            let Some((range, memory)) = self.session.outbound().start_load() else {
                // Only a timer notices free memory.
                self.has_backlog |= self.session.outbound().awaited().is_some();
                return loaded;
            };
            let last = *range.end();
            let copies = self.session.persister().load_copies(range);
            self.outgoing.loading = copies.map(|copies| PageLoad {
                last,
                copies,
                _memory: memory,
            });
            if self.outgoing.loading.is_none() {
                return loaded;
            }
        }
    }
}
