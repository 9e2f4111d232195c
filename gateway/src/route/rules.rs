//! The checks and changes that a route applies to a message before it is queued.
//!
//! They depend only on the message and the configuration, so they run in the source's task,
//! outside the route's lock.

mod loops;
mod neighbors;
mod place;
mod report;
mod second_pass;

use std::sync::Arc;

use tokio::time::Instant;
use weida_engine::adapter::{Deletions, HeaderChanges, RouteStats, ValueKeys};
use weida_engine::engine::ReportSettings;
use weida_engine::message::cloud_events::Binding;
use weida_engine::message::fields::{
    DELETION, EXPIRY, EXPIRY_ORIGINS, REPLY_TO, REQUEST_FIELDS, canonical_name,
};
use weida_engine::message::json::is_json;
use weida_engine::message::payload::compression;
use weida_engine::message::reserved::{PEER_NAME_HEADER, QUERY_HEADER, remove_verified_names};
use weida_engine::remedy::{CORRECT_EXPRESSION, CORRECT_TEMPLATE, SEND_JSON, SEND_UNCOMPRESSED};
use weida_engine::{
    DropCause, Envelope, GatewayId, HeaderNames, Original, Outcome, Reason, Refusal, RetainPolicy,
    Route, RouteId, Template,
};
use weida_expr::{Changes, EvalError, EvalProblem, Parts, Pipeline, Step, Verdict};

use self::loops::{LoopGuard, remove_mark};
pub(crate) use self::neighbors::Neighbors;
pub(super) use self::report::exempt_from_report;
use super::last_values::LastValues;
use crate::plan::RouteConfig;

/// Tells a new message from a stored one that is sent again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Pass {
    First,
    Replay,
}

