//! Evaluates the expressions of one route for a message.

mod arrival;
mod report;

use std::fmt;
use std::sync::Arc;

use cel::common::value::Val;
use weida_engine::adapter::Deletions;
use weida_engine::message::fields;
use weida_engine::{
    ColumnEvaluator, ColumnValue, DropCause, Envelope, Headers, HeadersError, NameEvaluator,
    NameRejected, Original,
};

pub use self::arrival::ArrivalStamps;
use crate::document::Projection;
use crate::error::{EvalError, EvalProblem, shorten};
use crate::scope::{Scope, is_deletion};
use crate::sharing::PayloadReader;
use crate::split::{self, Parts};
use crate::{Expression, Lookup, MessageType, ReportedValue, output};

/// The entry of [`Envelope::name_values`] that marks the parts of a message that `when` excludes.
const EXCLUDED_PART: &str = "@excluded-part";

/// The entry of [`Envelope::name_values`] with the digest of the lookup tables that they came from.
const TABLES: &str = "@tables";

const DELETION_IS_FILTERED: &str = "the route needs a payload, and a deletion has none";

/// The expressions of a route, in the order of their evaluation. All read the original message,
/// except that those after `split` read a part of it.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Expressions {
    /// The condition for forwarding a message.
    pub when: Option<Expression>,
    /// The parts that replace a message.
    pub split: Option<Expression>,
    /// Further headers that identify a message, and therefore need another value in each part.
    pub id_headers: Vec<String>,
    /// The expressions in the templates of the destination.
    pub destination: Vec<Expression>,
    /// Those of them that read a reading, if the route's messages are summaries.
    pub of_readings: Vec<Expression>,
    /// The expressions in the template of the ordering key.
    pub ordering_key: Vec<Expression>,
    /// The value whose changes the route reports.
    pub on_change: Option<Expression>,
    /// Whether the numbers in that value are compared with a deadband.
    pub has_deadband: bool,
    /// The headers to compute, by name.
    pub headers: Vec<(String, Expression)>,
    /// The new payload.
    pub transform: Option<Expression>,
    /// The columns of the destination, by name. Unlike the others, they read the changed message.
    pub columns: Vec<(String, Expression)>,
    /// The value of the variable `lookup`.
    pub lookup: Option<Lookup>,
    /// The type of the variable `protobuf`.
    pub input_type: Option<MessageType>,
    /// The type as which the result of the transform is written.
    pub output_type: Option<MessageType>,
    /// What a deletion means to the destination.
    pub deletions: Deletions,
}

/// The expressions of a route, prepared so that they decode a payload at most once.
#[derive(Debug, PartialEq)]
pub struct Pipeline {
    expressions: Expressions,
    content_type: Option<Box<str>>,
    writes_cbor: bool,
    max_payload_bytes: usize,
    reads: Projection,
    reader: Option<Arc<PayloadReader>>,
    /// The names of message fields that the expressions mention. `headers` has only these besides a
    /// message's own, so that a loop over it does not visit a field under each of its names.
    field_names: Vec<&'static str>,
    /// The expressions in names that show the value of `on_change`.
    value_placeholders: Vec<Expression>,
    /// The digest of the lookup tables, if the destination's name depends on them.
    name_tables: Option<String>,
}

