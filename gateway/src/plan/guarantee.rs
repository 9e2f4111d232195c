//! Derives a route's guarantees from the capabilities of its source and destination.

mod check;

use std::time::Duration;

use weida_engine::adapter::{
    Acks, AnyEnd, Flow, OwnPath, PEER_WRITER_PREFIX, Receiver, Replies, Senders, SinkCaps,
    SourceCaps,
};
use weida_engine::config::Section;
use weida_engine::engine::{Ordering, Overflow, SpoolPlan, Spooling, Unroutable, UnroutableBasis};
use weida_engine::{AckOn, DeliveryClass, DeliveryPlan, Keeps, Level, LossDescription, RouteId};

use super::graph::Vertex;
use super::{DeadLetterTo, OwnSource, RouteOptions};

/// A route whose source and destination have been validated, but whose defaults have not been
/// derived yet.
#[derive(Clone)]
pub(super) struct RouteDraft {
    pub(super) name: RouteId,
    pub(super) id: RouteId,
    pub(super) section: Section,
    pub(super) options: RouteOptions,
    pub(super) is_request: bool,
    /// Whether the gateway has added the route as the opposite direction of another.
    pub(super) is_return: bool,
    pub(super) from: Option<AnyEnd>,
    pub(super) own_source: Option<OwnSource>,
    /// Whether the sink sends the route's one-way messages as requests, for `reply.to`.
    pub(super) sends_requests: bool,
    pub(super) source: SourceCaps,
    pub(super) to: AnyEnd,
    pub(super) sink: SinkCaps,
    pub(super) store_is_durable: bool,
}

impl Vertex for RouteDraft {
    fn id(&self) -> &RouteId {
        &self.id
    }

    fn source(&self) -> &SourceCaps {
        &self.source
    }

    fn sink(&self) -> &SinkCaps {
        &self.sink
    }

    fn own_source(&self) -> Option<&OwnSource> {
        self.own_source.as_ref()
    }
}

impl RouteDraft {
    /// Returns whether the route reads a published path.
    pub(super) fn is_reader(&self) -> bool {
        self.source.own_path == Some(OwnPath::Published)
    }

    /// Returns whether the gateway has added the route for the peers that push to a published path.
    pub(super) fn is_peer_writer(&self) -> bool {
        self.name.as_str().starts_with(PEER_WRITER_PREFIX)
    }

    /// Returns whether the destination is a path that routes read, and that no peer may.
    pub(super) fn has_only_readers(&self) -> bool {
        self.sink.handover.receiver == Receiver::Readers { has_peers: false }
    }

    /// Returns whether the destination is a published path that also has durable subscriptions.
    pub(super) fn has_durable_path(&self) -> bool {
        self.sink.own_path == Some(OwnPath::Published)
            && self.sink.handover.confirms == Level::Stored
    }

    pub(super) const fn carries_replies(&self) -> bool {
        matches!(self.own_source, Some(OwnSource::Replies(_)))
    }

    pub(super) const fn carries_summaries(&self) -> bool {
        matches!(self.own_source, Some(OwnSource::Summaries(_)))
    }

    pub(super) fn is_from_listener(&self) -> bool {
        self.from.iter().any(|from| from.section.has("listener"))
    }

    /// Returns what the messages say about their senders when they leave the route.
    pub(super) fn senders(&self) -> Senders {
        let mut senders = self.source.origin.senders.clone();
        if let Some(http) = &mut senders.http {
            let headers = &self.options.headers;
            http.kept_credentials
                .extend(headers.set.keys().chain(headers.compute.keys()).cloned());
        }
        senders
    }

