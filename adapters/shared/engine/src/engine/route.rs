//! The protocol-independent settings of a route, which both its source and its sink adapter use.
//! Each adapter defines its protocol-specific settings separately.

mod replies;

use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tracing::warn;

pub use super::guarantee::DeliveryClass;
use super::guarantee::DeliveryPlan;
use crate::dyn_eq::{DynEq, compare_by_value};
use crate::message::envelope::Envelope;
use crate::message::header_names::HeaderNames;
use crate::message::headers::Headers;
use crate::message::names::{
    Captures, NameError, OverlapIndex, ReservedNameError, ReservedNames, Template, TopicSyntax,
    WEIDA,
};
use crate::message::outcome::{DropCause, Level};
use crate::message::route_id::RouteId;
use crate::message::topic::Topic;
use crate::message::untrusted::Untrusted;

pub use self::replies::{ReplyPolicy, ReplyRefused, WrittenNames};

/// The settings of a route that its source and its sink need.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Route {
    /// Identifies the route across reloads and restarts. Use it to get the route's handles, and for
    /// everything that is stored or that a broker remembers.
    pub id: RouteId,
    /// The name that operators see in logs, errors and metrics. It can change at any reload.
    pub name: RouteId,
    /// Whether the route carries requests, whose replies go back to the source.
    pub is_request: bool,
    /// The guarantees of one-way messages, which a request route carries too.
    pub plan: DeliveryPlan,
    /// Whether a request that may have been executed is sent again.
    pub request_delivery: DeliveryClass,
    /// The level that the destination must reach before the source is acknowledged.
    pub ack_on: AckOn,
    /// The topic syntax of the source.
    pub source_syntax: &'static TopicSyntax,
    /// The source's filters, in its syntax. `{1}` and `{rest}` refer to the wildcards of the first
    /// one that matches a message.
    pub filters: Vec<String>,
    /// The template for a message's name at the destination.
    pub topic: Template,
    /// Computes the expressions in `topic` and in the sink's text templates, if there are any, for
    /// a message that has waited through an edit of the route.
    pub name_evaluator: Option<Arc<dyn NameEvaluator>>,
    /// The route's `headers.set`, which those templates read in preference to a sender's headers.
    pub set_headers: Headers,
    /// The names in the route's `headers.compute`.
    pub computed_headers: HeaderNames,
    /// Reads the outcomes of messages from the destination's response, if the sink has an
    /// [expression](crate::adapter::SinkCaps::outcome_expression) for that.
    pub response_evaluator: Option<Arc<dyn ResponseEvaluator>>,
    /// Computes the [columns](crate::adapter::SinkCaps::columns) of the sink, if it has any.
    pub column_evaluator: Option<Arc<dyn ColumnEvaluator>>,
    /// The columns that the route computes from the time of arrival. Without a `column_evaluator`,
    /// these are fields of the payload.
    pub arrival_columns: Vec<String>,
    /// How MQTT topics map to the names of the other protocol.
    pub topic_mapping: TopicMapping,
    /// Whether the sender's login and client ID travel as headers.
    pub add_client_headers: bool,
    /// The handling of retained messages.
    pub retain: RetainPolicy,
    /// The largest payload, in bytes.
    pub max_message_bytes: usize,
    /// How long the delivery of a message may take. Always set on a request route.
    pub timeout: Option<Duration>,
    /// The routes that read the path to which this one writes, if a listener has to check the names
    /// that they give to its clients' messages.
    pub readers: Arc<[Self]>,
    /// The listeners whose topics are the paths of requests, if the route also gets other messages.
    pub path_listeners: Option<Vec<Arc<str>>>,
    /// The reply addresses that requesters may choose.
    pub replies: ReplyPolicy,
    /// The ways in which this configuration can lose messages, for display.
    pub losses: Vec<LossDescription>,
}

