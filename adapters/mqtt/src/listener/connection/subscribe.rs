//! Handles SUBSCRIBE and UNSUBSCRIBE. Each filter's reason code is decided locally, without
//! consulting weida peers (`docs/internals/design.md#subscriptions-have-no-reply`).

use std::sync::Arc;

use tracing::{debug, info};
use weida_engine::Untrusted;
use weida_engine::access::account::{Claim, Priority, Resource, room};
use weida_engine::access::auth::LimitReached;
use weida_engine::metrics::{RefusedCause, RefusedOp};

use super::super::rejection::{ConnectRejection, HexCode};
use super::{CloseReason, ConnectionDriver};
use crate::broker::acl::SubscribeAccess;
use crate::broker::router::TooManySubscriptions;
use crate::broker::session;
use crate::broker::session::JournalToken;
use crate::codec::{
    AckProperties, Packet, QoS, ReasonCode, RetainHandling, Suback, Subscribe, SubscribeProperties,
    Subscription, TopicFilter, Unsuback, Unsubscribe,
};

/// Maximum number of filters in one SUBSCRIBE.
const MAX_FILTERS_PER_PACKET: usize = 10_000;
/// Number of rejected filters per connection that are logged at info level.
const MAX_LOGGED_FILTERS: u8 = 16;
/// The connection yields after a SUBSCRIBE with more filters than this.
const FEW_FILTERS: usize = 128;

impl ConnectionDriver {
    pub(super) fn on_subscribe(&mut self, subscribe: &Subscribe) -> Result<(), CloseReason> {
        let mut codes = Vec::with_capacity(subscribe.filters.count().min(1024));
        let mut commit = JournalToken::COMMITTED;
        for (index, subscription) in subscribe.filters.iter().enumerate() {
            let code = if index < MAX_FILTERS_PER_PACKET {
                self.subscribe_one(&subscription, &subscribe.properties, &mut commit)
            } else {
                Err((ReasonCode::QuotaExceeded, RefusedCause::Limit))
            };
            let is_refused = code.is_err();
            let mut code = code.unwrap_or_else(|(code, cause)| {
                self.server
                    .metrics
                    .refused(RefusedOp::Subscribe, cause)
                    .add(1);
                self.report_filter_rejection(&subscription, code, cause);
                if self.is_v5() {
                    code
                } else {
                    ReasonCode::UnspecifiedError
                }
            });
            self.server.metrics.suback(code);
            if is_refused && self.connection.peer().is_some_and(|peer| peer.legacy) {
                // MQTT 3.1 has no failure code.
                code = granted_code(subscription.options.max_qos);
            }
            codes.push(code);
        }
        self.should_yield |= codes.len() > FEW_FILTERS;
        let suback = Packet::Suback(Suback {
            packet_id: subscribe.packet_id,
            properties: AckProperties::default(),
            codes,
        });
        self.send_after_commit(commit, suback)
    }

    /// Logs and records a rejected filter. The connection's span has the listener and the address.
    fn report_filter_rejection(
        &mut self,
        subscription: &Subscription,
        code: ReasonCode,
        cause: RefusedCause,
    ) {
        let filter = subscription.filter.as_ref().ok();
        if self.logged_filters < MAX_LOGGED_FILTERS {
            let rejection = ConnectRejection::new(code, cause);
            let name = filter.map(|filter| filter.as_str());
            self.server.record_rejection(
                &self.client_handle,
                RefusedOp::Subscribe,
                rejection,
                name,
            );
        }
        let filter = filter.map(|filter| tracing::field::debug(Untrusted(filter.as_str())));
        let code = HexCode(code);
        let cause = cause.as_str();
        let principal = self.client_handle.identity().principal();
        if self.logged_filters < MAX_LOGGED_FILTERS {
            info!(
                parent: &self.client_handle.span(),
                %principal,
                filter,
                cause,
                %code,
                "filter refused"
            );
        } else {
            debug!(
                parent: &self.client_handle.span(),
                %principal,
                filter,
                cause,
                %code,
                "filter refused"
            );
        }
        self.logged_filters = self.logged_filters.saturating_add(1);
    }

