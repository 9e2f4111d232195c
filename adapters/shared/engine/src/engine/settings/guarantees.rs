//! Applies a route's settings to one message, which may bring a guarantee from a path's writer.

use super::{DeadLetterTarget, Ordering, Overflow, RouteSettings, Unroutable};
use crate::engine::guarantee::{Guarantee, Keeps, Policy, UnroutableBasis};
use crate::message::envelope::{Envelope, PriorGuarantee};

impl RouteSettings {
    /// Returns the guarantee of a one-way message.
    #[must_use]
    pub fn guarantee(&self, envelope: &Envelope) -> Guarantee {
        let planned = self.plan.guarantee(envelope.source_mode);
        planned.at_least(self.honour(envelope.prior_guarantee))
    }

    /// Returns whether the route reads a published path.
    pub(crate) const fn is_reader(&self) -> bool {
        self.own_policy.is_some()
    }

    /// Returns the messages that the route adopts from any of its sources. Behind a path, the
    /// default depends on the writer of each message, so the path applies that.
    pub(crate) const fn adopts(&self) -> Keeps {
        match self.plan.keeps() {
            Some(Keeps::WhileRoom(_)) if self.is_reader() => Keeps::Acknowledged,
            Some(keeps) => keeps,
            None => Keeps::Acknowledged,
        }
    }

    /// Returns as much of a prior guarantee as the route's own keys and its destination allow.
    #[must_use]
    pub fn honour(&self, prior: Option<PriorGuarantee>) -> Option<PriorGuarantee> {
        let mut prior = prior?;
        let own = self.own_policy?;
        let best = own.plan.best();
        prior.resends &= best.resends();
        if own.unroutable_basis == UnroutableBasis::Configured {
            prior.on_unroutable = None;
        }
        // The ordering belongs to the whole route, so one writer's also applies to the others' messages.
        prior.ordering = if self.inherits_ordering {
            prior.ordering.max(self.ordering)
        } else {
            Ordering::None
        };
        best.is_kept().then_some(prior)
    }

    /// Returns the ordering that the route needs while it has this message.
    pub(crate) fn ordering_for(&self, envelope: &Envelope) -> Ordering {
        let prior = self.honour(envelope.prior_guarantee);
        self.ordering.max(prior.unwrap_or_default().ordering)
    }

    /// Returns whether the route keeps a message whatever the current writers of its path say.
    pub(crate) fn is_protected(&self, envelope: &Envelope) -> bool {
        self.honour(envelope.prior_guarantee).is_some()
    }

    /// Returns whether a message waits at its source while the route is full, instead of being spooled,
    /// rejected or dropped.
    pub(crate) fn blocks(&self, envelope: &Envelope) -> bool {
        match self.overflow {
            Overflow::Block => true,
            Overflow::DropNewest | Overflow::DropOldest => self.is_protected(envelope),
            Overflow::Reject | Overflow::Spill => false,
        }
    }

    /// Returns whether a message is a tick, which the next one replaces. A route whose path has only
    /// timers left may still have the messages of former writers, or those that peers pushed straight
    /// into it.
    pub(crate) fn is_tick(&self, envelope: &Envelope) -> bool {
        let is_from_peer = envelope.peer.is_some() || envelope.stored_peer_id.is_some();
        self.tick_period.is_some()
            && !is_from_peer
            && !self.is_protected(envelope)
            && !envelope.is_best_effort()
    }

    /// Returns the guarantee that this route passes to the readers of its path with a message.
    #[must_use]
    pub fn guarantee_for_readers(&self, envelope: &Envelope) -> Option<PriorGuarantee> {
        let guarantee = self.guarantee(envelope);
        let may_drop = matches!(self.overflow, Overflow::DropNewest | Overflow::DropOldest);
        let is_expendable = self.is_tick(envelope) || (may_drop && !self.is_protected(envelope));
        if is_expendable || !guarantee.is_kept() {
            return None;
        }
        let policy = self.policy_for(envelope);
        let drops_unroutable = policy.unroutable_basis == UnroutableBasis::Configured
            && policy.on_unroutable == Unroutable::Drop;
        Some(PriorGuarantee {
            resends: guarantee.resends(),
            may_be_discarded: drops_unroutable || policy.dead_letter == DeadLetterTarget::Discard,
            on_unroutable: policy.keeping_unroutable(),
            ordering: self.ordering_for(envelope),
        })
    }

    /// Returns the policy that the route has with its current writers.
    #[must_use]
    pub const fn policy(&self) -> Policy {
        Policy {
            plan: self.plan,
            on_unroutable: self.on_unroutable,
            unroutable_basis: self.unroutable_basis,
            dead_letter: self.dead_letter,
        }
    }

    /// Like [`policy`](Self::policy), but a message keeps the protection that its own writer gave it.
    #[must_use]
    pub fn policy_for(&self, envelope: &Envelope) -> Policy {
        let mut policy = self.policy();
        let Some((prior, own)) = self.honour(envelope.prior_guarantee).zip(self.own_policy) else {
            return policy;
        };
        if policy.dead_letter == DeadLetterTarget::Discard && !prior.may_be_discarded {
            policy.dead_letter = own.dead_letter;
        }
        // A current key that keeps messages wins, so that the operator can change it for a backlog.
        if policy.keeping_unroutable().is_some() {
            return policy;
        }
        let is_discarded = match policy.on_unroutable {
            Unroutable::Drop => true,
            Unroutable::Filter => prior.resends,
            Unroutable::Retry | Unroutable::DeadLetter => false,
        };
        if let Some(on_unroutable) = prior.on_unroutable {
            policy.on_unroutable = on_unroutable;
            policy.unroutable_basis = UnroutableBasis::Configured;
        } else if is_discarded && !prior.may_be_discarded {
            policy.on_unroutable = own.on_unroutable;
            policy.unroutable_basis = own.unroutable_basis;
        }
        policy
    }

    /// Returns whether a message from a path must reach a subscriber, whatever the current writers say.
    #[must_use]
    pub fn needs_subscriber(&self, envelope: &Envelope) -> bool {
        self.is_protected(envelope) && self.unroutable(envelope).keeps_message()
    }

    /// Returns what happens to a message that nothing reads.
    #[must_use]
    pub fn unroutable(&self, envelope: &Envelope) -> Unroutable {
        self.policy_for(envelope).unroutable(envelope.source_kind)
    }
}
