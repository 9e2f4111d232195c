//! SUBSCRIBE and UNSUBSCRIBE: one code per filter, on our own knowledge only. [S17-31] [S17-32]

use std::sync::Arc;

use tracing::{debug, info};
use weida_bridge::Claim;
use weida_bridge::metrics::RefusedOp;

use super::super::intake::Intakes;
use super::super::refusal::{Code, No};
use super::{Driver, End};
use crate::acl::SubscribeVerdict;
use crate::codec::{
    AckProperties, Packet, QoS, ReasonCode, RetainHandling, Suback, Subscribe, SubscribeProperties,
    Subscription, Unsuback, Unsubscribe,
};
use crate::metrics::{Cause, Op};
use crate::router;
use crate::session::Token;

/// Refused filters of one connection that are in the log at `info`.
const TOLD_FILTERS: u8 = 16;

impl<I: Intakes> Driver<I> {
    pub(super) fn on_subscribe(&mut self, subscribe: &Subscribe) -> Result<(), End> {
        let mut codes = Vec::with_capacity(subscribe.filters.count().min(1024));
        let mut kept = Token::KEPT;
        for (at, subscription) in subscribe.filters.iter().enumerate() {
            let code = if at < self.host.limits.max_filters_per_packet.get() {
                self.subscribe_one(&subscription, &subscribe.properties, &mut kept)
            } else {
                Err((ReasonCode::QuotaExceeded, Cause::Limit))
            };
            let code = code.unwrap_or_else(|(code, cause)| {
                self.host.metrics.refused(Op::Subscribe, cause).add(1);
                self.tell_filter_refused(&subscription, code, cause);
                if self.is_v5() {
                    code
                } else {
                    ReasonCode::UnspecifiedError
                }
            });
            self.host.metrics.suback(code);
            codes.push(code);
        }
        let suback = Packet::Suback(Suback {
            packet_id: subscribe.packet_id,
            properties: AckProperties::default(),
            codes,
        });
        self.answer_after(kept, suback)
    }

    /// Says who was refused what. Listener and address stand in the connection's span. The first few are for the operator;
    /// a client that goes on is no news.
    fn tell_filter_refused(&mut self, asked: &Subscription, code: ReasonCode, cause: Cause) {
        let filter = asked.filter.as_ref().ok();
        if self.told_filters < TOLD_FILTERS {
            let (no, name) = (No::new(code, cause), filter.map(|it| it.as_str()));
            self.host
                .tell_refused(&self.attached, RefusedOp::Subscribe, no, name);
        }
        let filter = filter.map(|filter| tracing::field::debug(Claim(filter.as_str())));
        let (code, cause) = (Code(code), cause.as_str());
        let principal = &self.session.key().principal;
        if self.told_filters < TOLD_FILTERS {
            info!(%principal, filter, cause, %code, "filter refused");
        } else {
            debug!(%principal, filter, cause, %code, "filter refused");
        }
        self.told_filters = self.told_filters.saturating_add(1);
    }

    fn subscribe_one(
        &mut self,
        subscription: &Subscription,
        properties: &SubscribeProperties,
        kept_at: &mut Token,
    ) -> Result<ReasonCode, (ReasonCode, Cause)> {
        let terms = self.connection.terms();
        if let Some(code) = terms.refuse_subscription(subscription, properties) {
            let cause = match code {
                ReasonCode::TopicFilterInvalid => Cause::BadName,
                _ => Cause::Unsupported,
            };
            return Err((code, cause));
        }
        let Ok(filter) = &subscription.filter else {
            return Err((ReasonCode::TopicFilterInvalid, Cause::BadName));
        };
        if !self.host.receives {
            // Nothing could ever come: no local exchange and no route to here. [S17-33]
            return Err((ReasonCode::ImplementationSpecificError, Cause::Unsupported));
        }
        let filtered = match self.attached.access().subscribe(filter) {
            SubscribeVerdict::Granted => false,
            SubscribeVerdict::Filtered => true,
            SubscribeVerdict::Refused => {
                return Err((ReasonCode::NotAuthorized, Cause::NotAuthorized));
            }
        };
        let mut subscriptions = self.session.subscriptions();
        let known = subscriptions.contains(filter);
        if !known && subscriptions.len() >= self.host.limits.max_filters_per_session.get() {
            return Err((ReasonCode::QuotaExceeded, Cause::Limit));
        }
        let mut options = subscription.options;
        options.max_qos = options.max_qos.min(self.host.terms.max_qos);
        let granted = options.max_qos;
        let kept = router::Subscription {
            session: Arc::clone(&self.session),
            options,
            id: properties.subscription_id,
            filtered,
        };
        // Active in the router before the SUBACK is even written. [mqtt 3.2]
        let new = self
            .host
            .router
            .subscribe(
                filter,
                kept.clone(),
                self.host.limits.max_filters_total.get(),
            )
            .map_err(|router::Full| (ReasonCode::QuotaExceeded, Cause::Limit))?;
        subscriptions.insert(filter);
        let token = self.session.keeper().subscribed(filter, &kept);
        *kept_at = token.max(*kept_at);
        let replay = match options.retain_handling {
            RetainHandling::Send => true,
            RetainHandling::SendIfNew => new,
            RetainHandling::DoNotSend => false,
        };
        if replay && self.host.config.options.mqtt.retain && !filter.is_shared() {
            self.held.replays.begin(filter, kept);
        }
        Ok(match granted {
            QoS::AtMostOnce => ReasonCode::Success,
            QoS::AtLeastOnce => ReasonCode::GrantedQos1,
            QoS::ExactlyOnce => ReasonCode::GrantedQos2,
        })
    }

    pub(super) fn on_unsubscribe(&mut self, unsubscribe: &Unsubscribe) -> Result<(), End> {
        let mut gone = Vec::new();
        let mut kept = Token::KEPT;
        let mut codes = Vec::with_capacity(unsubscribe.filters.count().min(1024));
        for filter in unsubscribe.filters.iter() {
            codes.push(match filter {
                Err(_) => ReasonCode::TopicFilterInvalid,
                Ok(filter) if self.session.subscriptions().remove(&filter) => {
                    let token = self.session.keeper().unsubscribed(filter.as_bytes());
                    kept = kept.max(token);
                    self.held.replays.cancel(&filter);
                    gone.push(filter);
                    ReasonCode::Success
                }
                Ok(_) => ReasonCode::NoSubscriptionExisted,
            });
        }
        if !gone.is_empty() {
            let filters = gone.iter().map(|filter| filter.as_bytes());
            self.host.router.unsubscribe(&self.session, filters);
        }
        let unsuback = Packet::Unsuback(Unsuback {
            packet_id: unsubscribe.packet_id,
            properties: AckProperties::default(),
            codes,
        });
        self.answer_after(kept, unsuback)
    }
}
