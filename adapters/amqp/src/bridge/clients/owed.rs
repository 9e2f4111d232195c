//! One message on its way to a client, and who answers for it until the client does. [amqp 5.3]

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use weida_bridge::fabric::Settle;
use weida_bridge::{DropCause, Envelope, Outcome, RouteId};

use super::questions::Questions;
use crate::amqp10::codec::DeliveryState;
use crate::amqp10::termini::{Found, MessageRow, Row};

/// How long a message waits for a client that may want it, when those that are there never will.
const ELSEWHERE: Duration = Duration::from_secs(600);

/// A message on its way to a client.
#[derive(Debug)]
pub(crate) struct Owed {
    pub(crate) envelope: Envelope,
    holder: Holder,
    /// Attempts that a client began.
    pub(super) failed: u32,
    /// How often it came back.
    pub(super) returns: u32,
    /// Clients that never want it again, and until when it waits for another one.
    elsewhere: Option<(Vec<u64>, Instant)>,
}

/// Who has the message if the client does not take it.
#[derive(Debug)]
enum Holder {
    /// Its source, which waits for the outcome.
    Route(Settle),
    /// Our store; its source is done with it.
    Store(Row),
    /// Its requester, which waits for an answer under this name.
    Answer(Arc<Questions>, Box<str>),
}

/// What a client says of a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Said {
    /// It has it.
    Accepted,
    /// Nobody can ever have it.
    Rejected,
    /// It never got it.
    Unsent,
    /// It did not touch it.
    Released,
    /// It failed over it, or nobody knows.
    Failed,
    /// Somebody else is to have it; the client may have failed over it before.
    Elsewhere {
        /// That counts.
        failed: bool,
    },
}

impl Said {
    pub(crate) const fn of(state: Option<&DeliveryState>) -> Self {
        match state {
            Some(DeliveryState::Accepted) => Self::Accepted,
            Some(DeliveryState::Rejected(_)) => Self::Rejected,
            Some(DeliveryState::Modified {
                delivery_failed,
                undeliverable_here: true,
            }) => Self::Elsewhere {
                failed: *delivery_failed,
            },
            Some(
                DeliveryState::Released
                | DeliveryState::Modified {
                    delivery_failed: false,
                    ..
                },
            ) => Self::Released,
            _ => Self::Failed,
        }
    }
}

impl Owed {
    /// A message whose source waits.
    pub(super) const fn new(envelope: Envelope, settle: Settle) -> Self {
        Self {
            envelope,
            holder: Holder::Route(settle),
            failed: 0,
            returns: 0,
            elsewhere: None,
        }
    }

    /// A message out of our store.
    pub(super) fn found(found: Found, route: RouteId) -> Self {
        let (failed, returns) = found.attempts;
        Self {
            envelope: Envelope {
                route,
                ..found.envelope
            },
            holder: Holder::Store(found.row),
            failed,
            returns,
            elsewhere: None,
        }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.envelope.payload.len()
    }

    /// Whether our store has it, whatever becomes of the client.
    pub(crate) const fn is_kept(&self) -> bool {
        matches!(self.holder, Holder::Store(_))
    }

    /// What our store has of it; nothing where its source has it.
    pub(super) const fn kept_bytes(&self) -> Option<u64> {
        match &self.holder {
            Holder::Store(row) => Some(row.bytes()),
            Holder::Route(_) | Holder::Answer(..) => None,
        }
    }

    /// Whether nobody waits for its outcome any more.
    pub(crate) fn is_abandoned(&self) -> bool {
        match &self.holder {
            Holder::Route(settle) => settle.is_abandoned(),
            Holder::Store(_) | Holder::Answer(..) => false,
        }
    }

    /// Whether its source waits for an answer, and nobody was asked yet.
    pub(crate) fn asks(&self) -> bool {
        matches!(&self.holder, Holder::Route(settle) if settle.wants_reply())
    }

    /// It was sent: from now on its requester waits under this name.
    pub(crate) fn ask(&mut self, questions: &Arc<Questions>, name: Box<str>, max_bytes: usize) {
        let waits = Holder::Answer(Arc::clone(questions), name.clone());
        if let Holder::Route(settle) = std::mem::replace(&mut self.holder, waits) {
            questions.open(name, settle, max_bytes);
        }
    }

    /// What a client says of a request. `None` when there is nothing more to do: the answer tells the rest, or nobody knows what it did.
    pub(super) fn asked(mut self, said: Said) -> Option<Self> {
        let Holder::Answer(questions, name) = &self.holder else {
            return Some(self);
        };
        if said == Said::Accepted {
            return None;
        }
        let settle = questions.close(name)?;
        if matches!(said, Said::Failed | Said::Elsewhere { failed: true }) {
            // It may have been served: nobody asks again. [amqp 7]
            settle.settle(Outcome::Indeterminate);
            return None;
        }
        self.holder = Holder::Route(settle);
        Some(self)
    }

    /// What is written down of it; `place` is the listener and the address.
    pub(crate) fn row(&self, place: (&str, &str)) -> MessageRow {
        MessageRow::new(&self.envelope, place, (self.failed, self.returns))
    }

    /// From now on our store answers for it.
    pub(crate) fn keep(&mut self, row: Row) {
        match std::mem::replace(&mut self.holder, Holder::Store(row)) {
            Holder::Route(settle) => settle.settle(Outcome::Stored),
            // It changed its place in the store.
            Holder::Store(older) => older.forget(),
            Holder::Answer(..) => {}
        }
    }

    /// Ends it with an outcome that is no fault of the message, or that its source looks after. Back when it is neither: the store
    /// has it, and the cause.
    pub(super) fn end(self, outcome: Outcome) -> Option<(Self, DropCause)> {
        let cause = match &outcome {
            Outcome::Refused(refusal) => Some(refusal.cause()),
            Outcome::Dropped(cause) => Some(*cause),
            _ => None,
        };
        match (self.holder, cause) {
            (Holder::Route(settle), _) => {
                settle.settle(outcome);
                None
            }
            (Holder::Answer(questions, name), _) => {
                if let Some(settle) = questions.close(&name) {
                    settle.settle(outcome);
                }
                None
            }
            (Holder::Store(row), None) => {
                row.forget();
                None
            }
            (holder @ Holder::Store(_), Some(cause)) => Some((Self { holder, ..self }, cause)),
        }
    }

    /// The same message as if nobody had tried it.
    pub(super) fn afresh(self) -> Self {
        Self {
            failed: 0,
            returns: 0,
            elsewhere: None,
            ..self
        }
    }

    /// The message, and the word that ends it.
    pub(super) fn into_parts(self) -> (Envelope, impl FnOnce(Outcome)) {
        let holder = self.holder;
        let end = move |outcome| match holder {
            Holder::Route(settle) => settle.settle(outcome),
            Holder::Store(row) => row.forget(),
            Holder::Answer(..) => {}
        };
        (self.envelope, end)
    }

    /// A client never wants it again.
    pub(super) fn refuse_for(&mut self, client: u64, now: Instant) {
        let until = now + ELSEWHERE;
        let (clients, _) = self.elsewhere.get_or_insert_with(|| (Vec::new(), until));
        clients.push(client);
    }

    /// Whether a client may have it.
    pub(super) fn is_for(&self, client: u64) -> bool {
        let refused = self.elsewhere.as_ref();
        refused.is_none_or(|(clients, _)| !clients.contains(&client))
    }

    /// When it has waited for too long for somebody who wants it.
    pub(super) fn waits_until(&self) -> Option<Instant> {
        self.elsewhere.as_ref().map(|(_, until)| *until)
    }
}