    /// Returns the reason why the route's ends cannot provide at-least-once, if any.
    pub(super) fn delivery_limit(&self) -> Option<&'static str> {
        self.at_least_once_obstacle(self.options.idempotent)
    }

    /// Returns whether the route carries only ticks, from its own timer or through a path.
    const fn has_timer(&self) -> bool {
        self.source.origin.flow.tick_period().is_some()
    }

    /// Returns the route as it applies to its one-way messages.
    pub(super) fn one_way(&self) -> Self {
        Self {
            is_request: false,
            ..self.clone()
        }
    }

    /// Returns the reason why the route cannot be at-least-once with this value of `idempotent`, or
    /// `None` if it can.
    fn at_least_once_obstacle(&self, idempotent: bool) -> Option<&'static str> {
        let may_execute_twice = self.is_request && !idempotent;
        let keeps_received = self.keeps_on_request() || self.keeps_by_default();
        if keeps_received && !self.source.origin.acks.is_yes() && !self.has_lossy_option() {
            // The guarantee starts when the message has arrived.
            return self.sink.handover.reliable.reason();
        }
        (self.source.origin.acks.reason())
            .or_else(|| self.sink.handover.reliable.reason())
            .or_else(|| may_execute_twice.then_some("a retried request may be executed twice"))
            .or(match self.source.origin.acks {
                Acks::Once(reason) => Some(reason),
                Acks::Redelivers | Acks::None(_) => None,
            })
    }

    /// Returns whether the file or the destination asks to keep messages, which then includes those
    /// that have arrived without an acknowledgement.
    fn keeps_on_request(&self) -> bool {
        let options = &self.options;
        let dead_letter_to = options.dead_letter.to.map(|configured| configured.0);
        let wants_dead_letters = match dead_letter_to {
            Some(DeadLetterTo::Store | DeadLetterTo::Route) => true,
            Some(DeadLetterTo::Stop | DeadLetterTo::Broker | DeadLetterTo::Discard) => false,
            None => options.on_unroutable == Some(Unroutable::DeadLetter),
        };
        let is_wanted = self.spills()
            || wants_dead_letters
            || self.sink.handover.receiver == Receiver::SiteQueues
            || options.delivery == Some(DeliveryClass::AtLeastOnce);
        is_wanted && !self.is_request && !self.accepts_loss()
    }

    /// Returns whether the file leaves it to the defaults what happens to a message that arrives
    /// without an acknowledgement.
    fn has_default_policy(&self) -> bool {
        let options = &self.options;
        // Such a source cannot be acknowledged from the spool, so nothing may be written before it.
        let waits_for_consumer =
            options.ack_on == Some(AckOn::Processed) && self.source.origin.acks.is_yes();
        self.store_is_durable
            && options.delivery.is_none()
            && options.overflow.is_none()
            && !self.has_lossy_option()
            && !waits_for_consumer
            && !self.has_timer()
            && !self.is_request
    }

    /// Returns whether the route keeps the messages that arrive without an acknowledgement, although
    /// the file does not ask for that. Before a path, each reader's destination decides.
    pub(super) fn keeps_by_default(&self) -> bool {
        let handover = self.sink.handover;
        let confirms = handover.reliable.is_yes() && !handover.is_fan_out();
        self.has_default_policy()
            && confirms
            && !self.sink.expects_live_data
            && !self.lets_readers_keep()
    }

    /// Returns whether the route leaves that decision to the readers of its path. Durable subscriptions
    /// have no spool, so the route keeps the messages for them.
    pub(super) fn lets_readers_keep(&self) -> bool {
        self.sink.has_readers() && !self.has_durable_path() && self.has_default_policy()
    }

    fn keeps(&self) -> Keeps {
        // The default would evict such dead letters whatever `on_full` says.
        let has_own_rules = self.options.dead_letter.on_full.is_some()
            || self.sink.handover.receiver == Receiver::SiteQueues;
        let is_requested = self.keeps_on_request();
        if self.keeps_by_default() && !(is_requested && has_own_rules) {
            Keeps::WhileRoom(self.source.origin.flow.max_wait())
        } else if is_requested {
            Keeps::All
        } else {
            Keeps::Acknowledged
        }
    }

    /// Returns whether the file has a key that no at-least-once route may have.
    pub(super) fn has_lossy_option(&self) -> bool {
        matches!(
            self.options.overflow,
            Some(Overflow::DropNewest | Overflow::DropOldest)
        ) || self.options.ack_on == Some(AckOn::Sent)
    }

    pub(super) fn accepts_loss(&self) -> bool {
        self.options.delivery == Some(DeliveryClass::AtMostOnce)
    }

    pub(super) fn delivery(&self) -> DeliveryClass {
        match (self.options.delivery, self.delivery_limit()) {
            (Some(configured), _) => configured,
            (None, Some(_)) => DeliveryClass::AtMostOnce,
            (None, None) => DeliveryClass::AtLeastOnce,
        }
    }

    /// Returns the guarantees of a one-way route.
    pub(super) fn plan(&self) -> DeliveryPlan {
        let keeps = self.keeps();
        let source_waits = self.source.origin.flow.is_queue() || self.source.origin.acks.is_yes();
        if self.is_reliable() {
            DeliveryPlan::AtLeastOnce(keeps)
        } else if keeps != Keeps::Acknowledged || (source_waits && !self.accepts_loss()) {
            DeliveryPlan::UntilSent(keeps)
        } else {
            DeliveryPlan::AtMostOnce
        }
    }

    fn is_reliable(&self) -> bool {
        self.delivery() == DeliveryClass::AtLeastOnce
    }

    fn is_fan_out(&self) -> bool {
        // A reader may have stored messages of former writers, which need their confirmations.
        let is_from_fan_out = self.source.origin.flow == Flow::FanOut && !self.is_reader();
        self.sink.handover.is_fan_out() || (is_from_fan_out && !self.is_reliable())
    }

    /// Returns whether the source's request is completed only by the destination's reply, not by an
    /// earlier acknowledgement.
    fn waits_for_reply(&self) -> bool {
        self.is_request && matches!(self.sink.replies, Replies::ToRequests | Replies::ToMessages)
    }

    fn lacks_backpressure(&self) -> bool {
        !self.is_request && !self.source.origin.has_backpressure()
    }

    fn spills(&self) -> bool {
        self.options.overflow == Some(Overflow::Spill)
    }

    /// Returns the reason why the route's messages cannot be spooled to disk, or `None` if they
    /// can.
    fn spool_obstacle(&self) -> Option<&'static str> {
        if self.is_request {
            Some("a requester does not wait for the spool")
        } else {
            self.sink.handover.spool.reason()
        }
    }

    fn is_acked_by_store(&self, level: AckOn) -> bool {
        let by_store =
            level == AckOn::Stored || level == AckOn::Accepted && !self.sink.handover.is_to_peer();
        by_store && self.spills() && self.spool_obstacle().is_none()
    }

    pub(super) fn ack_on(&self) -> AckOn {
        self.options.ack_on.unwrap_or_else(|| self.default_ack_on())
    }

    fn default_ack_on(&self) -> AckOn {
        // The level also applies to a reader's stored messages, so only its own key may lower it.
        let accepts_loss =
            self.accepts_loss() && (!self.is_reader() || self.section.has("delivery"));
        // A weida peer may read concurrent transfers in any order. So an ordered route must wait
        // until the peer reports a message as accepted.
        let needs_reports = !accepts_loss || self.options.ordering != Ordering::None;
        let is_unconfirmed = accepts_loss || self.sink.handover.confirms < Level::Receipt;
        if self.waits_for_reply() {
            AckOn::Reply
        } else if self.is_fan_out() || self.is_request && self.source.origin.unbounded_peer_latency
        {
            AckOn::Sent
        } else if self.sink.handover.is_to_peer() && !self.is_request && needs_reports {
            AckOn::Accepted
        } else if is_unconfirmed {
            AckOn::Sent
        } else {
            AckOn::Receipt
        }
    }

    /// Returns `timeout` or its default. By default, a one-way message expires only with an
    /// explicit `delivery = "at-most-once"`.
    pub(super) fn timeout(&self) -> Option<Duration> {
        let default =
            if self.source.origin.unbounded_peer_latency || self.sink.unbounded_peer_latency {
                self.is_request.then_some(30)
            } else {
                (self.is_request || self.accepts_loss()).then_some(10)
            };
        let configured = self.options.timeout.map(|timeout| timeout.get());
        configured.or_else(|| default.map(Duration::from_secs))
    }

    /// Returns what a full route does. Everything else derives from this result.
    pub(super) fn overflow(&self) -> Overflow {
        let rejection_removes_message =
            self.source.rejections.has_dead_lettering() && !self.is_request;
        match self.options.overflow {
            // Backpressure leaves the message in its queue, where the broker would dead-letter it.
            Some(Overflow::Reject) if rejection_removes_message => Overflow::Block,
            Some(configured) => configured,
            None if self.spools_by_default() || self.lets_readers_keep() => Overflow::Block,
            None if self.lacks_backpressure() => Overflow::DropNewest,
            None => Overflow::Block,
        }
    }

    /// Returns how the route uses its spool. `overflow = "spill"` only adds to the default.
    pub(super) fn spool_plan(&self, ack_on: AckOn) -> SpoolPlan {
        let origin = &self.source.origin;
        if self.spills() {
            let when = if self.is_acked_by_store(ack_on) {
                Spooling::Always
            } else {
                Spooling::WhenLate
            };
            SpoolPlan {
                when,
                while_stopped: origin.flow.needs_prompt_acks() || origin.keeps_no_backlog,
                ..SpoolPlan::SPILL
            }
        } else if self.spools_by_default() {
            SpoolPlan::DEFAULT
        } else if origin.keeps_no_backlog
            && self.has_default_spool()
            && self.may_acknowledge_from_spool()
        {
            SpoolPlan::IN_OUTAGE
        } else {
            SpoolPlan::TO_UNBLOCK
        }
    }

    /// Returns whether the route may spool messages although the file has no `overflow`.
    fn has_default_spool(&self) -> bool {
        // A receipt is enough. The route is then at-most-once, but an outage need not cost messages.
        self.sink.handover.confirms >= Level::Receipt
            && self.spool_obstacle().is_none()
            && self.store_is_durable
            && self.options.overflow.is_none()
    }

    /// Returns whether it does so with every late message.
    fn spools_by_default(&self) -> bool {
        let origin = &self.source.origin;
        let is_needed = if origin.acks.is_yes() && !self.may_acknowledge_from_spool() {
            false
        } else if self.keeps() == Keeps::Acknowledged {
            origin.acks.is_yes() && origin.flow.needs_prompt_acks()
        } else {
            !origin.can_all_wait()
        };
        // A reply must not cost another call, and a summary or a dead letter must not stop the route
        // that it is from.
        let is_carrier = self.own_source.as_ref().is_some_and(OwnSource::is_route);
        (is_needed || is_carrier) && self.has_default_spool()
    }

    /// Returns whether the route reads a path, and may spool when it would hold up others there. A route
    /// into which peers push reads what the path's removed writers still have.
    pub(super) fn spools_for_other_readers(&self) -> bool {
        let pulls = |from: &AnyEnd| {
            let address = from.section.text("weida");
            address.is_some_and(|path| path.starts_with('/')) && self.source.own_path.is_none()
        };
        self.store_is_durable
            && (self.is_reader() || self.from.iter().any(pulls))
            && matches!(self.options.overflow, None | Some(Overflow::Spill))
            && self.may_acknowledge_from_spool()
    }

    fn may_acknowledge_from_spool(&self) -> bool {
        // Only the consumer can reach that level.
        !self.accepts_loss() && self.ack_on() != AckOn::Processed
    }

    pub(super) fn unroutable_basis(&self) -> UnroutableBasis {
        if self.options.on_unroutable.is_some() {
            UnroutableBasis::Configured
        } else if self.has_only_readers() {
            UnroutableBasis::Readers
        } else {
            UnroutableBasis::Subscribers
        }
    }

    pub(super) fn on_unroutable(&self) -> Unroutable {
        let is_queue = self.source.origin.flow == Flow::Queue;
        let has_only_readers = self.unroutable_basis() == UnroutableBasis::Readers;
        // That the route keeps a publication through an outage does not make it need a subscriber.
        let needs_receiver =
            self.is_reliable() && (self.source.origin.acks.is_yes() || self.keeps_on_request());
        match (self.options.on_unroutable, self.sink.unroutable) {
            (Some(configured), _) => configured,
            _ if has_only_readers && is_queue => Unroutable::DeadLetter,
            _ if has_only_readers => Unroutable::Drop,
            _ if is_queue => Unroutable::Retry,
            (None, Unroutable::DeadLetter) if !needs_receiver => Unroutable::Filter,
            (None, default) => default,
        }
    }

    pub(super) fn dead_letter_to(&self) -> DeadLetterTo {
        // A source that acknowledges or is a queue deletes each message once the route acknowledges
        // it, even if the destination is at-most-once. So its undeliverable messages must be
        // stored.
        let source_deletes_on_ack = !self.accepts_loss()
            && (self.source.origin.acks.is_yes() || self.source.origin.flow.is_queue());
        let is_configured = self.options.on_unroutable == Some(Unroutable::DeadLetter);
        // A queue in the gateway's store hands back the messages that its consumers reject.
        let is_configured = is_configured || self.sink.handover.confirms == Level::Stored;
        match self.options.dead_letter.to {
            Some(configured) => configured.0,
            None if self.has_timer() => DeadLetterTo::Discard,
            None if self.is_reliable()
                || !self.is_request && (source_deletes_on_ack || is_configured) =>
            {
                DeadLetterTo::Store
            }
            None => DeadLetterTo::Discard,
        }
    }

    /// Lists the ways in which the route can lose messages because of its configuration.
    pub(super) fn losses(&self) -> Vec<LossDescription> {
        let mut losses = Vec::new();
        let mut add = |name, detail| losses.push(LossDescription::new(name, detail));
        if self.source.origin.flow == Flow::FanOut {
            let detail = "messages published during a disconnect are missed";
            add("fan-out", detail);
        }
        if self.sink.handover.is_fan_out() {
            let detail = "a subscriber that is disconnected or slow misses messages";
            add("fan-out", detail);
        } else if self.sink.has_readers() {
            let detail = "a peer that is disconnected or slow misses messages, unlike a route";
            add("fan-out", detail);
        }
        if !self.is_fan_out() && !self.is_reliable() {
            let detail = "a message that may have arrived is not sent again";
            add("at-most-once", detail);
        }
        if self.sink.handover.is_to_peer() && !self.is_request && self.ack_on() == AckOn::Receipt {
            let detail = "a receipt only shows that the peer's transport has the bytes";
            add("receipt", detail);
        }
        match self.overflow() {
            Overflow::DropNewest => add("drop-newest", "a full route drops new messages"),
            Overflow::DropOldest => add("drop-oldest", "a full route drops its oldest message"),
            Overflow::Block | Overflow::Reject | Overflow::Spill => {}
        }
        for loss in self
            .source
            .texts
            .losses
            .iter()
            .chain(&self.sink.texts.losses)
        {
            if !losses.contains(loss) {
                losses.push(loss.clone());
            }
        }
        losses
    }
}
