//! Decides whether a route takes the next message of a source, and applies the `overflow` policy
//! when it is full. [`admit`](super::admit) carries out the decision.

use std::time::Duration;

use tokio::time::Instant;

use super::activity::Activity;
use super::adopted_rows::AdoptedRows;
use super::buffer_shares::{BufferShares, Usage};
use super::controls::{Controls, Phase};
use super::sender::key_of;
use super::sources::{STARVED_AFTER, Sources};
use super::spool::{Backlog, Spool};
use super::spool_policy::{
    KeyIsolation, NewMessage, SPOOL_AFTER, SpoolLevel, SpoolPolicy, SpoolReason,
};
use super::{ENTRY_OVERHEAD, PendingMessage, SourceOptions};
use crate::engine::settings::{Overflow, RouteSettings};
use crate::message::outcome::{DropCause, Outcome, Refusal};
use crate::message::terms::{Guarantee, Keeps, MaxWait};

/// How long a message from a source that can [pause briefly](MaxWait::Brief) waits for the buffer. A
/// burst to a fast destination then costs no write, and a stock Mosquitto does not overflow.
const BRIEF_WAIT: Duration = Duration::from_millis(250);

/// The admission decision for the first message of a source's backlog.
pub(super) enum Admission {
    /// Leave it at its source, and admit nothing else either.
    Wait,
    /// Leave it at its source, and try the other sources.
    NextSource,
    /// Queue it in memory.
    Queue,
    /// Write it to the spool.
    Spill(SpoolReason),
    /// Queue it ahead of the messages on disk, without a row, as a best-effort message. Others
    /// are written first, and may pass in `place_arrival`.
    PassBacklog,
    /// Finish it at once.
    Finish(Outcome),
    /// Queue it if dropping the oldest messages makes room for this size.
    Displace(usize),
}

const DROP: Admission = Admission::Finish(Outcome::Dropped(DropCause::QueueFull));
const NO_ROOM: Admission = Admission::Finish(Outcome::Dropped(DropCause::StoreFull));
const REFUSE: Admission = Admission::Finish(Outcome::Refused(Refusal::QueueFull));

/// The next message of a source, and everything that its admission depends on.
pub(super) struct AdmissionCheck<'a> {
    pub(super) message: &'a PendingMessage,
    pub(super) options: SourceOptions,
    pub(super) key: KeyIsolation,
    /// Whether the message's sender has used up its share of the buffer.
    pub(super) exceeds_share: bool,
    /// Whether the message is a timer's tick whose predecessor is still at the destination.
    pub(super) follows_open_tick: bool,

    pub(super) settings: &'a RouteSettings,
    pub(super) controls: &'a Controls,
    pub(super) shares: &'a BufferShares,
    pub(super) policy: &'a SpoolPolicy,
    pub(super) spool: &'a Spool,
    pub(super) backlog: &'a Backlog,
    pub(super) adopted_rows: &'a AdoptedRows,
    pub(super) activity: &'a Activity,
    pub(super) sources: &'a Sources,
    pub(super) usage: Usage,
    pub(super) is_store_failing: bool,
    pub(super) is_connected: bool,
    /// See [`RouteCore::is_draining_source`](super::RouteCore::is_draining_source).
    pub(super) is_draining_source: bool,
    /// Whether the route takes no messages until an operator acts.
    pub(super) is_stopped: bool,
    pub(super) open_requests: usize,
    pub(super) pending_dead_letters: usize,
    pub(super) now: Instant,
}

