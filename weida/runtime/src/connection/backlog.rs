//! Transfers of one connection that stand in line at full queues.
//!
//! Behind a reader that is slower than its sender that is every transfer, so none
//! of them gets a task. Each is an open stream: the stream budget bounds them.
//! `[weida FC-4]`

use super::delivery::Delivered;
use crate::exec::Scope;
use crate::queue::Place;
use crate::transfer::IncomingTransfer;

/// Their places; dropped, it gives up what still waits.
#[derive(Default)]
pub(super) struct Backlog(Vec<Place<IncomingTransfer>>);

impl Backlog {
    /// Lets an arrival wait whose queue is full.
    pub(super) async fn keep(&mut self, waiting: Option<Delivered>, scope: &mut Scope) {
        match waiting.and_then(Delivered::line_up) {
            None => {}
            Some(Delivered::InLine(place)) => self.remember(place),
            Some(other) => {
                // The reader is usually just behind: one turn of the scheduler is
                // cheaper than a task.
                tokio::task::yield_now().await;
                if let Some(other) = other.retry() {
                    other.forward(scope);
                }
            }
        }
    }

    fn remember(&mut self, place: Place<IncomingTransfer>) {
        if self.0.len() == self.0.capacity() {
            self.0.retain(Place::waits);
            // As many come before the next look as that one goes through.
            self.0.reserve_exact(self.0.len());
        }
        self.0.push(place);
    }

    /// The connection is lost: the rest waits as its other arrivals do.
    pub(super) fn hand_over(self, scope: &mut Scope) {
        for place in self.0.into_iter().filter(Place::waits) {
            scope.spawn(place);
        }
    }
}
