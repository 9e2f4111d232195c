//! Reads `report.every`, which divides a `[[route]]` into two.
//!
//! ```text
//! source --> NAME --> totals --> NAME.summary --> destination
//!            when, split,        transform, headers,
//!            the names           to, reply
//! ```

use std::collections::BTreeSet;
use std::time::Duration;

use weida_engine::adapter::{
    DeadLetterOverflow, Deletions, Handover, HeaderChanges, Place, Replies, SinkCaps, SinkOrder,
    SourceCaps, Spread,
};
use weida_engine::config::Diagnostics;
use weida_engine::engine::End;
use weida_engine::message::identity::{CLIENT_ID_HEADERS, PRINCIPAL_HEADER, USER_ID_HEADER};
use weida_engine::{Level, RouteId, Template, WEIDA};

use super::guarantee::RouteDraft;
use super::read::RouteReader;
use super::resolve::Resolved;
use super::templates::reads_reading;
use super::{DeadLetterTo, OwnSource, Protobuf, RouteOptions, SUMMARY_SUFFIX, TOTALS_SUFFIX, ends};

/// The default of `max_in_flight` for readings, and so the most that share a sync.
const READINGS_PER_SYNC: usize = 1024;
/// How long a sync may take before the route's status reports it.
const SYNC_TIMEOUT: Duration = Duration::from_secs(30);

/// The settings of a route that turns readings into summaries.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SummaryPlan {
    /// The length of a period.
    pub period: Duration,
    /// The most topics that have an open period.
    pub max_topics: usize,
    /// The most memory for totals and for the summaries that wait, in bytes.
    pub max_bytes: usize,
    /// The headers that a summary takes from its first reading.
    pub kept_headers: BTreeSet<String>,
}

impl SummaryPlan {
    /// Returns `None` unless `route` has `report.every`.
    pub(super) fn of(route: &Resolved, max_bytes: usize) -> Option<Self> {
        let report = route.draft.options.report.as_ref()?;
        let period = report.every?.get();
        let templates = route.templates.of_destination();
        let mut headers = Vec::from_iter(templates.flat_map(Template::header_names));
        if let Place::Exchange { header, .. } = route.draft.source.place {
            headers.push(header);
        }
        headers.extend([PRINCIPAL_HEADER, USER_ID_HEADER]);
        headers.extend(CLIENT_ID_HEADERS);
        Some(Self {
            period,
            max_topics: report.max_topics.get(),
            max_bytes,
            kept_headers: headers.into_iter().map(str::to_owned).collect(),
        })
    }
}

/// Returns the ID under which the route `id` stores the totals of its open periods.
pub(crate) fn totals_id(id: &RouteId) -> RouteId {
    RouteId::new(&format!("{id}{TOTALS_SUFFIX}"))
}

impl RouteReader<'_> {
    /// Returns the route that carries the summaries of `origin`, if that has `report.every`. It takes
    /// over the destination of `origin`, and the keys that belong to it.
    pub(super) fn summary_draft(
        &mut self,
        origin: &mut RouteDraft,
        out: &mut Diagnostics,
    ) -> Option<RouteDraft> {
        if origin.summary_period().is_none() || origin.is_request {
            return None;
        }
        let section = origin.section.without(&["dead_letter.assume_dlx"]);
        let (name, id) = self.name_carrier(origin, SUMMARY_SUFFIX, "summaries", &section, out)?;
        let mut source = SourceCaps {
            topics: origin.source.topics.clone(),
            ..SourceCaps::new(&WEIDA)
        };
        source.origin.can_retain_undeliverable = false;
        source.origin.dead_letter_overflow = DeadLetterOverflow::Block;
        // The problems of this table have been reported for `origin`.
        let problems = &mut Diagnostics::default();
        let mut to = ends::read(self.scope, &section, "to", End::Sink, problems)?;
        let mut scope = self.scope.of_end(id.as_str());
        scope.source = Some(&source);
        let (sink, sends_requests) = if origin.options.reply.to.is_some() {
            self.replying_sink(&section, &mut to, scope, problems)?
        } else {
            let instances = self.scope.instances_of(&to);
            (to.sink_caps(instances, scope, problems), false)
        };
        origin.sink = totals_caps(&sink);
        origin.sends_requests = false;
        Some(RouteDraft {
            name,
            id,
            section,
            options: take_summary_options(&mut origin.options),
            is_request: false,
            is_return: false,
            from: None,
            own_source: Some(OwnSource::Summaries(origin.id.clone())),
            sends_requests,
            source,
            to,
            sink,
            store_is_durable: origin.store_is_durable,
        })
    }
}

/// Describes the totals as the sink of the readings. They have the names of `destination`.
fn totals_caps(destination: &SinkCaps) -> SinkCaps {
    let reason = "the route acknowledges a reading when its totals are safe";
    let mut text_templates = destination.text_templates.clone();
    text_templates.retain(|template| reads_reading(destination, template));
    SinkCaps {
        handover: Handover::at(Level::Accepted, reason),
        template: destination.template.clone(),
        template_key: destination.template_key,
        text_templates,
        deletions: Deletions::Filtered,
        spread: Spread::Fixed,
        replies: Replies::Never,
        attempt_timeout: SYNC_TIMEOUT,
        max_in_flight: Some(READINGS_PER_SYNC),
        order: SinkOrder::Strict,
        place: Place::Unknown,
        ..SinkCaps::new(destination.syntax)
    }
}

/// Moves the keys that apply to summaries out of `keys`, and copies those that apply to both routes.
fn take_summary_options(keys: &mut RouteOptions) -> RouteOptions {
    use std::mem::take;

    let mut dead_letter = keys.dead_letter;
    // A summary has no source to return to. A table keeps its own route, which both then use.
    let has_no_source = |to| !matches!(to, DeadLetterTo::Store | DeadLetterTo::Discard);
    dead_letter.to.take_if(|to| has_no_source(to.0));
    let headers = take(&mut keys.headers);
    // The names of the readings can use these.
    keys.headers = HeaderChanges {
        set: headers.set.clone(),
        ..HeaderChanges::default()
    };
    let protobuf = keys.protobuf.take();
    keys.protobuf = protobuf.clone().map(|types| Protobuf {
        write: None,
        ..types
    });
    RouteOptions {
        enabled: keys.enabled,
        delivery: keys.delivery,
        max_message_bytes: keys.max_message_bytes,
        lookup: keys.lookup.clone(),
        max_in_flight: keys.max_in_flight,
        add_client_headers: keys.add_client_headers,
        topic_mapping: keys.topic_mapping,
        max_hops: keys.max_hops,
        allow_cycle: keys.allow_cycle,
        dead_letter,
        headers,
        protobuf,
        transform: keys.transform.take(),
        reply: take(&mut keys.reply),
        on_unroutable: keys.on_unroutable.take(),
        ordering: take(&mut keys.ordering),
        rate_limit: keys.rate_limit.take(),
        timeout: keys.timeout.take(),
        ack_on: keys.ack_on.take(),
        attempt_timeout: keys.attempt_timeout.take(),
        retry: take(&mut keys.retry),
        ..RouteOptions::default()
    }
}