/// Computes the expressions in a route's name template for a message that entered the route before
/// its last edit.
pub trait NameEvaluator: DynEq + Send + Sync + fmt::Debug {
    /// Returns whether a message's name values come from other lookup tables than the route has now.
    fn is_outdated(&self, values: &Headers) -> bool;

    /// Returns the value of every expression for the message as it arrived, by its text.
    ///
    /// # Errors
    /// Fails if an expression has no value for this message.
    fn evaluate(&self, envelope: &Envelope) -> Result<Headers, NameRejected>;
}

compare_by_value!(NameEvaluator);

/// Evaluates a route's `to.columns`. The sink calls it, so that a corrected expression also applies
/// to the messages in the spool.
pub trait ColumnEvaluator: DynEq + Send + Sync + fmt::Debug {
    /// Returns the name and value of each column, except those whose result is an empty optional.
    ///
    /// # Errors
    /// Fails if an expression fails for this message.
    fn columns(&self, envelope: &Envelope) -> Result<Vec<(&str, ColumnValue)>, NameRejected>;
}

compare_by_value!(ColumnEvaluator);

/// The result of an expression in `to.columns`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ColumnValue {
    /// Any other value, as JSON. A time is RFC 3339 text.
    Json(String),
    /// Bytes.
    Bytes(Vec<u8>),
    /// A list with bytes among its elements.
    List(Vec<Self>),
}

/// Evaluates a route's `to.outcome` for the response to a request.
pub trait ResponseEvaluator: DynEq + Send + Sync + fmt::Debug {
    /// Returns one result for the whole request, or one for each of its `messages`.
    fn evaluate(&self, status: u16, body: &[u8], messages: usize) -> Vec<ResponseStatus>;
}

/// The HTTP status code that stands for an outcome, and the server's explanation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResponseStatus {
    /// A code from 200 to 599.
    pub code: u16,
    /// The explanation, which may be empty. It is not redacted or escaped.
    pub error: String,
}

compare_by_value!(ResponseEvaluator);

/// How MQTT topics map to the names of another protocol.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum TopicMapping {
    /// Levels map one to one, and reserved characters are percent-encoded.
    #[default]
    Reversible,
    /// The mapping of the MQTT listener in nats-server.
    NatsServer,
}

/// The error for a message that has no valid name at the destination.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{reason}")]
pub struct NameRejected {
    /// The cause to reject the message with.
    pub cause: DropCause,
    /// A description of the problem.
    pub reason: String,
}

impl NameRejected {
    fn unrendered(template: &Template, error: NameError) -> Self {
        Self {
            cause: error.cause(),
            reason: format!("cannot render `{template}`: {error}"),
        }
    }
}

impl Route {
    /// Creates a one-way, at-least-once route from every weida topic, with default settings.
    #[must_use]
    pub fn new(id: RouteId, topic: Template) -> Self {
        Self {
            name: id.clone(),
            id,
            is_request: false,
            plan: DeliveryClass::AtLeastOnce.into(),
            request_delivery: DeliveryClass::AtLeastOnce,
            ack_on: AckOn::Receipt,
            source_syntax: &WEIDA,
            filters: vec!["#".to_owned()],
            topic,
            name_evaluator: None,
            set_headers: Headers::new(),
            computed_headers: HeaderNames::default(),
            response_evaluator: None,
            column_evaluator: None,
            arrival_columns: Vec::new(),
            topic_mapping: TopicMapping::Reversible,
            add_client_headers: false,
            retain: RetainPolicy::default(),
            max_message_bytes: 1 << 20,
            timeout: None,
            readers: Arc::default(),
            path_listeners: None,
            replies: ReplyPolicy::default(),
            losses: Vec::new(),
        }
    }

    /// Returns the guarantee of the route's requests, or of its messages if it is one-way.
    #[must_use]
    pub const fn delivery(&self) -> DeliveryClass {
        if self.is_request {
            self.request_delivery
        } else {
            self.plan.class()
        }
    }

