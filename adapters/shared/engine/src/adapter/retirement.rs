//! The retirement of a gateway, which leaves its work to other gateways for good.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use crate::WeakList;

/// The signal that the gateway retires, and the work that components have left. A component gets
/// this value from [`Process::shared`](super::Process::shared).
///
/// A source that reads a queue needs none of this, because it is
/// [suspended](crate::SourceHandle::is_suspended). A source with a subscription must end it, and
/// pass the messages that still arrive to its route.
#[derive(Debug, Default)]
pub struct Retirement {
    begun: CancellationToken,
    parts: WeakList<RetirementProgress>,
}

impl Retirement {
    /// Begins the retirement, which lasts until the process ends.
    pub fn begin(&self) {
        self.begun.cancel();
    }

    /// Returns whether the retirement has begun.
    #[must_use]
    pub fn has_begun(&self) -> bool {
        self.begun.is_cancelled()
    }

    /// Returns a token that is cancelled when the retirement begins.
    #[must_use]
    pub fn token(&self) -> CancellationToken {
        self.begun.child_token()
    }

    /// Makes a retirement wait for `subject`, until the result is dropped or has nothing remaining.
    #[must_use]
    pub fn register(&self, subject: String, remaining: &'static str) -> Arc<RetirementProgress> {
        let progress = Arc::new(RetirementProgress {
            subject,
            remaining: Mutex::new(Some(remaining)),
        });
        self.parts.push(&progress);
        progress
    }

    /// Returns each subject that has work left, with a description of that work.
    #[must_use]
    pub fn remaining(&self) -> Vec<(String, &'static str)> {
        let mut all = Vec::new();
        for part in self.parts.to_vec() {
            let remaining = *part.remaining.lock();
            all.extend(remaining.map(|reason| (part.subject.clone(), reason)));
        }
        all
    }
}

/// The progress of one part of a component, such as a session at a broker.
#[derive(Debug)]
pub struct RetirementProgress {
    subject: String,
    remaining: Mutex<Option<&'static str>>,
}

impl RetirementProgress {
    /// Describes the work that is left. `None` means that this part has finished.
    pub fn set_remaining(&self, remaining: Option<&'static str>) {
        *self.remaining.lock() = remaining;
    }
}