    fn subscribe_one(
        &mut self,
        subscription: &Subscription,
        properties: &SubscribeProperties,
        commit: &mut JournalToken,
    ) -> Result<ReasonCode, (ReasonCode, RefusedCause)> {
        let limits = self.connection.limits();
        if let Some(code) = limits.subscription_error(subscription) {
            return Err((code, RefusedCause::BadName));
        }
        let Ok(filter) = &subscription.filter else {
            return Err((ReasonCode::TopicFilterInvalid, RefusedCause::BadName));
        };
        if !self.server.can_deliver {
            // No message could ever arrive: local delivery is off and no route ends here.
            return Err((
                ReasonCode::ImplementationSpecificError,
                RefusedCause::Unsupported,
            ));
        }
        let filtered = match self.client_handle.access().authorize_subscribe(filter) {
            SubscribeAccess::Granted => false,
            SubscribeAccess::Filtered => true,
            SubscribeAccess::Denied => {
                return Err((ReasonCode::NotAuthorized, RefusedCause::NotAuthorized));
            }
        };
        let exists = self.session.subscriptions().contains(filter);
        let at_limit = |key| {
            self.server.admission.record_refusal(LimitReached::Key(key));
            (ReasonCode::QuotaExceeded, RefusedCause::Limit)
        };
        let count = self.session.subscriptions().len();
        if !exists && count >= self.server.limits.max_filters_per_session.get() {
            return Err(at_limit("limits.max_filters_per_session"));
        }
        let check = || self.check_account(filter);
        let account = self.session.account();
        if !exists && !self.server.make_room(account, Claim::Subscription, check) {
            return Err((ReasonCode::QuotaExceeded, RefusedCause::Limit));
        }
        // With several logins, the account's share has ended before this limit.
        if !exists && !self.server.has_several_logins() {
            self.server.make_room_for_filter();
        }
        let mut options = subscription.options;
        options.max_qos = options.max_qos.min(self.server.protocol_limits.max_qos);
        if self.is_bridge() {
            // A shared subscription cannot have No Local. [MQTT-3.8.3-4]
            options.no_local = !filter.is_shared();
            options.retain_as_published = true;
        }
        let max_total = self.server.limits.max_filters_total.get();
        let entry = session::Subscription {
            session: Arc::clone(&self.session),
            options,
            id: properties.subscription_id,
            filtered,
        };
        // The subscription is active before SUBACK is written.
        let is_new = self
            .server
            .router
            .subscribe(filter, entry.clone(), max_total)
            .map_err(|TooManySubscriptions| at_limit("limits.max_filters_total"))?;
        self.session.subscriptions().insert(filter);
        if !exists {
            self.session.charge_filter(filter.as_bytes());
        }
        let token = self.session.persister().save_subscription(filter, &entry);
        *commit = token.max(*commit);
        let replay = match options.retain_handling {
            RetainHandling::Send => true,
            RetainHandling::SendIfNew => is_new,
            RetainHandling::DoNotSend => false,
        };
        if replay && self.server.mqtt().retain && !filter.is_shared() {
            self.outgoing.replays.start(filter, entry);
        }
        Ok(granted_code(options.max_qos))
    }

    /// Checks that the login's account has room for a new subscription.
    fn check_account(&self, filter: &TopicFilter) -> Result<(), Resource> {
        let account = self.session.account();
        let own = account.held(Resource::Subscriptions);
        let used = self.server.router.len();
        let max = self.server.limits.max_filters_total.get();
        // The account also counts the login's subscriptions in other listener groups.
        if self.server.has_several_logins() && room(own.min(used), used, max, Priority::Normal) == 0
        {
            return Err(Resource::Subscriptions);
        }
        let is_durable = self.session.persister().is_durable();
        let journal = is_durable.then(|| self.session.journal());
        let priority = Priority::of_subscription(self.session.subscriptions().len());
        let cost = self.session.filter_cost(filter.as_bytes());
        cost.check(account, journal, priority, Priority::Normal)
    }

    pub(super) fn on_unsubscribe(&mut self, unsubscribe: &Unsubscribe) -> Result<(), CloseReason> {
        let mut removed = Vec::new();
        let mut commit = JournalToken::COMMITTED;
        let mut codes = Vec::with_capacity(unsubscribe.filters.count().min(1024));
        for filter in unsubscribe.filters.iter() {
            codes.push(match filter {
                Err(_) => ReasonCode::TopicFilterInvalid,
                Ok(filter) if self.session.subscriptions().remove(&filter) => {
                    let token = self
                        .session
                        .persister()
                        .delete_subscription(filter.as_bytes());
                    commit = commit.max(token);
                    self.outgoing.replays.cancel(&filter);
                    self.session.refund_filter(filter.as_bytes());
                    removed.push(filter);
                    ReasonCode::Success
                }
                Ok(_) => ReasonCode::NoSubscriptionExisted,
            });
        }
        if !removed.is_empty() {
            let filters = removed.iter().map(|filter| filter.as_bytes());
            self.server.router.unsubscribe(&self.session, filters);
        }
        let unsuback = Packet::Unsuback(Unsuback {
            packet_id: unsubscribe.packet_id,
            properties: AckProperties::default(),
            codes,
        });
        self.send_after_commit(commit, unsuback)
    }
}

/// Returns the SUBACK code that grants `qos`.
const fn granted_code(qos: QoS) -> ReasonCode {
    match qos {
        QoS::AtMostOnce => ReasonCode::Success,
        QoS::AtLeastOnce => ReasonCode::GrantedQos1,
        QoS::ExactlyOnce => ReasonCode::GrantedQos2,
    }
}