    /// Returns the route with another [`delivery`](Self::delivery).
    #[must_use]
    pub fn with_delivery(mut self, delivery: DeliveryClass) -> Self {
        if self.is_request {
            self.request_delivery = delivery;
        } else {
            self.plan = delivery.into();
        }
        self
    }

    /// Returns whether a source keeps a message until the route releases it: one that has no reply
    /// address, if `is_one_way`, or else one that has.
    #[must_use]
    pub fn is_at_least_once(&self, is_one_way: bool) -> bool {
        let delivery = if is_one_way {
            self.plan.class()
        } else {
            self.delivery()
        };
        delivery == DeliveryClass::AtLeastOnce
    }

    /// Returns whether the sender of a message waits for a reply.
    #[must_use]
    pub const fn expects_reply(&self, envelope: &Envelope) -> bool {
        self.is_request && !envelope.is_one_way
    }

    /// Returns whether a sink may have a message sent again that may have arrived. For a request,
    /// only the engine decides that.
    #[must_use]
    pub const fn may_resend(&self, envelope: &Envelope) -> bool {
        !self.expects_reply(envelope) && envelope.terms.guarantee.resends()
    }

    /// Renders a message's name at the destination.
    ///
    /// The result may exceed the 256-byte limit of weida topics.
    ///
    /// # Errors
    /// Fails if the template cannot be rendered, or if the name is in a `reserved` namespace that
    /// the route's configuration does not spell out.
    pub fn destination_name(
        &self,
        envelope: &Envelope,
        reserved: &ReservedNames,
    ) -> Result<String, NameRejected> {
        let template = &self.topic;
        let values = self.values_for(template, envelope)?;
        let name = self.with_captures(envelope, |captures| {
            let inputs = self.as_arrived(captures, envelope, &values);
            let name = template.render_unbounded(&inputs.for_destination())?;
            let checked = reserved.check(&name, || template.literal_prefix(captures));
            Ok(checked.map(|()| name))
        });
        match name {
            Ok(Ok(name)) => Ok(name),
            Ok(Err(error)) => Err(NameRejected {
                cause: self.reject_reserved(&error),
                reason: error.to_string(),
            }),
            Err(error) => Err(NameRejected::unrendered(template, error)),
        }
    }

    /// Renders one of the sink's [text templates](crate::adapter::SinkCaps::text_templates).
    ///
    /// # Errors
    /// Fails if the message has no value for a placeholder.
    pub fn render_text(
        &self,
        template: &Template,
        envelope: &Envelope,
    ) -> Result<String, NameRejected> {
        let values = self.values_for(template, envelope)?;
        self.with_captures(envelope, |captures| {
            template.render(&self.as_arrived(captures, envelope, &values))
        })
        .map_err(|error| NameRejected::unrendered(template, error))
    }