/// The loop detection, expressions, limits and header changes of one route.
#[derive(Debug)]
pub struct RouteRules {
    route: Route,
    gateway_id: GatewayId,
    loops: LoopGuard,
    pipeline: Option<Arc<Pipeline>>,
    alternatives: Arc<[RouteConfig]>,
    headers: HeaderChanges,
    /// The headers that the route removes, sets or computes. No sender's value of them passes.
    replaced_headers: HeaderNames,
    removed_headers: HeaderNames,
    /// The name of the reply address, if the route removes it.
    reply_address: Option<HeaderNames>,
    ordering_key: Option<Template>,
    series: Vec<Template>,
    query_values: Vec<Template>,
    /// Whether the destination's format contains the arrival time.
    pins_arrival: bool,
    value_keys: Option<Arc<dyn ValueKeys>>,
    /// The source's form of CloudEvents. A message from a weida path already names its own.
    binding: Option<Binding>,
    /// What a deletion means to the destination. `None` if the route carries dead letters.
    deletions: Option<Deletions>,
    /// Whether other routes can read the destination, and decide on a deletion.
    writes_path: bool,
    reads_path: bool,
    sends_requests: bool,
    report: Option<ReportSettings>,
    /// `None` unless `report.on_change` reads `last`.
    last_values: Option<Arc<LastValues>>,
    /// Whether an expression reads `query`, so that a replay needs it too.
    reads_query: bool,
    /// Whether a route behind the destination's path reads `query`.
    forwards_query: bool,
    /// The expressions that read `claims` in such routes. The message may be stored before they run.
    later_claim_readers: Arc<[Arc<Pipeline>]>,
    /// Whether the route can replace a part of a message, whose original it must then keep.
    changes_messages: bool,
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
        Self::among(config, &Neighbors::new(all, gateway_id), stats)
    }

    /// Like [`new`](Self::new), for building the rules of many routes.
    pub(crate) fn among(
        config: &RouteConfig,
        neighbors: &Neighbors<'_>,
        stats: Arc<RouteStats>,
    ) -> Self {
        let headers = &config.headers;
        let replaced = headers.set.keys().chain(headers.compute.keys());
        let pipeline = config.pipeline.as_deref();
        let reads_query = pipeline.is_some_and(|pipeline| pipeline.reads("query"));
        Self {
            route: config.route.clone(),
            loops: LoopGuard::new(config, &neighbors.loops, stats),
            gateway_id: neighbors.loops.gateway_id,
            pipeline: config.pipeline.clone(),
            alternatives: Arc::clone(&config.alternatives),
            headers: headers.clone(),
            replaced_headers: replaced
                .chain(&headers.remove)
                .map(String::as_str)
                .collect(),
            removed_headers: headers.remove.iter().map(String::as_str).collect(),
            reply_address: config
                .removes_reply_address
                .then(|| HeaderNames::from_iter([REPLY_TO])),
            ordering_key: config.ordering_key.clone(),
            series: config.series.clone(),
            query_values: config.query_values.clone(),
            pins_arrival: config.sink.payload_encoder.is_some()
                || config.is_to_peer()
                || config.summary.is_some(),
            value_keys: config.sink.value_keys.clone(),
            binding: (config.from.as_ref()).and_then(|from| Binding::of(from.adapter.protocol)),
            deletions: (!config.carries_dead_letters()).then_some(config.sink.deletions),
            writes_path: config.sink.own_path.is_some(),
            reads_path: config.source.own_path.is_some(),
            sends_requests: config.route.is_request || config.request_spec.is_some(),
            report: config.settings.report,
            last_values: (pipeline.and_then(Pipeline::reads_last))
                .map(|expression| Arc::new(LastValues::new(expression))),
            reads_query,
            forwards_query: neighbors.is_query_read(config),
            later_claim_readers: neighbors.claim_readers(config),
            changes_messages: config.transforms()
                || reads_query
                || config.ordering_key.is_some()
                || *headers != HeaderChanges::default(),
        }
    }

    /// Checks a message, marks it as having passed this route, and changes its headers and payload.
    ///
    /// # Errors
    /// If the route must not deliver the message, returns its outcome and the reason.
    pub fn apply(&self, envelope: &mut Envelope, now: Instant) -> Result<(), (Outcome, Reason)> {
        self.apply_recorded(envelope, now, None)
    }

    /// Like [`apply`](Self::apply), and appends each expression that it evaluates to `steps`.
    pub(crate) fn apply_recorded(
        &self,
        envelope: &mut Envelope,
        now: Instant,
        steps: Option<&mut Vec<Step>>,
    ) -> Result<(), (Outcome, Reason)> {
        remove_verified_names(&mut envelope.headers);
        if self.reads_path {
            self.apply_retain(envelope)?;
        }
        if let Some(other) = self.taken_by(envelope) {
            let reason = format!("the route `{other}` takes the message");
            self.set_excluded_sample(envelope, Pass::First);
            return Err((Outcome::Filtered, reason.into()));
        }
        self.check_and_change(envelope, now, Pass::First, steps)
    }

    /// Applies `retain` behind a path, as the source of a direct route would.
    fn apply_retain(&self, envelope: &mut Envelope) -> Result<(), (Outcome, Reason)> {
        match self.route.retain {
            RetainPolicy::AsPublished => {}
            RetainPolicy::Strip => {
                // Only the retain flag makes an empty message a deletion.
                if envelope.is_retained() && envelope.is_deletion() {
                    envelope.headers.retain(|name, _| name != DELETION);
                }
                envelope.clear_retained();
            }
            RetainPolicy::NeverForward if envelope.is_retained() => {
                return Err((Outcome::Filtered, "the message is retained".into()));
            }
            RetainPolicy::NeverForward => {}
        }
        Ok(())
    }

    /// Like [`apply`](Self::apply), for a stored message that is sent again. No other route gets it.
    pub(crate) fn apply_again(
        &self,
        envelope: &mut Envelope,
        now: Instant,
    ) -> Result<(), (Outcome, Reason)> {
        // In its final form, a message has the headers that the route has set.
        if envelope.original != Original::Unavailable {
            remove_verified_names(&mut envelope.headers);
        }
        // The expressions replace all name values, which include this mark.
        let keeps_newer_value = envelope.keeps_newer_value();
        self.check_and_change(envelope, now, Pass::Replay, None)?;
        envelope.set_keeps_newer_value(keeps_newer_value);
        exempt_from_report(envelope);
        Ok(())
    }

    /// Returns whether the route splits messages.
    pub(crate) fn splits(&self) -> bool {
        self.pipeline.as_deref().is_some_and(Pipeline::splits)
    }

    /// Returns the parts of a message, or `None` if [`apply`](Self::apply) must decide on the whole.
    pub(crate) fn split(
        &self,
        envelope: &Envelope,
        is_replay: bool,
        steps: Option<&mut Vec<Step>>,
    ) -> Option<Box<Parts>> {
        let pipeline = self.pipeline.as_deref()?;
        if envelope.original == Original::Unavailable
            || !pipeline.may_split(envelope)
            || !is_replay && self.taken_by(envelope).is_some()
        {
            return None;
        }
        // A looping message is dead-lettered as it arrived. A replayed one still has its own mark.
        if !is_replay && self.loops.exceeds_hops(envelope) {
            return None;
        }
        match pipeline.evaluate(envelope, steps).ok()? {
            Verdict::Split(parts) => Some(parts),
            Verdict::Filter(_) => pipeline.split_excluded(envelope),
            Verdict::Forward(_) => None,
        }
    }

    /// Returns the route to which this one leaves a message because of `otherwise`.
    fn taken_by(&self, envelope: &Envelope) -> Option<&RouteId> {
        // The requester of a failed request gets an error, so no other route may execute it.
        let selects =
            |pipeline: &Pipeline| pipeline.selects(envelope).unwrap_or(self.route.is_request);
        let other = self.alternatives.iter().find(|other| {
            !envelope.is_part
                && other.subscribes_to(envelope.topic.as_str())
                && other.pipeline.as_deref().is_none_or(selects)
        });
        other.map(|other| &other.route.name)
    }

    fn check_and_change(
        &self,
        envelope: &mut Envelope,
        now: Instant,
        pass: Pass,
        mut steps: Option<&mut Vec<Step>>,
    ) -> Result<(), (Outcome, Reason)> {
        let is_final = envelope.original == Original::Unavailable;
        if self.deletions == Some(Deletions::Filtered) && envelope.is_deletion() {
            return Err((Outcome::Filtered, "the destination cannot delete".into()));
        }
        let deletion_needs = envelope.deletion_needs();
        if self.deletions.is_some() && self.deletions < deletion_needs {
            let reason = "a deletion has no payload for the expressions of the path's writer";
            return Err((Outcome::Filtered, reason.into()));
        }
        if !self.reads_query && !self.forwards_query {
            remove_query(envelope);
        }
        for pipeline in &*self.later_claim_readers {
            pipeline.keep_claims(envelope);
        }
        // Filter first, so that an excluded message cannot become a dead letter.
        let evaluated = match &self.pipeline {
            Some(pipeline) if !is_final => match evaluate(pipeline, envelope, steps.as_deref_mut())
            {
                Err(filtered @ (Outcome::Filtered, _)) => {
                    self.set_excluded_sample(envelope, pass);
                    return Err(filtered);
                }
                evaluated => Some(evaluated),
            },
            _ => None,
        };
        // An echo is filtered even if an expression fails on it.
        let loop_check = self.loops.check_and_mark(&self.route, envelope);
        let is_unsplit = loop_check.is_err() && self.splits() && !envelope.is_part;
        if is_unsplit || matches!(loop_check, Err((Outcome::Filtered, _))) {
            return loop_check;
        }
        let mut changes = evaluated.transpose()?;
        loop_check?;
        let skipped = changes.as_ref().and_then(|changes| changes.deletion_needs);
        if self.writes_path
            && let Some(needs) = deletion_needs.max(skipped)
        {
            envelope.set_deletion_needs(needs);
        }
        let has_topic = changes
            .as_ref()
            .is_none_or(|changes| !changes.lacks_ordering_key);
        let value = changes
            .as_mut()
            .and_then(|changes| changes.reported_value.take());
        envelope.read_expiry_header(now);
        if let Some(binding) = self.binding
            && !is_final
        {
            envelope.headers.mark_cloud_event(binding);
        }
        if (self.changes_messages || self.has_forbidden_reply_address(envelope)) && !is_final {
            let changes = changes.unwrap_or_default();
            envelope.change(|envelope| self.apply_changes(changes, envelope))?;
            // The route may have set that header itself.
            envelope.read_expiry_header(now);
        }
        if envelope.is_one_way {
            // The route has not checked a reply address in a header.
            envelope.headers.mark_ordinary(&[REPLY_TO]);
        } else if self.sends_requests {
            envelope.headers.mark_ordinary(&REQUEST_FIELDS);
        }
        self.check_limits(envelope, now)?;
        self.loops.mark_place(&self.route, envelope);
        if self.report.is_some() && has_topic && !is_final {
            envelope.pin_arrival();
            let sample = self.sample(envelope, value, pass, steps)?;
            envelope.set_sample(&sample);
        }
        // A replay compares the arrival times of values, which the spool would otherwise round.
        let value_keys = self.value_keys.as_deref();
        if self.pins_arrival || value_keys.is_some_and(|keys| keys.has_key(&self.route, envelope)) {
            envelope.pin_arrival();
        }
        Ok(())
    }

    /// Removes the loop mark of `route` from a message that it has stored.
    pub(crate) fn remove_mark(&self, route: &RouteId, envelope: &mut Envelope) {
        remove_mark(self.gateway_id, route, &mut envelope.via);
    }

    fn apply_changes(
        &self,
        changes: Changes<'_>,
        envelope: &mut Envelope,
    ) -> Result<(), (Outcome, Reason)> {
        // The sink evaluates its columns later, and writes no header.
        if self.route.column_evaluator.is_none() && !self.forwards_query {
            remove_query(envelope);
        }
        let key_result = if changes.lacks_ordering_key {
            Ok(())
        } else {
            self.set_ordering_key(envelope)
        };
        self.change_headers(envelope)?;
        changes.apply(envelope).map_err(|error| {
            let reason = format!("cannot set the headers of `headers.compute`: {error}");
            (Outcome::Dropped(DropCause::HeadersTooLarge), reason.into())
        })?;
        key_result
    }

    fn check_limits(&self, envelope: &Envelope, now: Instant) -> Result<(), (Outcome, Reason)> {
        let size = envelope.payload.len();
        let limit = self.route.max_message_bytes;
        if size > limit {
            let reason = format!("the payload has {size} bytes; `max_message_bytes` is {limit}");
            let remedy = "Raise the route's `max_message_bytes`, or send smaller messages.";
            let reason = Reason::from(reason).with_remedy(remedy);
            return Err((Outcome::Refused(Refusal::TooLarge), reason));
        }
        if envelope.is_expired(now) {
            return Err((Outcome::Expired, "the message has expired".into()));
        }
        Ok(())
    }

    fn set_ordering_key(&self, envelope: &mut Envelope) -> Result<(), (Outcome, Reason)> {
        let Some(template) = &self.ordering_key else {
            return Ok(());
        };
        let key = self.route.render(template, envelope).map_err(|error| {
            let reason = format!("cannot build the ordering key `{template}`: {error}");
            let reason = Reason::from(reason).with_remedy(CORRECT_TEMPLATE);
            (Outcome::Dropped(error.cause()), reason)
        })?;
        envelope.ordering_key = Some(key.into());
        Ok(())
    }

    fn has_forbidden_reply_address(&self, envelope: &Envelope) -> bool {
        let is_forbidden = |(name, _)| self.is_forbidden_reply_address(name);
        self.reply_address.is_some() && envelope.headers.iter().any(is_forbidden)
    }

    /// An ordinary header of that name counts too, because some protocols have no other place.
    fn is_forbidden_reply_address(&self, name: &str) -> bool {
        let is_http = self.route.topic.syntax().is_http_path();
        let names = self.reply_address.as_ref();
        names.is_some_and(|names| names.contains_any_spelling(canonical_name(name), is_http))
    }

    fn remove_fields(&self, envelope: &mut Envelope) {
        if self.has_forbidden_reply_address(envelope) {
            envelope
                .headers
                .retain(|name, _| !self.is_forbidden_reply_address(name));
        }
        let removed = &self.headers.remove;
        if removed.is_empty() {
            return;
        }
        // A wildcard matches only headers, so that `*` does not make a command live forever.
        let is_listed = |name: &str| removed.iter().any(|other| other.eq_ignore_ascii_case(name));
        if is_listed("content-type") {
            envelope.replace_content_type(None);
        }
        if is_listed(EXPIRY) || EXPIRY_ORIGINS.iter().copied().any(is_listed) {
            envelope.clear_expiry();
        }
        let is_http = self.route.topic.syntax().is_http_path();
        envelope.remove_fields(|name| self.removed_headers.contains_any_spelling(name, is_http));
    }

    fn change_headers(&self, envelope: &mut Envelope) -> Result<(), (Outcome, Reason)> {
        let HeaderChanges {
            set,
            compute,
            content_type,
            ..
        } = &self.headers;
        if self
            .replaced_headers
            .contains_any_spelling(PEER_NAME_HEADER, false)
            && let Some(name) = envelope.headers.get(PEER_NAME_HEADER)
        {
            // At the size limit, the message is ordered like one without a site.
            let _: Result<(), _> = envelope.name_values.push(PEER_NAME_HEADER, name);
        }
        self.remove_fields(envelope);
        if let Some(content_type) = content_type {
            envelope.replace_content_type(Some(content_type.as_str()));
        }
        // The sender's expiry would win over the operator's.
        if set.contains_key(EXPIRY) || compute.contains_key(EXPIRY) {
            envelope.clear_expiry();
            envelope.remove_fields(|name| name == EXPIRY);
        }
        if self.replaced_headers.is_empty() {
            return Ok(());
        }
        let is_http = self.route.topic.syntax().is_http_path();
        let is_replaced = |name: &str| self.replaced_headers.contains_any_spelling(name, is_http);
        // Under another name of a field, a sender's value would win over the operator's.
        envelope
            .headers
            .retain(|name, _| !is_replaced(name) && !is_replaced(canonical_name(name)));
        let names = set.keys().chain(compute.keys()).chain(&self.headers.remove);
        envelope.headers.record_header_rules(names);
        for (name, value) in set {
            envelope.headers.push(name, value).map_err(|error| {
                let reason = format!("cannot set header `{name}`: {error}");
                (Outcome::Dropped(DropCause::HeadersTooLarge), reason.into())
            })?;
        }
        Ok(())
    }
}

