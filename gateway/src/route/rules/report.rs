//! Computes the sample by which the engine compares a message with the previous one of its topic.

use std::sync::Arc;

use sha2::{Digest as _, Sha256};
use weida_engine::message::envelope::{Sample, SampleValue};
use weida_engine::{Envelope, Outcome, Reason, Resent, ReservedNames, Template};
use weida_expr::{ReportedValue, Step};

use super::{Pass, RouteRules, failure};
use crate::route::last_values::LastValues;

impl RouteRules {
    /// Continues with the values of `last` that the route's earlier rules have left in `current`,
    /// if they are of the same expression. Otherwise replaces those.
    pub(in crate::route) fn share_last_values(&mut self, current: &mut Option<Arc<LastValues>>) {
        match (&mut self.last_values, &*current) {
            (Some(own), Some(earlier)) if own.expression() == earlier.expression() => {
                *own = Arc::clone(earlier);
            }
            (own, _) => current.clone_from(own),
        }
    }

    /// Lets `report.on_change` see the value of a message that the route does not forward.
    pub(super) fn set_excluded_sample(&self, envelope: &mut Envelope, pass: Pass) {
        let pipeline = self.pipeline.as_deref();
        let Some(mut changes) = pipeline.and_then(|pipeline| pipeline.evaluate_excluded(envelope))
        else {
            return;
        };
        let value = changes.reported_value.take();
        // The names must be those of a forwarded message, which has the route's headers.
        let mut forwarded = envelope.clone();
        forwarded.name_values = std::mem::take(&mut changes.name_values);
        let changed = forwarded.change(|forwarded| self.apply_changes(changes, forwarded));
        if changed.is_ok()
            && let Ok(sample) = self.sample(&forwarded, value, pass, None)
        {
            envelope.set_excluded_sample(&sample);
        }
    }

    /// Returns the sample of a message in its final form. `value` is the result of an `on_change`
    /// that does not read `last`.
    pub(super) fn sample(
        &self,
        envelope: &Envelope,
        value: Option<ReportedValue>,
        pass: Pass,
        steps: Option<&mut Vec<Step>>,
    ) -> Result<Sample, (Outcome, Reason)> {
        let topic = self.digest_names(envelope, &self.query_values);
        let subject = self.digest_subject(envelope).unwrap_or(topic);
        let with_last = self.value_with_last(envelope, subject, pass, steps)?;
        // A message that may be lost does not stand in for one that may not.
        let class = [u8::from(
            envelope.is_best_effort() || envelope.is_kept_while_room(),
        )];
        Ok(Sample {
            topic,
            subject,
            value: value.or(with_last).map(|value| SampleValue {
                digest: digest(&[&value.encoded, &class]),
                numbers: value.numbers.into(),
            }),
            // The destination may have lost the value.
            is_forced: Resent::of(envelope).is_some(),
            follows_change: false,
        })
    }

    /// Evaluates an `on_change` that reads `last`, and keeps the result for the next message.
    fn value_with_last(
        &self,
        envelope: &Envelope,
        subject: u128,
        pass: Pass,
        steps: Option<&mut Vec<Step>>,
    ) -> Result<Option<ReportedValue>, (Outcome, Reason)> {
        let (Some(last_values), Some(pipeline), Some(settings)) =
            (&self.last_values, &self.pipeline, &self.report)
        else {
            return Ok(None);
        };
        let arrived = envelope.clone().into_original();
        // With the lock, the messages of two clients cannot both follow the same one.
        let mut values = last_values.lock();
        let result = pipeline.evaluate_with_last(&arrived, values.get(subject), steps);
        let (value, next) = result.map_err(|error| failure(&error, &arrived))?.unzip();
        if pass == Pass::First {
            values.set(subject, next, settings);
        }
        Ok(value)
    }

    /// Hashes the names by which `report` tells messages apart.
    fn digest_names(&self, envelope: &Envelope, query_values: &[Template]) -> u128 {
        let name = self.route.destination_name(envelope, &ReservedNames::NONE);
        let topic = envelope.topic.as_str();
        let name = name.unwrap_or_default();
        let site = envelope.peer_name().unwrap_or_default();
        let key = envelope.ordering_key.as_deref().unwrap_or(site.as_bytes());
        let render = |template| {
            self.route
                .render_text(template, envelope)
                .unwrap_or_default()
        };
        let series = Vec::from_iter(self.series.iter().chain(query_values).map(render));
        let mut names = vec![topic.as_bytes(), name.as_bytes(), key];
        names.extend(series.iter().map(String::as_bytes));
        digest(&names)
    }

    /// Hashes those names without the reported value, and without the query, whose values may be
    /// readings that change with it. Returns `None` if the names have neither.
    fn digest_subject(&self, envelope: &Envelope) -> Option<u128> {
        let pipeline = self.pipeline.as_deref()?;
        let Some(name_values) = pipeline.hide_reported_value(&envelope.name_values) else {
            let has_query = !self.query_values.is_empty();
            return has_query.then(|| self.digest_names(envelope, &[]));
        };
        let mut hidden = envelope.clone();
        hidden.name_values = name_values;
        // If the route has removed a header that the key reads, the key stays as it was built.
        let _: Result<(), _> = self.set_ordering_key(&mut hidden);
        Some(self.digest_names(&hidden, &[]))
    }
}

/// Lets a message pass the route's `report`, even if its value is unchanged.
pub(in crate::route) fn exempt_from_report(envelope: &mut Envelope) {
    if let Some(mut sample) = envelope.sample() {
        sample.is_forced = true;
        envelope.set_sample(&sample);
    }
}

/// Hashes `fields` so that no sender can cause a collision.
fn digest(fields: &[&[u8]]) -> u128 {
    let mut hash = Sha256::new();
    for field in fields {
        hash.update((field.len() as u64).to_be_bytes());
        hash.update(field);
    }
    let hash = hash.finalize();
    u128::from_be_bytes(std::array::from_fn(|index| hash[index]))
}