    /// Returns what the destination's templates read. It does not depend on the changes that an
    /// earlier configuration has made to the message.
    fn as_arrived<'a>(
        &'a self,
        captures: &Captures<'a>,
        envelope: &'a Envelope,
        values: &'a Headers,
    ) -> Captures<'a> {
        captures
            .headers(envelope.original_headers())
            .set_headers(&self.set_headers)
            .values(values)
    }

    /// Returns the values of the expressions in one of the destination's templates.
    fn values_for<'a>(
        &self,
        template: &Template,
        envelope: &'a Envelope,
    ) -> Result<Cow<'a, Headers>, NameRejected> {
        let values = &envelope.name_values;
        let Some(evaluator) = &self.name_evaluator else {
            return Ok(Cow::Borrowed(values));
        };
        let is_stale = |text| values.get(text).is_none() || evaluator.is_outdated(values);
        if template.expressions().any(is_stale) {
            return evaluator.evaluate(envelope).map(Cow::Owned);
        }
        Ok(Cow::Borrowed(values))
    }

    /// Renders another template, such as an ordering key, from the same values as the destination
    /// name.
    ///
    /// # Errors
    /// See [`Template::render`].
    pub fn render(&self, template: &Template, envelope: &Envelope) -> Result<String, NameError> {
        self.with_captures(envelope, |captures| template.render_unbounded(captures))
    }

    /// Renders a template that chooses among several destinations, such as the sites of a hub.
    ///
    /// # Errors
    /// See [`Template::render`].
    pub fn render_selector(
        &self,
        template: &Template,
        envelope: &Envelope,
    ) -> Result<String, NameError> {
        // The sender's value must not take the place of a computed one.
        let is_computed = |name| self.computed_headers.contains_any_spelling(name, false);
        if template.header_names().any(is_computed) {
            return self.render(template, envelope);
        }
        self.with_captures(envelope, |captures| {
            template.render_unbounded(&self.as_arrived(captures, envelope, &envelope.name_values))
        })
    }

    /// Returns the start of a message's destination name that the message cannot influence.
    #[must_use]
    pub fn literal_prefix(&self, envelope: &Envelope) -> String {
        let prefix =
            self.with_captures(envelope, |captures| Ok(self.topic.literal_prefix(captures)));
        prefix.unwrap_or_default()
    }

    /// Returns one prefix of whole segments per filter. Every destination name starts with one of
    /// them.
    #[must_use]
    pub fn destination_prefixes(&self) -> Vec<String> {
        if self.topic_mapping != TopicMapping::Reversible {
            return vec![String::new()];
        }
        let filters = self.filters.iter().map(String::as_str);
        let prefix = |filter| {
            let any_message = Captures::new(self.source_syntax, filter, filter);
            self.topic.literal_prefix(&any_message)
        };
        let no_filter = self.filters.is_empty().then_some("");
        filters.chain(no_filter).map(prefix).collect()
    }

    /// Returns whether this route's filters may match a topic that `writer` writes to.
    #[must_use]
    pub fn may_read(&self, writer: &Self) -> bool {
        writer.destination_prefixes().iter().any(|prefix| {
            let mut filters = self.filters.iter();
            self.filters.is_empty()
                || filters.any(|filter| self.source_syntax.may_match_prefix(filter, prefix))
        })
    }

    /// Adds the names that this route may write to `index`, under `number`.
    pub fn index_writes(&self, index: &mut OverlapIndex, number: usize) {
        let separator = self.topic.syntax().separator();
        for prefix in self.destination_prefixes() {
            let levels = Vec::from_iter(prefix.split_terminator(separator).map(Some));
            index.insert(&levels, number);
        }
    }

    /// Returns whether a route in `writers` passes `test`. Only those are tested that this route
    /// [may read](Self::may_read), and possibly a few others. One can be tested several times.
    pub fn any_writer(&self, writers: &OverlapIndex, mut test: impl FnMut(usize) -> bool) -> bool {
        let no_filter = self.filters.is_empty().then_some("");
        let mut filters = self.filters.iter().map(String::as_str).chain(no_filter);
        filters.any(|filter| writers.any(&self.source_syntax.filter_levels(filter), &mut test))
    }

    /// Returns whether equal topics always get the same destination name, so that a sink may cache
    /// it.
    #[must_use]
    pub fn name_depends_only_on_topic(&self) -> bool {
        !self.topic.uses_user() && !self.topic.uses_headers() && self.name_evaluator.is_none()
    }

    /// Returns whether every message keeps its name, apart from the reversible change of syntax.
    #[must_use]
    pub fn keeps_names(&self) -> bool {
        self.topic.is_identity() && self.topic_mapping == TopicMapping::Reversible
    }

    /// Returns whether the route or one of its [`readers`](Self::readers) may change a name.
    #[must_use]
    pub fn may_rename(&self) -> bool {
        !self.keeps_names() || !self.readers.is_empty()
    }

    /// Returns a message's destination name as a client with this `syntax` would write it.
    pub(crate) fn mapped_name(&self, envelope: &Envelope, syntax: &TopicSyntax) -> Option<String> {
        let name = self.destination_name(envelope, &ReservedNames::NONE).ok()?;
        self.to_syntax(&name, syntax)
    }

    /// Like [`mapped_name`](Self::mapped_name), with a value for each placeholder that no pattern
    /// names.
    pub(crate) fn arbitrary_mapped_name(&self, syntax: &TopicSyntax) -> Option<String> {
        let name = replies::fill_placeholders(self.topic.as_str(), |_| "\u{fffd}");
        self.to_syntax(&name, syntax)
    }

    fn to_syntax(&self, name: &str, syntax: &TopicSyntax) -> Option<String> {
        let source = syntax.unbounded();
        let destination = self.topic.syntax();
        if self.topic_mapping == TopicMapping::Reversible {
            return destination.unbounded().name_to(&source, name).ok();
        }
        let weida = WEIDA.unbounded();
        let name = Topic::new(&WEIDA, destination.unbounded().name_to(&weida, name).ok()?);
        let name = nats_server_name(&name, &WEIDA).ok()?;
        weida.name_to(&source, &name).ok()
    }

    /// Checks the reply address of a request, and logs a refusal.
    ///
    /// # Errors
    /// See [`ReplyPolicy::check`].
    pub fn check_reply_address(&self, address: &str, name: &str) -> Result<(), ReplyRefused> {
        self.replies.check(address, name).inspect_err(|error| {
            warn!(route = %self.name, address = ?Untrusted(address), %error, "request rejected");
        })
    }

    fn with_captures<T>(
        &self,
        envelope: &Envelope,
        render: impl FnOnce(&Captures<'_>) -> Result<T, NameError>,
    ) -> Result<T, NameError> {
        let topic = &envelope.topic;
        let mut syntax = topic.syntax();
        let mut name = Cow::Borrowed(topic.as_str());
        if self.topic_mapping == TopicMapping::NatsServer {
            name = Cow::Owned(nats_server_name(topic, self.source_syntax)?);
            syntax = &WEIDA;
        }
        // A stored message may predate an edit of the route's source.
        let mut filters = self.filters.iter().map(|filter| {
            if syntax == self.source_syntax {
                return Cow::Borrowed(filter.as_str());
            }
            let translated = self.source_syntax.filter_to(syntax, filter);
            let all = || syntax.wildcards()[1].unwrap_or_default().to_owned();
            Cow::Owned(translated.unwrap_or_else(|_| all()))
        });
        let last = filters.next_back().unwrap_or_default();
        let filter = filters.find(|filter| syntax.matches(filter, &name));
        let filter = filter.unwrap_or(last);
        let syntax = syntax.unbounded();
        // Requests and other messages can share a weida path.
        let sender = self.path_listeners.as_ref().zip(envelope.session.as_ref());
        let captures = Captures::new(&syntax, &filter, &name)
            .may_be_path(sender.is_none_or(|(paths, session)| paths.contains(&session.listener)))
            .headers(&envelope.headers)
            .values(&envelope.name_values)
            .user(envelope.login());
        render(&captures)
    }

    /// Logs that a message was rejected for its name, and returns the cause to drop it with.
    #[must_use]
    pub fn reject_reserved(&self, error: &ReservedNameError) -> DropCause {
        warn!(route = %self.name, %error, "message rejected: destination name is reserved");
        DropCause::BadName
    }
}