/// The result of a route's expressions.
#[derive(Debug)]
pub enum Verdict<'a> {
    /// The route forwards the message with these changes.
    Forward(Changes<'a>),
    /// The route evaluates these messages instead. There is at least one.
    Split(Box<Parts>),
    /// The route does not forward the message, for this reason.
    Filter(&'static str),
}

/// The changes to a message.
#[derive(Debug, Default)]
pub struct Changes<'a> {
    /// The value for [`Envelope::name_values`].
    pub name_values: Headers,
    /// Whether the ordering key cannot be built, because the message is a deletion.
    pub lacks_ordering_key: bool,
    /// The result of `on_change`, unless the message is a deletion, or the expression
    /// [reads `last`](Pipeline::reads_last).
    pub reported_value: Option<ReportedValue>,
    /// For a deletion, the least that it must mean to a destination, given what it has skipped.
    pub deletion_needs: Option<Deletions>,
    headers: Vec<(&'a str, Option<String>)>,
    /// The new payload and its media type.
    payload: Option<(Vec<u8>, &'a str)>,
}

/// One evaluated expression.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Step {
    /// The route key that holds the expression.
    pub key: String,
    /// The text of the expression.
    pub expression: String,
    /// The value as JSON, or the reason why there is none.
    pub result: Result<String, EvalProblem>,
}

impl Pipeline {
    /// Prepares the expressions of a route, or returns `None` if it has none.
    ///
    /// `content_type` is the media type that the route sets; a CBOR type makes the transform write
    /// CBOR. A transform fails if its result is longer than `max_payload_bytes`.
    #[must_use]
    pub fn new(
        expressions: Expressions,
        content_type: Option<&str>,
        max_payload_bytes: usize,
    ) -> Option<Self> {
        let Expressions {
            when,
            split,
            destination,
            ordering_key,
            on_change,
            headers,
            transform,
            columns,
            ..
        } = &expressions;
        let all = when
            .iter()
            .chain(split)
            .chain(destination)
            .chain(ordering_key)
            .chain(on_change)
            .chain(transform);
        let named = headers.iter().chain(columns);
        let mut all = all.chain(named.map(|(_, expression)| expression));
        let texts = Vec::from_iter(all.clone().map(Expression::as_str));
        let is_mentioned = |name: &&str| texts.iter().any(|text| text.contains(*name));
        let field_names = Vec::from_iter(fields::all_names().filter(is_mentioned));
        let mut reads = all.next()?.0.reads.clone();
        all.for_each(|expression| reads.merge(&expression.0.reads));
        let shows_value = |name: &&Expression| {
            // A part of the value may also name a device, but then the ordering key has it.
            on_change.iter().any(|value| {
                name.shows(value) || (name.overlaps(value) && !ordering_key.contains(name))
            })
        };
        let names = destination.iter().chain(ordering_key);
        let value_placeholders = Vec::from_iter(names.filter(shows_value).cloned());
        let reads_tables = |name: &Expression| name.fields_of("lookup").is_some();
        let name_tables = match &expressions.lookup {
            Some(lookup) if destination.iter().any(reads_tables) => Some(lookup.digest.clone()),
            Some(_) | None => None,
        };
        let essence = content_type.and_then(|text| text.split(';').next());
        let essence = essence.unwrap_or_default().trim().to_ascii_lowercase();
        Some(Self {
            reader: PayloadReader::new(&reads, expressions.input_type.as_ref()),
            expressions,
            content_type: content_type.map(Into::into),
            writes_cbor: essence.ends_with("/cbor") || essence.ends_with("+cbor"),
            max_payload_bytes,
            reads,
            field_names,
            value_placeholders,
            name_tables,
        })
    }

    /// Returns whether an expression reads or replaces the payload.
    #[must_use]
    pub fn needs_payload(&self) -> bool {
        let is_read = |variable| self.reads(variable);
        self.expressions.transform.is_some()
            || self.splits()
            || crate::PAYLOAD_VARIABLES.into_iter().any(is_read)
    }

    /// Returns whether the route splits messages.
    #[must_use]
    pub const fn splits(&self) -> bool {
        self.expressions.split.is_some()
    }

    /// Returns whether the route has a condition for forwarding a message.
    #[must_use]
    pub const fn filters(&self) -> bool {
        self.expressions.when.is_some()
    }

    /// Returns whether the route computes a new payload.
    #[must_use]
    pub const fn transforms(&self) -> bool {
        self.expressions.transform.is_some()
    }

    /// Returns whether [`evaluate`](Self::evaluate) would try to split this message.
    #[must_use]
    pub fn may_split(&self, envelope: &Envelope) -> bool {
        self.splits() && !envelope.is_part && !is_deletion(envelope)
    }

    /// Returns whether an expression reads this variable.
    #[must_use]
    pub fn reads(&self, variable: &str) -> bool {
        self.reads.field(variable).is_some()
    }

    /// Returns the stamps of the route's messages, if they arrive with the `received` ones.
    #[must_use]
    pub fn arrival_stamps(&self, received: &ArrivalStamps) -> ArrivalStamps {
        received.after(&self.expressions)
    }

    /// Makes stores keep those claims of a message's sender that the expressions read.
    pub fn keep_claims(&self, envelope: &Envelope) {
        self.run(envelope, None).scope.keep_claims();
    }

    fn run<'a, 's>(
        &'a self,
        envelope: &'a Envelope,
        steps: Option<&'s mut Vec<Step>>,
    ) -> Run<'a, 's> {
        let mut run = Run {
            is_deletion: is_deletion(envelope),
            scope: Scope::new(
                envelope,
                &self.reads,
                &self.field_names,
                self.expressions.lookup.as_ref(),
                self.expressions.input_type.as_ref(),
            ),
            steps,
        };
        run.scope.reader = self.reader.as_ref();
        run
    }

    /// Evaluates only `when`. Returns `false` for a deletion on which it cannot decide.
    ///
    /// # Errors
    /// Fails if the expression does.
    pub fn selects(&self, envelope: &Envelope) -> Result<bool, EvalError> {
        let Some(when) = &self.expressions.when else {
            return Ok(true);
        };
        let result = self
            .run(envelope, None)
            .step(&"when", when, output::condition)?;
        Ok(result == Some(true))
    }

    /// Evaluates the expressions for a message, and appends each to `steps` if that is given.
    ///
    /// The deletion of a retained message or of a key has no payload. Toward a destination that
    /// applies it, it is not split or transformed, and skips the expressions that need its payload.
    /// It skips such a `when` only for [`Deletions::ByOwnName`]. Otherwise it is filtered.
    ///
    /// # Errors
    /// Returns the first expression that fails.
    pub fn evaluate(
        &self,
        envelope: &Envelope,
        steps: Option<&mut Vec<Step>>,
    ) -> Result<Verdict<'_>, EvalError> {
        let Expressions {
            when,
            split,
            destination,
            ordering_key,
            headers,
            transform,
            ..
        } = &self.expressions;
        let mut run = self.run(envelope, steps);
        let is_deletion = run.is_deletion;
        let is_applied = is_deletion && self.expressions.deletions >= Deletions::Applied;
        run.scope.keep_claims();
        let is_selected = match when {
            _ if envelope.is_part => Some(!Self::is_excluded_part(envelope)),
            Some(when) => run.step(&"when", when, output::condition)?,
            None => Some(true),
        };
        if is_selected == Some(false) {
            return Ok(Verdict::Filter("`when` is false"));
        }
        let deletion_needs = if is_selected.is_none() {
            Deletions::ByOwnName
        } else if is_deletion && self.always_needs_payload() {
            Deletions::Applied
        } else {
            Deletions::Filtered
        };
        if self.expressions.deletions < deletion_needs {
            return Ok(Verdict::Filter(DELETION_IS_FILTERED));
        }
        if let Some(split) = split.as_ref()
            && self.may_split(envelope)
        {
            let payloads = run
                .step(&"split", split, split::payloads)?
                .unwrap_or_default();
            if payloads.is_empty() {
                return Ok(Verdict::Filter("`split` has no elements"));
            }
            let parts = Parts::new(envelope, payloads, &self.expressions.id_headers);
            return Ok(Verdict::Split(Box::new(parts)));
        }
        let mut changes = Changes {
            name_values: self.values_of_readings(envelope)?,
            ..Changes::default()
        };
        if !run.name_values("to", destination, &mut changes.name_values)? {
            return Ok(Verdict::Filter(
                "a deletion has no payload to build the destination name from",
            ));
        }
        if let Some(digest) = &self.name_tables {
            // Without the entry, the sink computes the same values again.
            let _: Result<(), HeadersError> = changes.name_values.push(TABLES, digest);
        }
        changes.lacks_ordering_key =
            !run.name_values("ordering_key", ordering_key, &mut changes.name_values)?;
        if changes.lacks_ordering_key && !is_applied {
            return Ok(Verdict::Filter(DELETION_IS_FILTERED));
        }
        changes.reported_value = self.reported_value(&mut run)?;
        let mut computed = Headers::new();
        for (name, expression) in headers {
            let value = run.step(
                &format_args!("headers.compute.{name}"),
                expression,
                |value| {
                    let text = output::optional_text(value)?;
                    // Fail here if the header is too long, so that the error names the expression.
                    text.iter().try_for_each(|text| computed.push(name, text))?;
                    Ok(text)
                },
            )?;
            changes.headers.push((name, value.flatten()));
        }
        if is_applied {
            let is_incomplete = transform.is_some() || changes.lacks_ordering_key;
            let least = is_incomplete.then_some(Deletions::Applied);
            changes.deletion_needs = least.max(Some(deletion_needs));
        }
        if let Some(transform) = transform.as_ref()
            && !is_applied
        {
            changes.payload = run.step(&"transform", transform, |value| self.encode(value))?;
            if changes.payload.is_none() {
                return Ok(Verdict::Filter(DELETION_IS_FILTERED));
            }
        }
        Ok(Verdict::Forward(changes))
    }

    /// Returns whether the route builds its messages from the payload in a way that would not fail
    /// for an empty one.
    fn always_needs_payload(&self) -> bool {
        let expressions = &self.expressions;
        let mut builders = expressions.transform.iter().chain(&expressions.destination);
        self.splits() || builders.any(|builder| builder.fields_of("payload").is_some())
    }

    /// Returns the name values and the value of `on_change` for a message that the route does not
    /// forward. Returns `None` if the message has no such value.
    #[must_use]
    pub fn evaluate_excluded(&self, envelope: &Envelope) -> Option<Changes<'_>> {
        let expressions = &self.expressions;
        expressions.on_change.as_ref()?;
        let mut run = self.run(envelope, None);
        if run.is_deletion || self.may_split(envelope) {
            return None;
        }
        let mut changes = Changes {
            reported_value: self.reported_value(&mut run).ok()?,
            ..Changes::default()
        };
        for names in [&expressions.destination, &expressions.ordering_key] {
            run.name_values("to", names, &mut changes.name_values)
                .ok()?;
        }
        Some(changes)
    }

    /// Returns a message's name values with a constant for each that shows the value of
    /// `on_change`. Returns `None` if no name shows it.
    #[must_use]
    pub fn hide_reported_value(&self, name_values: &Headers) -> Option<Headers> {
        if self.value_placeholders.is_empty() {
            return None;
        }
        let mut hidden = Headers::new();
        for (text, value) in name_values.iter() {
            let mut placeholders = self.value_placeholders.iter();
            let shows_value = placeholders.any(|placeholder| placeholder.as_str() == text);
            hidden
                .push(text, if shows_value { "_" } else { value })
                .ok()?;
        }
        Some(hidden)
    }

    /// Splits a message that `when` excludes, if `on_change` needs the values of its parts.
    /// [`evaluate`](Self::evaluate) filters each of them.
    #[must_use]
    pub fn split_excluded(&self, envelope: &Envelope) -> Option<Box<Parts>> {
        self.expressions.on_change.as_ref()?;
        let split = self.expressions.split.as_ref()?;
        let payloads = self
            .run(envelope, None)
            .step(&"split", split, split::payloads);
        let payloads = payloads.ok()?.filter(|payloads| !payloads.is_empty())?;
        let mut whole = envelope.clone();
        whole.name_values.push(EXCLUDED_PART, "").ok()?;
        Some(Box::new(Parts::new(&whole, payloads, &[])))
    }

    /// Returns whether a message comes from [`split_excluded`](Self::split_excluded).
    #[must_use]
    pub fn is_excluded_part(envelope: &Envelope) -> bool {
        envelope.name_values.get(EXCLUDED_PART).is_some()
    }

    fn encode(&self, value: &dyn Val) -> Result<(Vec<u8>, &str), EvalProblem> {
        let (payload, content_type) = match &self.expressions.output_type {
            Some(message_type) => {
                let payload = message_type.encode(output::unwrap_optional(value))?;
                (payload, "application/x-protobuf")
            }
            None => output::payload(value, self.writes_cbor)?,
        };
        let got_bytes = payload.len();
        let max_bytes = self.max_payload_bytes;
        if got_bytes > max_bytes {
            return Err(EvalProblem::TooLarge {
                got_bytes,
                max_bytes,
            });
        }
        Ok((
            payload,
            self.content_type.as_deref().unwrap_or(content_type),
        ))
    }
}

