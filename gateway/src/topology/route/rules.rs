//! The checks and changes that a route applies to a message before it is queued.
//!
//! They depend only on the message and the configuration, so they run in the source's task,
//! outside the route's lock.

mod loops;

use std::sync::Arc;

use tokio::time::Instant;
use weida_bridge::{
    DropCause, Envelope, GatewayId, HeaderNames, Outcome, Reason, Refusal, ReservedNames, Route,
    Template, WEIDA,
};

use self::loops::LoopGuard;
use super::stats::RouteStats;
use crate::config::{Condition, HeaderChanges, RouteConfig};

/// The loop detection, `where` conditions, limits and header changes of one route.
#[derive(Debug)]
pub struct RouteRules {
    route: Route,
    loops: LoopGuard,
    conditions: Vec<Condition>,
    headers: HeaderChanges,
    removed_headers: HeaderNames,
    ordering_key: Option<Template>,
    /// Set only if the operator lowered the limit for weida destinations.
    max_topic_bytes: Option<usize>,
}

impl RouteRules {
    /// Builds the rules of the route `config`. `all` lists all routes of this gateway.
    ///
    /// Loop detection depends on the other routes, so the rules must be rebuilt when they change.
    #[must_use]
    pub fn new(
        config: &RouteConfig,
        all: &[RouteConfig],
        gateway_id: GatewayId,
        stats: Arc<RouteStats>,
    ) -> Self {
        let headers = &config.options.headers;
        Self {
            route: config.route.clone(),
            loops: LoopGuard::new(config, all, gateway_id, stats),
            conditions: config.options.conditions.clone(),
            headers: headers.clone(),
            removed_headers: headers.remove.iter().map(String::as_str).collect(),
            ordering_key: config.ordering_key.clone(),
            max_topic_bytes: config
                .sink
                .max_topic_bytes
                .filter(|max| *max < WEIDA.max_len()),
        }
    }

    /// Checks a message, marks it as having passed this route, and changes its headers.
    ///
    /// # Errors
    /// If the route must not deliver the message, returns its outcome and the reason.
    pub fn apply(&self, envelope: &mut Envelope, now: Instant) -> Result<(), (Outcome, Reason)> {
        // Filter first, so that an excluded message cannot become a dead letter.
        let matches_condition = |condition| matches_condition(condition, envelope);
        if !self.conditions.iter().all(matches_condition) {
            let reason = "a `where` condition does not match";
            return Err((Outcome::Filtered, reason.into()));
        }
        let loop_check = self.loops.check_and_mark(&self.route, envelope);
        if matches!(loop_check, Err((Outcome::Filtered, _))) {
            return loop_check;
        }
        // Change the headers before returning any error. A replay skips these rules, so a dead
        // letter must already have its final headers.
        let key_result = self.set_ordering_key(envelope);
        self.change_headers(envelope)?;
        loop_check.and(key_result)?;
        let (size, limit) = (envelope.payload.len(), self.route.max_message_bytes);
        if size > limit {
            let reason = format!("the payload has {size} bytes; `max_message_bytes` is {limit}");
            return Err((Outcome::Refused(Refusal::TooLarge), reason.into()));
        }
        if envelope.is_expired(now) {
            return Err((Outcome::Expired, "the message has expired".into()));
        }
        self.check_topic_length(envelope)
    }

    fn set_ordering_key(&self, envelope: &mut Envelope) -> Result<(), (Outcome, Reason)> {
        let Some(template) = &self.ordering_key else {
            return Ok(());
        };
        let key = self.route.render(template, envelope).map_err(|error| {
            let reason = format!("cannot build the ordering key `{template}`: {error}");
            (Outcome::Dropped(error.cause()), reason.into())
        })?;
        envelope.ordering_key = Some(key.into());
        Ok(())
    }

    fn change_headers(&self, envelope: &mut Envelope) -> Result<(), (Outcome, Reason)> {
        let HeaderChanges {
            set,
            remove,
            content_type,
        } = &self.headers;
        if let Some(content_type) = content_type {
            envelope.content_type = Some(content_type.as_str().into());
        }
        if remove.is_empty() && set.is_empty() {
            return Ok(());
        }
        envelope
            .headers
            .retain(|name, _| !self.removed_headers.contains(name) && !set.contains_key(name));
        for (name, value) in set {
            envelope.headers.push(name, value).map_err(|error| {
                let reason = format!("cannot set header `{name}`: {error}");
                (Outcome::Dropped(DropCause::HeadersTooLarge), reason.into())
            })?;
        }
        Ok(())
    }

    fn check_topic_length(&self, envelope: &Envelope) -> Result<(), (Outcome, Reason)> {
        let Some(limit) = self.max_topic_bytes else {
            return Ok(());
        };
        let name = self.route.destination_name(envelope, &ReservedNames::NONE);
        let name = name.map_err(|error| (Outcome::Dropped(error.cause), error.reason.into()))?;
        let size = name.len();
        if size > limit {
            let reason = format!("the topic has {size} bytes; `limits.max_topic_bytes` is {limit}");
            return Err((Outcome::Dropped(DropCause::NameTooLong), reason.into()));
        }
        Ok(())
    }
}

fn matches_condition(condition: &Condition, envelope: &Envelope) -> bool {
    let has_type = |expected| envelope.content_type.as_deref() == Some(expected);
    condition.content_type.as_deref().is_none_or(has_type)
        && condition
            .max_payload
            .is_none_or(|max| envelope.payload.len() <= max.get())
}