fn remove_query(envelope: &mut Envelope) {
    if envelope.headers.get(QUERY_HEADER).is_some() {
        envelope.headers.retain(|name, _| name != QUERY_HEADER);
    }
}

/// Evaluates a route's expressions. Changes only the message's name values, which loop detection
/// needs.
fn evaluate<'a>(
    pipeline: &'a Pipeline,
    envelope: &mut Envelope,
    steps: Option<&mut Vec<Step>>,
) -> Result<Changes<'a>, (Outcome, Reason)> {
    if pipeline.reads("received_at") {
        // A replay then computes the same time, to the nanosecond.
        envelope.pin_arrival();
    }
    match pipeline.evaluate(envelope, steps) {
        Ok(Verdict::Forward(mut changes)) => {
            envelope.name_values = std::mem::take(&mut changes.name_values);
            Ok(changes)
        }
        Ok(Verdict::Split(_)) => {
            let reason = "the message can only be split when it enters the route";
            Err((Outcome::Dropped(DropCause::Internal), reason.into()))
        }
        Ok(Verdict::Filter(reason)) => Err((Outcome::Filtered, reason.into())),
        Err(error) => Err(failure(&error, envelope)),
    }
}

/// Returns the outcome of a message on which an expression has failed.
fn failure(error: &EvalError, envelope: &Envelope) -> (Outcome, Reason) {
    let remedy = match error.problem {
        EvalProblem::Payload { .. } if compression(&envelope.payload).is_some() => {
            SEND_UNCOMPRESSED
        }
        EvalProblem::Payload { format: "JSON", .. } if !is_json(&envelope.payload) => SEND_JSON,
        _ => CORRECT_EXPRESSION,
    };
    let reason = Reason::from(error.to_string()).with_remedy(remedy);
    (Outcome::Dropped(error.cause()), reason)
}
