//! The phase of a route, and the restrictions that an operator or the gateway has put on it.
//!
//! ```text
//!          reconfigure            drain              close
//! Closed --------------> Running -------> Draining -------> Closed
//! ```

use crate::engine::sink::SendMode;
use crate::message::outcome::{DropCause, Outcome};

/// The switches that stop parts of a route.
#[derive(Debug, Default)]
pub(crate) struct Controls {
    pub(super) phase: Phase,
    pub(super) pause: Pause,
    pub(super) shutdown: Shutdown,
    /// Whether the route is halted because a message was undeliverable.
    pub(super) halted: bool,
    /// Whether the route is about to close, so that its sink must not wait for fuller batches.
    pub(super) is_flushing: bool,
    pub(super) is_retiring: bool,
    /// The reason why the destination counts as disconnected, whatever its state is.
    pub(super) hold: Option<&'static str>,
    /// Whether a window of the destination's replies is undelivered.
    pub(super) awaits_replies: bool,
    /// The number of [`SpoolLock`](crate::engine::SpoolLock)s.
    spool_locks: usize,
}

/// The extent of a pause.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Pause {
    #[default]
    Nothing,
    /// The route admits no messages and reads none from its spool, but delivers those in memory.
    Input,
    /// The route sends nothing either.
    Everything,
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    Running,
    /// The route is about to close. The spool is no longer read.
    Draining,
    /// The route has no messages in memory and admits none.
    #[default]
    Closed,
}

/// The progress of the process's shutdown. [`shutdown`](super::shutdown) has its rules.
///
/// ```text
///         Engine::stop               Engine::start_storing
/// No ----------------> Delivering -------------------------> Storing
/// ```
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(super) enum Shutdown {
    #[default]
    No,
    /// The route delivers what it has in memory, and stores the messages that it cannot admit.
    Delivering,
    /// The time is up. The route sends nothing, stores the rest, and returns other new messages.
    Storing,
}

impl Controls {
    /// See [`Engine::drain`](crate::Engine::drain).
    pub(crate) fn drain(&mut self) {
        self.is_flushing = true;
        if self.phase == Phase::Running {
            self.phase = Phase::Draining;
        }
    }

    /// See [`Engine::stop`](crate::Engine::stop).
    pub(crate) fn stop(&mut self) {
        self.drain();
        self.shutdown = Shutdown::Delivering;
    }

    /// See [`Engine::start_storing`](crate::Engine::start_storing).
    pub(crate) fn start_storing(&mut self) {
        self.drain();
        self.shutdown = Shutdown::Storing;
        self.pause = Pause::Everything;
    }

    /// See [`Engine::retire`](crate::Engine::retire).
    pub(crate) const fn retire(&mut self) {
        self.is_retiring = true;
    }

    /// Starts or ends a pause, and returns whether that changed anything.
    pub(crate) fn set_pause(&mut self, pause: Pause) -> bool {
        std::mem::replace(&mut self.pause, pause) != pause
    }

    pub(crate) const fn set_awaits_replies(&mut self, awaits_replies: bool) {
        self.awaits_replies = awaits_replies;
    }

    pub(crate) const fn lock_spool(&mut self) {
        self.spool_locks += 1;
    }

    pub(crate) const fn unlock_spool(&mut self) {
        self.spool_locks -= 1;
    }

    pub(crate) const fn is_spool_locked(&self) -> bool {
        self.spool_locks > 0
    }

    /// Returns whether a pause stops at least the input.
    pub(crate) fn is_paused(&self) -> bool {
        self.pause != Pause::Nothing
    }

    pub(crate) const fn is_retiring(&self) -> bool {
        self.is_retiring
    }

    pub(crate) const fn is_halted(&self) -> bool {
        self.halted
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.phase == Phase::Closed
    }

    pub(super) fn may_send(&self) -> bool {
        !self.halted
            && self.pause != Pause::Everything
            && self.hold.is_none()
            && !self.awaits_replies
            && !self.is_closed()
    }

    pub(crate) fn send_mode(&self) -> SendMode {
        if self.pause == Pause::Everything {
            SendMode::Paused
        } else if self.is_flushing {
            SendMode::Flush
        } else {
            SendMode::Normal
        }
    }

    /// Returns the outcome of a message that is lost because its source has ended.
    pub(crate) const fn abandoned_outcome(&self) -> Outcome {
        Outcome::Dropped(match self.phase {
            Phase::Running => DropCause::QueueFull,
            Phase::Draining | Phase::Closed => DropCause::Shutdown,
        })
    }
}
