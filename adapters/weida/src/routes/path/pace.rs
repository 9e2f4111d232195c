//! Decides which reader a writer waits for.
//!
//! | The reader | A message that the writer keeps | Any other, if the reader is full |
//! | --- | --- | --- |
//! | makes progress | waits, so the slowest sets the pace | waits if the source can be slowed |
//! | is stalled or down | waits, or is spooled if another reader could go on | is dropped for it |
//! | may lose messages | is handed over at once | is dropped for it |
//!
//! A reader's own plan may spool a message earlier, also one that the writer does not keep. A message
//! is not dropped while waiting would cost no other reader anything.

use weida_engine::MaxWait;
use weida_engine::adapter::{Flow, RouteSpec};
use weida_engine::engine::Progress;

use super::feed::{Backlog, Feed};

/// The readers of a path, as one writer sees them.
#[derive(Clone, Copy)]
pub(super) struct Pace<'a> {
    pub(super) writer: &'a RouteSpec,
    pub(super) has_peers: bool,
}

impl Pace<'_> {
    /// Returns whether a reader or a peer could go on while the writer waits for `feeds[index]`. Only
    /// the feeds at `candidates` count.
    fn holds_up_others(
        self,
        feeds: &[Feed],
        index: usize,
        candidates: impl Iterator<Item = usize>,
    ) -> bool {
        let mut others = candidates.map(|other| (other, &feeds[other]));
        // Peers now push into this reader, and wait until their former route is empty.
        let is_successor =
            self.writer.is_peer_writer() && feeds[index].reader.route.predecessor().is_some();
        self.has_peers
            || is_successor
            || others.any(|(other, feed)| other != index && feed.could_go_on())
    }

    /// Tells each reader whether to spool.
    pub(super) fn apply(self, feeds: &mut [Feed]) {
        // Of two readers that could go on, one is another reader for each feed.
        let going = (0..feeds.len()).filter(|index| feeds[*index].could_go_on());
        let going = Vec::from_iter(going.take(2));
        for index in 0..feeds.len() {
            if !feeds[index].is_removed {
                let holds_up_others = self.holds_up_others(feeds, index, going.iter().copied());
                feeds[index].set_pace(self.writer, holds_up_others);
            }
        }
    }

    /// Returns whether every reader is down and waits. A direct route would then stop consuming.
    pub(super) fn is_outage(self, feeds: &[Feed]) -> bool {
        let mut active = feeds.iter().filter(|feed| feed.is_active()).peekable();
        !self.has_peers
            && active.peek().is_some()
            && active.all(|feed| feed.progress == Progress::Down && feed.waits_in_outage())
    }

    /// Returns whether a message has to wait, because one of the `matching` feeds would drop it.
    pub(super) fn must_wait(self, feeds: &[Feed], is_kept: bool, matching: &[usize]) -> bool {
        let source = &self.writer.source;
        let can_be_slowed =
            source.origin.has_backpressure() && source.origin.flow != Flow::Discards;
        let any_has_room = || {
            matching
                .iter()
                .any(|index| feeds[*index].backlog == Backlog::HasRoom)
        };
        matching.iter().any(|&index| {
            let feed = &feeds[index];
            if feed.backlog == Backlog::HasRoom || (is_kept && !feed.is_lossy()) {
                return false;
            }
            let is_alone = !self.holds_up_others(feeds, index, 0..feeds.len());
            match feed.backlog {
                _ if feed.keeps_all() && !feed.is_lossy() => true,
                _ if feed.keeps_while_room == Some(MaxWait::Unlimited) => true,
                // The reader is writing a burst to its spool.
                Backlog::Full(_) if feed.keeps_while_room.is_some() => true,
                // The messages behind this one must reach the reader's spool.
                Backlog::Stuck => is_alone && !source.origin.flow.needs_prompt_acks(),
                Backlog::HasRoom | Backlog::Full(_) if can_be_slowed => {
                    !feed.is_lossy() || !any_has_room()
                }
                Backlog::HasRoom | Backlog::Full(_) => {
                    let matched = feeds.iter().filter(|feed| feed.has_matched);
                    is_alone || (!self.has_peers && matched.count() == 1)
                }
            }
        })
    }
}
