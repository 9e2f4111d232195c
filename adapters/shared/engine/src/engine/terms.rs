//! Decides the [`Terms`] of a message, from the facts of its source and the keys of its route.
//!
//! A message that has terms already has come from the writer of a path, from the spool, or from
//! before a reload. One rule covers all three: **the message keeps its terms where they are safer than
//! the route's plan, unless the route has an explicit key for them.** So neither a new source nor
//! another writer of a path can weaken a backlog.
//!
//! `gateway/tests/snapshots/terms.txt` has the result for each source, destination and key.

use super::guarantee::UnroutableBasis;
use super::settings::RouteSettings;
use crate::message::envelope::{Envelope, SourceKind};
use crate::message::policy::{DeadLetterTarget, Ordering, Overflow, Unroutable};
use crate::message::terms::{Guarantee, Keeps, MaxWait, Terms};

impl RouteSettings {
    /// Gives its terms to a one-way message that enters the route. `has_tag` is whether the source
    /// asks for its outcome.
    #[inline]
    pub fn enter(&self, envelope: &mut Envelope, has_tag: bool) {
        // The parts of a split message enter with the terms of the whole.
        if !envelope.is_adopted() {
            let kept_as = self.kept_as(envelope, has_tag);
            envelope.terms.kept_as = kept_as;
            if kept_as != Keeps::Acknowledged {
                // The message is no longer best-effort, so the plan applies to it.
                envelope.terms.guarantee = envelope.terms.guarantee.max(Guarantee::AtMostOnce);
            }
        }
        envelope.terms = self.terms(envelope);
    }

    /// Returns the class in which the route adopts a message: it keeps the message although no sender
    /// waits for that. `Acknowledged` means that it does not.
    fn kept_as(&self, envelope: &Envelope, has_tag: bool) -> Keeps {
        let keeps = match self.plan.keeps() {
            Some(_) if !envelope.is_fire_and_forget(has_tag) => Keeps::Acknowledged,
            // Only the path knows how long the source of this writer can wait.
            Some(Keeps::WhileRoom(_)) if envelope.terms.from_writer.is_some() => {
                envelope.terms.kept_as
            }
            Some(keeps) => keeps,
            None => Keeps::Acknowledged,
        };
        match keeps {
            // The sender of a push, or of a will at QoS 1, has not accepted a loss. Such a message
            // has the route's full guarantee without being adopted.
            Keeps::WhileRoom(MaxWait::WhileMoving | MaxWait::Unlimited)
                if !envelope.is_best_effort() =>
            {
                Keeps::Acknowledged
            }
            Keeps::Acknowledged | Keeps::WhileRoom(_) | Keeps::All => keeps,
        }
    }

    /// Returns the terms of a one-way message that the route has.
    #[must_use]
    #[inline]
    pub fn terms(&self, envelope: &Envelope) -> Terms {
        let before = envelope.terms;
        let planned = if envelope.is_best_effort() {
            Guarantee::BestEffort
        } else {
            self.plan.best()
        };
        let mut terms = Terms {
            guarantee: planned,
            is_tick: envelope.source_kind == SourceKind::Timer && self.tick_period.is_some(),
            min_ordering: Ordering::None,
            overflow: self.overflow,
            dead_letter: self.dead_letter,
            ..before
        };
        let mut unroutable = (self.on_unroutable, self.unroutable_basis);

        let keys = &self.own_keys;
        if let Some(guarantee) = keys.min_guarantee(&before) {
            terms.guarantee = planned.max(guarantee);
            if terms.overflow.drops() {
                terms.overflow = Overflow::Block;
            }
            let had_dead_letters = before.dead_letter != DeadLetterTarget::Discard;
            let discards = terms.dead_letter == DeadLetterTarget::Discard;
            if discards && had_dead_letters && !keys.has_dead_letter {
                terms.dead_letter = DeadLetterTarget::Store;
            }
            if let Some(default) = keys.default_unroutable {
                unroutable = safest_unroutable(unroutable, default, &before);
            }
        }
        if terms.guarantee.is_kept() && !keys.has_ordering {
            terms.min_ordering = before.from_writer.unwrap_or_default().ordering;
        }

        let (policy, basis) = unroutable;
        terms.on_unroutable = basis.apply(policy, envelope.source_kind);
        terms.is_unroutable_configured = basis == UnroutableBasis::Configured;
        terms.dead_letter = match terms.dead_letter {
            // Its sender accepts a loss, so a rejection is only counted.
            _ if terms.guarantee == Guarantee::BestEffort => DeadLetterTarget::Discard,
            // The messages that senders rely on must not stop at one that has no acknowledgement.
            DeadLetterTarget::Stop if envelope.is_kept_while_room() => DeadLetterTarget::Store,
            target => target,
        };
        terms
    }

    /// Returns the terms of a message whose sender waits for a reply.
    pub(crate) fn request_terms(&self, envelope: &Envelope) -> Terms {
        let keeps_rejected = self.requests.is_some_and(|all| all.keeps_rejected);
        let mut terms = Terms {
            guarantee: Guarantee::Request,
            ..self.terms(envelope)
        };
        if !keeps_rejected {
            terms.dead_letter = DeadLetterTarget::Discard;
        }
        terms
    }
}

/// Returns the policy for a message that had the terms `before`, in a route without `on_unroutable`.
/// `planned` follows the current writers of the route's path.
fn safest_unroutable(
    planned: (Unroutable, UnroutableBasis),
    default: (Unroutable, UnroutableBasis),
    before: &Terms,
) -> (Unroutable, UnroutableBasis) {
    let (policy, basis) = planned;
    let discards = match policy {
        Unroutable::Drop => true,
        Unroutable::Filter => before.guarantee.resends() && before.kept_as == Keeps::Acknowledged,
        Unroutable::Retry | Unroutable::DeadLetter => false,
    };
    match before.from_writer.and_then(|keys| keys.on_unroutable) {
        // A current key that keeps messages wins, so that the operator can change it for a backlog.
        _ if basis == UnroutableBasis::Configured && policy.keeps_message() => planned,
        Some(of_writer) if of_writer.keeps_message() => (of_writer, UnroutableBasis::Configured),
        None if discards => default,
        Some(_) | None => planned,
    }
}