impl NameEvaluator for Pipeline {
    fn is_outdated(&self, values: &Headers) -> bool {
        let digest = self.name_tables.as_deref();
        digest.is_some() && values.get(TABLES) != digest
    }

    fn evaluate(&self, envelope: &Envelope) -> Result<Headers, NameRejected> {
        let destination = &self.expressions.destination;
        let mut values = Headers::new();
        if envelope.original == Original::Unavailable {
            values = envelope.name_values.clone();
            let is_missing = |name: &&Expression| values.get(name.as_str()).is_none();
            // The transformed payload may have a field of the same name with another meaning.
            if let Some(name) = destination.iter().find(is_missing)
                && self.transforms()
            {
                let name = shorten(name.as_str());
                return Err(NameRejected {
                    cause: DropCause::BadName,
                    reason: format!("`{name}` in `to` needs the message before its `transform`"),
                });
            }
        }
        let original = envelope.clone().into_original();
        if original.original != Original::Unavailable {
            values = self.values_of_readings(&original)?;
        }
        let mut run = Run {
            is_deletion: false,
            ..self.run(&original, None)
        };
        run.name_values("to", destination, &mut values)?;
        Ok(values)
    }
}

impl ColumnEvaluator for Pipeline {
    fn columns(&self, envelope: &Envelope) -> Result<Vec<(&str, ColumnValue)>, NameRejected> {
        let mut run = self.run(envelope, None);
        run.is_deletion = false;
        run.scope.has_microsecond_times = true;
        // No other route has the message of a sink.
        run.scope.reader = None;
        let mut values = Vec::with_capacity(self.expressions.columns.len());
        for (name, expression) in &self.expressions.columns {
            let key = format_args!("to.columns.{name}");
            if let Some(value) = run.step(&key, expression, output::column)?.flatten() {
                values.push((name.as_str(), value));
            }
        }
        Ok(values)
    }
}