/// Translates a topic to weida syntax with the mapping of nats-server's MQTT listener, where `/`
/// encodes an empty level and `//` a dot. The mapping is applied to topics from MQTT and reversed
/// for all others.
fn nats_server_name(topic: &Topic, source: &TopicSyntax) -> Result<String, NameError> {
    let from_mqtt = source.separator() == '/';
    let name = topic.to_syntax(&WEIDA.unbounded())?;
    let mut out = String::with_capacity(name.len() + 8);
    for (index, segment) in WEIDA.split(&name).enumerate() {
        if index > 0 {
            out.push(WEIDA.separator());
        }
        if from_mqtt {
            let mut level = String::new();
            WEIDA.decode(segment, &mut level);
            if level.is_empty() {
                out.push('/');
            }
            out.push_str(&level.replace('.', "//"));
        } else if segment != "/" {
            WEIDA.encode(&segment.replace("//", "."), &mut out);
        }
    }
    Ok(out)
}

/// The messaging pattern of a route's weida source or destination. The first three are
/// destinations, and the last three are sources.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Pattern {
    /// Publishes to the subscribers of a local path.
    Publish,
    /// Pushes to a remote puller.
    Push,
    /// Sends requests to a remote replier, and returns the replies to the source.
    Request,
    /// Subscribes to a remote publisher.
    Subscribe,
    /// Receives from pushers that connect to a local path.
    Pull,
    /// Receives requests at a local path, and returns the destination's replies.
    Reply,
}

