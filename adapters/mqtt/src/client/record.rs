//! What of the traffic with a broker outlives the process, in the rows that a client's session has here. [mqtt 13] [mqtt 4.3]
//!
//! | Message | Kept | Because |
//! | --- | --- | --- |
//! | from the broker, QoS 2 | its identifier, before PUBREC | the broker may send it again |
//! | to the broker, nobody else would send it again | all of it | its source was told that it is on its way |
//! | to the broker, its source waits for the end, QoS 2 | its identifier, before PUBLISH | the broker holds it back until PUBREL |
//! | the same, QoS 1 | nothing | its source sends it again |

use std::sync::Arc;

use tokio::time::Instant;

use crate::bridge::PendingDelivery;
use crate::codec::{Publish, QoS};
use crate::router::Message;
use crate::session::{Keeper, MessageCopy, Token};

/// Where a connector writes down what it promised to one broker. Without a store it writes nothing, and nothing waits.
#[derive(Debug)]
pub(super) struct Record {
    keeper: Keeper,
    /// The content of messages of which only the identifier is kept.
    nothing: Arc<Message>,
}

/// A message toward the broker beside what is sent: who waits for its end, and what is kept of it.
#[derive(Debug)]
pub(super) struct Sent {
    /// `None` for a reply, and for a message that was restored from the store.
    pub(super) pending: Option<PendingDelivery>,
    /// Without `pending`, the number of connections that this message may have ended.
    pub(super) losses: u8,
    pub(super) expires_at: Option<Instant>,
    pub(super) kept: Option<Kept>,
}

/// The row of a message toward the broker.
#[derive(Debug)]
pub(super) struct Kept {
    copy: MessageCopy,
    /// The row has the message, or had it before PUBREC.
    whole: bool,
}

impl Sent {
    /// An earlier run knew what it was; here is only its identifier.
    pub(super) fn is_unknown(&self) -> bool {
        self.pending.is_none() && self.kept.as_ref().is_some_and(|kept| !kept.whole)
    }
}

impl Kept {
    /// A row of an earlier run.
    pub(super) const fn restored(copy: MessageCopy, whole: bool) -> Self {
        Self { copy, whole }
    }

    /// What PUBLISH or PUBREL waits for.
    pub(super) const fn token(&self) -> Token {
        self.copy.kept
    }

    /// The message, if this is where it is kept.
    pub(super) fn message(&self) -> Option<&Arc<Message>> {
        self.whole.then_some(&self.copy.message)
    }
}

impl Default for Record {
    fn default() -> Self {
        Self::new(Keeper::default())
    }
}

impl Record {
    pub(super) fn new(keeper: Keeper) -> Self {
        Self {
            keeper,
            nothing: Arc::new(Message::new(Publish::default(), Instant::now())),
        }
    }

    pub(super) const fn keeper(&self) -> &Keeper {
        &self.keeper
    }

    /// Writes down a message of QoS 1 or 2 that goes out under number `seq`. `only_here`: nobody else would send it again.
    pub(super) fn keep(
        &self,
        publish: &Publish,
        seq: u64,
        only_here: bool,
        expires_at: Option<Instant>,
        now: Instant,
    ) -> Option<Kept> {
        if !self.keeper.keeps() || (publish.qos == QoS::AtLeastOnce && !only_here) {
            return None;
        }
        let message = match only_here {
            true => Arc::new(Message::until(publish.clone(), now, expires_at)),
            false => Arc::clone(&self.nothing),
        };
        Some(self.write(message, publish.qos, seq, only_here))
    }

    fn write(&self, message: Arc<Message>, qos: QoS, seq: u64, whole: bool) -> Kept {
        let mut copy = MessageCopy::new(message, qos);
        let token = match whole {
            // It may be acknowledged before it is written.
            true => self.keeper.take(&mut copy, seq, true),
            false => self.keeper.take_number(&mut copy, seq),
        };
        if qos == QoS::ExactlyOnce {
            copy.kept = token;
        }
        Kept { copy, whole }
    }

    /// PUBREC came: PUBREL waits until a restart would not send the message again.
    pub(super) fn received(&self, kept: &mut Kept) {
        if kept.whole {
            kept.copy.kept = self.keeper.received_by_client(&kept.copy);
        }
    }

    /// The message has another number now.
    pub(super) fn renumber(&self, kept: &mut Kept, seq: u64) {
        if kept.copy.seq == seq {
            return;
        }
        let journal = Arc::clone(self.keeper.journal());
        let _whole = journal.whole();
        if !kept.whole {
            self.finished(kept);
        }
        let token = match kept.whole {
            true => self.keeper.take(&mut kept.copy, seq, true),
            false => self.keeper.take_number(&mut kept.copy, seq),
        };
        if kept.copy.qos == QoS::ExactlyOnce {
            kept.copy.kept = token;
        }
    }

    /// The message is over.
    pub(super) fn finished(&self, kept: &Kept) {
        self.keeper.finished(&kept.copy, false);
    }
}