impl From<EvalError> for NameRejected {
    fn from(error: EvalError) -> Self {
        Self {
            cause: error.cause(),
            reason: error.to_string(),
        }
    }
}

impl Changes<'_> {
    /// Replaces the payload and sets the computed headers.
    ///
    /// # Errors
    /// Fails if the headers would exceed their limit. The payload is then unchanged.
    pub fn apply(self, envelope: &mut Envelope) -> Result<(), HeadersError> {
        let is_replaced = |name: &str| {
            self.headers.iter().any(|(computed, _)| *computed == name)
                || self.payload.is_some() && output::describes_encoding(name)
        };
        if !self.headers.is_empty() || envelope.headers.iter().any(|(name, _)| is_replaced(name)) {
            let mut headers = envelope.headers.clone();
            headers.retain(|name, _| !is_replaced(name));
            for (name, value) in &self.headers {
                value
                    .iter()
                    .try_for_each(|value| headers.push(name, value))?;
            }
            envelope.headers = headers;
        }
        if let Some((payload, content_type)) = self.payload {
            envelope.payload = payload.into();
            envelope.content_type = Some(content_type.into());
        }
        Ok(())
    }
}

/// The evaluation of one message.
struct Run<'a, 's> {
    scope: Scope<'a>,
    is_deletion: bool,
    steps: Option<&'s mut Vec<Step>>,
}