impl AdmissionCheck<'_> {
    #[inline]
    pub(super) fn decide(&self) -> Admission {
        let Self {
            message, settings, ..
        } = *self;
        let max_wait = self.max_wait();
        let can_wait = max_wait == MaxWait::Unlimited;
        let admission = match message.guarantee() {
            Guarantee::Request => self.admit_request(),
            _ if can_wait && self.is_held_back() && !self.must_not_wait() => Admission::Wait,
            _ if message.verdict.is_some() => self.admit_decided(),
            // A timer has at most one call open, and does not make up for the ticks meanwhile.
            _ if self.follows_open_tick => Admission::Finish(Outcome::Expired),
            // A long history would fill the dead-letter queue with copies of the stream.
            _ if settings.is_old_history(&message.envelope) => Admission::Finish(Outcome::Expired),
            _ if !can_wait => self.admit_while_room(max_wait),
            Guarantee::AtLeastOnce | Guarantee::UntilSent => self.admit_kept(),
            Guarantee::AtMostOnce => self.admit_at_most_once(),
            Guarantee::BestEffort => self.admit_best_effort(),
        };
        let is_left_out = match admission {
            Admission::Wait | Admission::NextSource => true,
            // With another policy, the operator has asked for the drop.
            Admission::Finish(Outcome::Dropped(_)) => settings.overflow == Overflow::Block,
            _ => false,
        };
        // A source that has to wait would drop its next messages.
        if is_left_out && self.controls.shutdown.stores_pending(message, settings) {
            return match message.verdict {
                Some(_) => self.admit_decided(),
                None => self.spill_if_room(SpoolReason::Shutdown),
            };
        }
        // A source that waits by choice must not keep the others from the spool.
        let others_spool = settings.spool.takes_late() && !self.options.when_slow.follows_plan();
        match admission {
            Admission::Wait if others_spool => Admission::NextSource,
            admission => admission,
        }
    }

    /// Decides on a message whose outcome is known. It needs memory only for its dead letter.
    fn admit_decided(&self) -> Admission {
        let fits = self.options.replay || self.fits_in_bytes();
        // Even a full buffer takes one, because a rejected message may be larger than the buffer.
        let max_writes = if fits { self.settings.max_in_flight } else { 1 };
        if self.pending_dead_letters >= max_writes.max(1) {
            return Admission::Wait;
        }
        Admission::Queue
    }

    /// Decides on a message that must outlast a crash.
    fn admit_kept(&self) -> Admission {
        // Any other policy is applied instead of waiting.
        let would_wait = self.overflow() == Overflow::Block || self.is_held_back();
        let spools_late = self.policy.plans_to_spool(self.options.when_slow)
            || self.is_draining_source
            || (would_wait && self.must_not_wait());
        // Ahead of unread rows, the message would overtake them. If it then got a row itself, the
        // reader would load it a second time.
        let may_overflow = self.is_drained();
        self.spill_for(self.spool_reason(spools_late))
            .unwrap_or_else(|| self.queue_or_overflow(may_overflow))
    }

    /// Returns the maximum wait of the message's source, if the spool is what saves that source from
    /// losing messages.
    fn max_wait(&self) -> MaxWait {
        let envelope = &self.message.envelope;
        let Keeps::WhileRoom(max_wait) = envelope.terms.kept_as else {
            return MaxWait::Unlimited;
        };
        match max_wait {
            _ if self.options.replay || !self.settings.can_spool => MaxWait::Unlimited,
            MaxWait::WhileMoving if self.options.is_ending => MaxWait::None,
            // The listener sees no progress until the route has taken all parts of a message.
            MaxWait::WhileMoving if envelope.is_part => MaxWait::Brief,
            max_wait => max_wait,
        }
    }

    /// Decides on a message that the route [keeps while it has room](crate::Keeps::WhileRoom). It
    /// waits as long as that costs nothing, and then goes to the spool.
    fn admit_while_room(&self, max_wait: MaxWait) -> Admission {
        let key_waits = matches!(self.key, KeyIsolation::WithRoom | KeyIsolation::Full);
        let is_running = self.is_connected && !self.is_stopped && !key_waits;
        // A sender that slows down is why the route is behind, and loses nothing by that.
        let is_late = max_wait != MaxWait::WhileMoving && self.policy.is_behind(self.now);
        let is_prompt = is_running && !is_late;
        if is_prompt && self.can_queue() {
            return Admission::Queue;
        }
        let has_room = self.adopted_rows.has_room() && !self.is_store_failing;
        if is_prompt && !self.sources.has_reliable_pending() && self.may_wait(max_wait, has_room) {
            // Another writer of the path may not be able to wait at all.
            let is_from_path = self.message.envelope.terms.from_writer.is_some();
            let others_may_go_on =
                self.exceeds_share || is_from_path || self.key == KeyIsolation::Backlog;
            return if others_may_go_on {
                Admission::NextSource
            } else {
                Admission::Wait
            };
        }
        if has_room {
            return self.spill_if_room(SpoolReason::Late);
        }
        // Other messages may have filled the store, which must not stop the live ones.
        let key = key_of(&self.message.envelope, self.settings);
        let is_behind_rows = self.key != KeyIsolation::None
            || (!self.spool.is_drained() && self.spool.may_have_key(key));
        let sender = self.message.sender;
        if !is_behind_rows && self.shares.can_pass(sender, self.size(), self.usage) {
            Admission::PassBacklog
        } else {
            NO_ROOM
        }
    }

    /// Returns whether a source without acknowledgements can wait for a route that is delivering.
    fn may_wait(&self, max_wait: MaxWait, spool_has_room: bool) -> bool {
        let waits_for_buffer = self.is_drained();
        match max_wait {
            MaxWait::None => false,
            MaxWait::Brief => {
                waits_for_buffer && self.now < self.message.envelope.received_at + BRIEF_WAIT
            }
            MaxWait::WhileMoving => {
                // Behind a backlog, the sender gets a buffer's worth of rows, and then one for
                // each delivery.
                let is_ahead = self.adopted_rows.is_ahead_by(self.settings.buffer_messages);
                (waits_for_buffer || is_ahead || !spool_has_room)
                    && self.activity.has_moved_within(STARVED_AFTER, self.now)
                    && !self.sources.is_next_starved(self.now)
            }
            MaxWait::Unlimited => true,
        }
    }

    /// Decides on a message that a crash may lose. It is spooled only if the plan says so.
    fn admit_at_most_once(&self) -> Admission {
        let spools_late = self.policy.plans_to_spool(self.options.when_slow);
        self.spill_for(self.spool_reason(spools_late))
            .unwrap_or_else(|| self.queue_or_overflow(true))
    }

    /// Decides on a message whose sender accepts a loss. Where the route spools by default, it goes
    /// to disk only behind a row of its key, or if its key holds up others.
    fn admit_best_effort(&self) -> Admission {
        if !self.settings.spool.lets_pass(Guarantee::BestEffort) {
            return self.admit_at_most_once();
        }
        let reason = self.spool_reason(false);
        let key = || key_of(&self.message.envelope, self.settings);
        // From memory, the message would overtake an older value of its topic.
        let has_unread_rows = !self.spool.is_drained() && self.spool.may_have_key(key());
        if has_unread_rows || self.key == KeyIsolation::Backlog {
            return self.spill_if_room(reason.unwrap_or(SpoolReason::Late));
        }
        match self.spill_for(reason) {
            Some(admission) => admission,
            None if self.can_queue() => Admission::Queue,
            None => self.pass_wait_or_drop(),
        }
    }

    /// Decides on a request. It passes the spool, and has slots of its own.
    fn admit_request(&self) -> Admission {
        if self.is_held_back() {
            // It must not keep the one-way messages behind it from the spool.
            let is_in_the_way =
                self.settings.spool.while_stopped && self.sources.has_reliable_pending();
            return if is_in_the_way {
                REFUSE
            } else {
                Admission::Wait
            };
        }
        let open = self.open_requests;
        // The first request needs no room, so that one-way messages cannot keep out all requests.
        let fits = open < self.shares.slots() && (open == 0 || self.fits_in_bytes());
        // A request that has failed a check is answered at once, and so needs no room.
        if fits || self.message.verdict.is_some() {
            return Admission::Queue;
        }
        match self.settings.overflow {
            Overflow::Block | Overflow::Spill => Admission::Wait,
            Overflow::Reject => REFUSE,
            Overflow::DropNewest | Overflow::DropOldest => DROP,
        }
    }

    /// Returns `None` unless the message goes to the spool for `reason`.
    fn spill_for(&self, reason: Option<SpoolReason>) -> Option<Admission> {
        match reason? {
            // The other sites would wait for each row of a site's waiting key. So that message is
            // queued, and written at the next tick.
            SpoolReason::BlocksOthers if self.message.sender.is_site() => None,
            reason @ (SpoolReason::BlocksOthers | SpoolReason::Late | SpoolReason::Shutdown) => {
                Some(self.spill_if_room(reason))
            }
        }
    }

    fn spill_if_room(&self, reason: SpoolReason) -> Admission {
        let max_bytes = self.settings.spool_write_bytes();
        if !self.spool.has_capacity(self.size(), max_bytes) {
            return Admission::Wait;
        }
        // The source of such a message can wait, or it would have been dropped.
        let is_limited = self.message.envelope.is_kept_while_room()
            && reason != SpoolReason::Shutdown
            && !self.options.replay;
        if is_limited && !self.adopted_rows.has_room() {
            return Admission::NextSource;
        }
        // At the limit of skipped rows, the spool's reader would stop for all sites.
        if self.shares.is_over_quota(self.message.sender) {
            return Admission::NextSource;
        }
        Admission::Spill(reason)
    }

    /// Queues a message in order, or else applies the `overflow` policy if it `may_overflow`.
    fn queue_or_overflow(&self, may_overflow: bool) -> Admission {
        let is_replay = self.options.replay;
        let overflow = self.overflow();
        // The messages of other sources may still fit.
        let others_may_fit = self.exceeds_share || self.key == KeyIsolation::Backlog;
        if others_may_fit && (is_replay || overflow == Overflow::Block) {
            return Admission::NextSource;
        }
        if self.can_queue() {
            return Admission::Queue;
        }
        // `overflow` applies neither to a route that is only stopped, nor to a replay, which can
        // wait.
        if self.is_held_back() || is_replay || !may_overflow {
            return Admission::Wait;
        }
        match overflow {
            Overflow::Block | Overflow::Spill => Admission::Wait,
            // An at-most-once message does not wait for the spool.
            _ if self.has_room() => Admission::Queue,
            Overflow::Reject => REFUSE,
            Overflow::DropOldest => Admission::Displace(self.size()),
            Overflow::DropNewest => DROP,
        }
    }

    /// Decides on a best-effort message that cannot be queued, on a route that spools the others.
    /// It passes a backlog. Otherwise it waits, unless that would keep the others from the spool.
    fn pass_wait_or_drop(&self) -> Admission {
        let envelope = &self.message.envelope;
        let has_rows = self.backlog.messages() > 0 || !self.spool.is_drained();
        let is_running = self.is_connected && !self.is_stopped;
        // The messages behind a part are still in the splitter, and may need the spool.
        let is_in_the_way =
            self.sources.has_reliable_pending() || (envelope.is_part && (has_rows || !is_running));
        let sender = self.message.sender.at_most_once();
        if (is_in_the_way || has_rows) && self.shares.can_pass(sender, self.size(), self.usage) {
            return Admission::PassBacklog;
        }
        // After a burst, the buffer soon drains, so a short wait is better than a drop.
        let may_get_room = is_running
            && !self.policy.is_behind(self.now)
            && self.now < envelope.received_at + SPOOL_AFTER;
        if is_in_the_way && !may_get_room {
            return DROP;
        }
        if self.exceeds_share {
            Admission::NextSource
        } else {
            Admission::Wait
        }
    }

    fn spool_reason(&self, spools_late: bool) -> Option<SpoolReason> {
        let message = NewMessage {
            spools_late,
            can_be_sent: self.is_connected && self.can_queue(),
            key: self.key,
        };
        self.policy.on_arrival(message, self.now)
    }

    /// See [`SpoolPolicy::must_not_wait`].
    fn must_not_wait(&self) -> bool {
        let controls = self.controls;
        // The route is about to close without admitting a message that only the gateway has.
        let would_be_lost = controls.phase == Phase::Draining
            && (controls.is_paused() || controls.halted || !self.is_connected)
            && self.message.is_only_copy();
        let on_disk = self.backlog.messages();
        let spool = SpoolLevel {
            rows: on_disk + self.spool.arriving().0 as u64,
            is_drained: self.is_drained(),
            has_shared_row: on_disk > 0 && self.backlog.has_shared_row(),
            is_route_stopped: self.is_stopped,
        };
        self.policy
            .must_not_wait(self.options.when_slow, would_be_lost, spool)
    }

    /// Returns whether the route is stopped for this source.
    const fn is_held_back(&self) -> bool {
        // A replay is how an operator empties a full dead-letter queue.
        self.is_stopped && !self.options.replay
    }

    /// Returns whether memory can take the message without it overtaking a row.
    fn can_queue(&self) -> bool {
        self.has_room() && !self.is_held_back() && self.is_drained()
    }

    /// Returns whether the spool has no row that the message would have to follow.
    fn is_drained(&self) -> bool {
        self.spool.is_drained() && self.key != KeyIsolation::Backlog
    }

    fn has_room(&self) -> bool {
        !self.exceeds_share && self.shares.has_capacity(self.size(), self.usage)
    }

    const fn fits_in_bytes(&self) -> bool {
        self.usage.bytes + self.size() <= self.settings.buffer_bytes
    }

    fn overflow(&self) -> Overflow {
        self.message.envelope.terms.overflow
    }

    const fn size(&self) -> usize {
        self.message.size + ENTRY_OVERHEAD
    }
}