/// The level at which the source of a message is acknowledged.
///
/// The first five variants correspond to [`Level`]. `Reply` implies only `Receipt`, so this type is
/// not ordered.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum AckOn {
    /// The message was passed to the transport, or to the queues of a fan-out.
    Sent,
    /// The next transport or server confirmed receipt.
    Receipt,
    /// The next hop holds the message in memory.
    Accepted,
    /// The message is on stable storage, at the next hop or in the gateway's store.
    Stored,
    /// The consumer has processed the message.
    Processed,
    /// The reply to the request has arrived.
    Reply,
}

impl AckOn {
    /// Returns the required level, or `None` for `Reply`.
    #[must_use]
    pub const fn level(self) -> Option<Level> {
        match self {
            Self::Sent => Some(Level::Sent),
            Self::Receipt => Some(Level::Receipt),
            Self::Accepted => Some(Level::Accepted),
            Self::Stored => Some(Level::Stored),
            Self::Processed => Some(Level::Processed),
            Self::Reply => None,
        }
    }
}

/// The handling of a message that its source marked as retained.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum RetainPolicy {
    /// The message is forwarded with its retain flag.
    #[default]
    AsPublished,
    /// The message is forwarded without its retain flag.
    Strip,
    /// The message is not forwarded, and counts as filtered.
    NeverForward,
}

/// One way in which a route's configuration can lose messages or metadata. It is only displayed to
/// operators.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LossDescription {
    /// A short name, as listed in the protocol's documentation.
    pub name: &'static str,
    /// A phrase that describes the loss and its cause.
    pub detail: String,
}

impl LossDescription {
    /// Creates a description of a loss.
    #[must_use]
    pub fn new(name: &'static str, detail: impl Into<String>) -> Self {
        Self {
            name,
            detail: detail.into(),
        }
    }
}

impl fmt::Display for LossDescription {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.name, self.detail)
    }
}

impl fmt::Display for Pattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