impl Run<'_, '_> {
    /// Evaluates one expression. Returns `None` if it needs the payload of a deletion.
    fn step<T>(
        &mut self,
        key: &dyn fmt::Display,
        expression: &Expression,
        convert: impl FnOnce(&dyn Val) -> Result<T, EvalProblem>,
    ) -> Result<Option<T>, EvalError> {
        let mut shown = None;
        let result = self.scope.evaluate(expression, |value| {
            shown = self.steps.is_some().then(|| output::display(value));
            convert(value)
        });
        let is_skipped = self.is_deletion
            && match &result {
                Err(EvalProblem::Payload { .. }) => true,
                // As in `double(string(payload))`.
                Err(EvalProblem::Operation(_)) => expression.fields_of("payload").is_some(),
                Ok(_) | Err(_) => false,
            };
        if let Some(steps) = self.steps.as_mut()
            && !is_skipped
        {
            let result = result.as_ref().map(|_| shown.unwrap_or_default());
            steps.push(Step {
                key: key.to_string(),
                expression: expression.as_str().to_owned(),
                result: result.map_err(Clone::clone),
            });
        }
        match result {
            Ok(value) => Ok(Some(value)),
            Err(_) if is_skipped => Ok(None),
            Err(problem) => Err(EvalError {
                key: key.to_string(),
                expression: shorten(expression.as_str()),
                problem,
            }),
        }
    }

    /// Adds the values that `values` lacks. Returns `false` if one needs the payload of a deletion.
    fn name_values(
        &mut self,
        key: &str,
        expressions: &[Expression],
        values: &mut Headers,
    ) -> Result<bool, EvalError> {
        for expression in expressions {
            let text = expression.as_str();
            if values.get(text).is_some() {
                continue;
            }
            let add = |value: &dyn Val| Ok(values.push(text, output::text(value)?)?);
            if self.step(&key, expression, add)?.is_none() {
                return Ok(false);
            }
        }
        Ok(true)
    }
}