impl fmt::Display for AckOn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::names::syntax::MQTT;

    fn name(route: &Route, topic: Topic) -> String {
        let envelope = Envelope::new(topic, bytes::Bytes::new(), tokio::time::Instant::now());
        route
            .destination_name(&envelope, &ReservedNames::NONE)
            .unwrap()
    }

    fn route(from: &'static TopicSyntax, filter: &str, template: &str, to: &TopicSyntax) -> Route {
        Route {
            source_syntax: from,
            filters: vec![filter.to_owned()],
            ..Route::new("r".into(), Template::parse(template, to).unwrap())
        }
    }

    #[test]
    fn empty_value_never_changes_the_shape_of_a_name() {
        const PATHS: TopicSyntax = TopicSyntax::new('/').http_path();
        let mut envelope = Envelope::new(
            Topic::new(&MQTT, "a//b"),
            bytes::Bytes::new(),
            tokio::time::Instant::now(),
        );
        envelope.headers.push("id", "").unwrap();
        for (template, to, expected) in [
            ("/d/{meta.id}/state", &PATHS, None),
            ("/d/{1}/state", &PATHS, None),
            ("/d/x{meta.id}/", &PATHS, Some("/d/x/")),
            ("/d/{topic}", &PATHS, Some("/d/a/%%/b")),
            ("d/{meta.id}", &MQTT, None),
            ("d.{meta.id}", &WEIDA, None),
            ("d/{1}/{topic}", &MQTT, Some("d//a//b")),
        ] {
            let route = route(&MQTT, "a/+/b", template, to);
            let name = route.destination_name(&envelope, &ReservedNames::NONE);
            assert_eq!(name.ok().as_deref(), expected, "{template}");
            assert!(route.render(&route.topic, &envelope).is_ok(), "as a key");
        }
        envelope.topic = Topic::new(&MQTT, "a");
        for (template, to, is_forwarded, expected) in [
            ("/d/{rest}/state", &PATHS, true, None),
            ("/d/{rest}", &PATHS, false, None),
            ("/d/{rest}", &PATHS, true, Some("/d")),
            ("d/{rest}/state", &MQTT, false, None),
            ("{rest}.state", &WEIDA, false, None),
            ("d/{rest}", &MQTT, false, Some("d")),
        ] {
            let mut route = route(&MQTT, "a/#", template, to);
            route.topic = route.topic.keep_trailing_slash(is_forwarded);
            let name = route.destination_name(&envelope, &ReservedNames::NONE);
            assert_eq!(name.ok().as_deref(), expected, "{template}");
        }
        envelope.topic = Topic::new(&MQTT, "a//b/");
        for (keep, expected) in [(true, "/a/%%/b/"), (false, "/a/%%/b/%%")] {
            let mut route = route(&MQTT, "#", "/{topic}", &PATHS);
            route.topic = route.topic.keep_trailing_slash(keep);
            let name = route.destination_name(&envelope, &ReservedNames::NONE);
            assert_eq!(name.ok().as_deref(), Some(expected));
        }
    }

    #[test]
    fn long_topic_is_not_limited_by_the_weida_frame() {
        let long = "a/".repeat(200) + "b";
        let to_mqtt = route(&MQTT, "#", "{topic}", &MQTT);
        assert_eq!(name(&to_mqtt, Topic::new(&MQTT, long.as_str())), long);
        let to_weida = route(&MQTT, "#", "{topic}", &WEIDA);
        let mapped = name(&to_weida, Topic::new(&MQTT, long.as_str()));
        assert_eq!(name(&to_mqtt, Topic::new(&WEIDA, mapped)), long);
    }

    #[test]
    fn stored_topic_in_another_syntax_matches_the_translated_filter() {
        let route = route(&MQTT, "plant/+/#", "site.{1}.{rest}", &WEIDA);
        assert_eq!(name(&route, Topic::new(&MQTT, "plant/7/t")), "site.7.t");
        assert_eq!(name(&route, Topic::new(&WEIDA, "plant.7.t")), "site.7.t");
    }

    #[test]
    fn nats_server_mapping_round_trips() {
        let mut out = route(&MQTT, "#", "{topic}", &WEIDA);
        let mut back = route(&WEIDA, "#", "{topic}", &MQTT);
        out.topic_mapping = TopicMapping::NatsServer;
        back.topic_mapping = TopicMapping::NatsServer;
        for (mqtt, nats) in [
            ("foo/bar", "foo.bar"),
            ("/foo/bar", "/.foo.bar"),
            ("foo/bar/", "foo.bar./"),
            ("foo//bar", "foo./.bar"),
            ("/", "/./"),
            ("v1.0/x.y", "v1//0.x//y"),
        ] {
            assert_eq!(name(&out, Topic::new(&MQTT, mqtt)), nats);
            assert_eq!(name(&back, Topic::new(&WEIDA, nats)), mqtt);
        }
    }
}
