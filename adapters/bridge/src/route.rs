//! The settings of a route that adapters share. Each adapter configures its own end separately.

use std::borrow::Cow;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tracing::warn;

use crate::envelope::Envelope;
use crate::names::{Captures, NameError, ReservedNameError, ReservedNames, Space, Template, WEIDA};
use crate::outcome::{DropCause, Level};
use crate::topic::Topic;

/// Name of a configured route; cloning is a reference count.
#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct RouteId(Arc<str>);

impl RouteId {
    /// Takes the name as the configuration spells it.
    #[must_use]
    pub fn new(name: &str) -> Self {
        Self(Arc::from(name))
    }

    /// The name as configured; safe as a metric label, because it comes from the configuration.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl From<&str> for RouteId {
    fn from(name: &str) -> Self {
        Self::new(name)
    }
}

impl fmt::Display for RouteId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for RouteId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "RouteId({})", self.0)
    }
}

/// The settings of a route that its source and its sink need.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Route {
    /// The route's name.
    pub id: RouteId,
    /// Whether the route carries requests, whose replies go back to the source.
    pub is_request: bool,
    /// The delivery guarantee.
    pub delivery: DeliveryClass,
    /// The level that the destination must reach before the source is acknowledged.
    pub ack_on: AckOn,
    /// The topic syntax of the source.
    pub source_syntax: &'static Space,
    /// The source's filters, in its syntax. `{1}` and `{rest}` refer to the wildcards of the first
    /// one that matches a message.
    pub filters: Vec<String>,
    /// The template for a message's name at the destination.
    pub topic: Template,
    /// The tenant that owns the route.
    pub tenant: Option<Arc<str>>,
    /// How MQTT topics map to the other end's names.
    pub topic_mapping: TopicMapping,
    /// Whether the sender's login and client ID travel as headers.
    pub labels: bool,
    /// What happens to a retained message.
    pub retain: RetainPolicy,
    /// The largest payload, in bytes.
    pub max_message_bytes: usize,
    /// How long a message may take. Always set on a request route.
    pub timeout: Option<Duration>,
    /// What the route can lose by its configuration, for display.
    pub loss: Vec<NamedLoss>,
}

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

/// A message that has no valid name at the destination.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{reason}")]
pub struct NameRejected {
    /// The cause to reject the message with.
    pub cause: DropCause,
    /// What is wrong with the name.
    pub reason: String,
}

impl Route {
    /// Creates a one-way, at-least-once route from every weida topic, with default settings.
    #[must_use]
    pub fn new(id: RouteId, topic: Template) -> Self {
        Self {
            id,
            is_request: false,
            delivery: DeliveryClass::AtLeastOnce,
            ack_on: AckOn::Receipt,
            source_syntax: &WEIDA,
            filters: vec!["#".to_owned()],
            topic,
            tenant: None,
            topic_mapping: TopicMapping::Reversible,
            labels: false,
            retain: RetainPolicy::default(),
            max_message_bytes: 1 << 20,
            timeout: None,
            loss: Vec::new(),
        }
    }

    /// Renders a message's name at the destination.
    ///
    /// A weida topic may come out longer than the 256 bytes that a frame header holds.
    ///
    /// # Errors
    /// Fails if the template cannot be rendered, or if the name is in a `reserved` space that the
    /// route does not spell out.
    pub fn destination_name(
        &self,
        envelope: &Envelope,
        reserved: &ReservedNames,
    ) -> Result<String, NameRejected> {
        let identity;
        let template = if envelope.topic.is_mapped() {
            identity = Template::identity(self.topic.space());
            &identity
        } else {
            &self.topic
        };
        let name = self.with_captures(envelope, |captures| {
            let name = template.render_unbounded(captures)?;
            let checked = reserved.check(&name, || template.literal_prefix(captures));
            Ok(checked.map(|()| name))
        });
        match name {
            Ok(Ok(name)) => Ok(name),
            Ok(Err(error)) => Err(NameRejected {
                cause: self.reject_reserved(&error),
                reason: error.to_string(),
            }),
            Err(error) => Err(NameRejected {
                cause: error.cause(),
                reason: format!("cannot render `{template}`: {error}"),
            }),
        }
    }

    /// Renders another template, such as an ordering key, from the same values as the destination
    /// name.
    ///
    /// # Errors
    /// See [`Template::render`].
    pub fn render(&self, template: &Template, envelope: &Envelope) -> Result<String, NameError> {
        self.with_captures(envelope, |captures| template.render_unbounded(captures))
    }

    /// Returns the start of a message's destination name that the message cannot influence.
    #[must_use]
    pub fn literal_prefix(&self, envelope: &Envelope) -> String {
        let prefix =
            self.with_captures(envelope, |captures| Ok(self.topic.literal_prefix(captures)));
        prefix.unwrap_or_default()
    }

    /// Returns whether equal topics always get the same destination name, so that a sink may cache
    /// it.
    #[must_use]
    pub fn name_depends_only_on_topic(&self) -> bool {
        !self.topic.uses_user() && !self.topic.uses_headers()
    }

    fn with_captures<T>(
        &self,
        envelope: &Envelope,
        render: impl FnOnce(&Captures<'_>) -> Result<T, NameError>,
    ) -> Result<T, NameError> {
        let topic = &envelope.topic;
        let (mut syntax, mut name) = (topic.syntax(), Cow::Borrowed(topic.as_str()));
        if self.topic_mapping == TopicMapping::NatsServer && !topic.is_mapped() {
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
        let captures = Captures::new(&syntax, &filter, &name)
            .meta(&envelope.meta)
            .user(envelope.login())
            .tenant(self.tenant.as_deref());
        render(&captures)
    }

    /// Logs that a message was rejected for its name, and returns the cause to drop it with.
    #[must_use]
    pub fn reject_reserved(&self, error: &ReservedNameError) -> DropCause {
        warn!(route = %self.id, %error, "message rejected: destination name is reserved");
        DropCause::BadName
    }
}

/// Translates a topic to weida syntax with the mapping of nats-server's MQTT listener, where `/`
/// stands for an empty level and `//` for a dot. The mapping is applied to topics from MQTT and
/// reversed for all others.
fn nats_server_name(topic: &Topic, source: &Space) -> Result<String, NameError> {
    let from_mqtt = source.separator() == '/';
    let name = topic.to_syntax(&WEIDA.unbounded())?;
    if from_mqtt && topic.syntax() != source {
        // Version 0.2 stored topics after mapping them.
        return Ok(name);
    }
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

/// Names of headers; one that ends in `*` stands for every name with that beginning. Cloning is a reference count.
///
/// ```
/// use weida_bridge::MetaNames;
///
/// let names: MetaNames = ["x-internal-*", "site"].into_iter().collect();
/// assert!(names.contains("x-internal-id") && names.contains("site"));
/// assert!(!names.contains("sites"));
/// ```
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct MetaNames(Arc<[Box<str>]>);

impl MetaNames {
    /// Whether this name is among them.
    #[must_use]
    pub fn contains(&self, name: &str) -> bool {
        self.0.iter().any(|listed| match listed.strip_suffix('*') {
            Some(beginning) => name.starts_with(beginning),
            None => **listed == *name,
        })
    }

    /// True when no name is.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl<'a> FromIterator<&'a str> for MetaNames {
    fn from_iter<T: IntoIterator<Item = &'a str>>(names: T) -> Self {
        Self(names.into_iter().map(Box::from).collect())
    }
}

/// The weida side of a route. The first three are destinations, the last three sources.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Pattern {
    /// To the subscribers of a path bound here.
    Publish,
    /// To one puller at a dialled address.
    Push,
    /// To a replier at a dialled address; its reply goes back to the source.
    Request,
    /// From a publisher at a dialled address.
    Subscribe,
    /// From pushers that dial a path bound here.
    Pull,
    /// From requesters that dial a path bound here; the foreign answer is their reply.
    Reply,
}

/// What a route promises when something breaks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum DeliveryClass {
    /// A message may be lost, never repeated by us.
    AtMostOnce,
    /// A message that was settled was delivered; it may come twice.
    AtLeastOnce,
}

/// The level at which the source of a message is settled [gateway 8].
///
/// The five levels are ordered as [`Level`] is; `Reply` stands beside them and implies `Receipt` only, so this type
/// has no order of its own. [`Outcome::satisfies`](crate::Outcome::satisfies) is the comparison.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum AckOn {
    /// Bytes were handed to the transport, or a fan-out to its queues.
    Sent,
    /// The next transport or server answered for the bytes.
    Receipt,
    /// The next hop took responsibility in memory.
    Accepted,
    /// The next hop, or our own store, survives power loss with it.
    Stored,
    /// The consumer settled it.
    Processed,
    /// The answer of a request route arrived.
    Reply,
}

impl AckOn {
    /// The level that has to be reached; `None` for `Reply`, which no level alone gives.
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

/// What a route does with a message that its source marked as retained.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum RetainPolicy {
    /// The mark crosses.
    #[default]
    AsPublished,
    /// The message crosses without its mark.
    Strip,
    /// The message does not cross and counts as filtered.
    NeverForward,
}

/// One thing that a route loses because of how it is configured; shown to operators, never acted on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NamedLoss {
    /// Short name, as the protocol's page lists it.
    pub name: &'static str,
    /// What exactly is lost here and why, one phrase.
    pub detail: String,
}

impl NamedLoss {
    /// Names a loss.
    #[must_use]
    pub fn new(name: &'static str, detail: impl Into<String>) -> Self {
        Self {
            name,
            detail: detail.into(),
        }
    }
}

impl fmt::Display for NamedLoss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.name, self.detail)
    }
}

/// A configuration word that stands for nothing here.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{got:?} is not one of {expected}")]
pub struct UnknownWord {
    /// What was written.
    pub got: String,
    /// The words there are, comma separated.
    pub expected: &'static str,
}

/// Gives a closed enum its configuration spelling, both ways.
macro_rules! words {
    ($type:ident: $($variant:ident = $word:literal),+; $expected:literal) => {
        impl $type {
            /// Every value, in the order of the declaration.
            pub const ALL: &'static [Self] = &[$(Self::$variant),+];
        }

        impl FromStr for $type {
            type Err = UnknownWord;

            fn from_str(word: &str) -> Result<Self, UnknownWord> {
                match word {
                    $($word => Ok(Self::$variant),)+
                    _ => Err(UnknownWord { got: word.to_owned(), expected: $expected }),
                }
            }
        }

        impl fmt::Display for $type {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(match self {
                    $(Self::$variant => $word,)+
                })
            }
        }
    };
}

words!(Pattern: Publish = "publish", Push = "push", Request = "request", Subscribe = "subscribe", Pull = "pull", Reply = "reply";
    "publish, push, request, subscribe, pull, reply");
words!(DeliveryClass: AtMostOnce = "at-most-once", AtLeastOnce = "at-least-once"; "at-most-once, at-least-once");
words!(AckOn: Sent = "sent", Receipt = "receipt", Accepted = "accepted", Stored = "stored", Processed = "processed", Reply = "reply";
    "sent, receipt, accepted, stored, processed, reply");
words!(RetainPolicy: AsPublished = "as-published", Strip = "strip", NeverForward = "never-forward";
    "as-published, strip, never-forward");

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn configuration_words_map_both_ways() {
        for pattern in Pattern::ALL {
            assert_eq!(pattern.to_string().parse::<Pattern>().unwrap(), *pattern);
        }
        for ack in AckOn::ALL {
            assert_eq!(ack.to_string().parse::<AckOn>().unwrap(), *ack);
        }
        for class in DeliveryClass::ALL {
            assert_eq!(class.to_string().parse::<DeliveryClass>().unwrap(), *class);
        }
        for retain in RetainPolicy::ALL {
            assert_eq!(retain.to_string().parse::<RetainPolicy>().unwrap(), *retain);
        }
    }

    #[test]
    fn reconciled_r4_old_words_are_refused_with_the_list() {
        assert!("at-least-once".parse::<DeliveryClass>().is_ok());
        let refused = "best_effort".parse::<DeliveryClass>().unwrap_err();
        assert_eq!(
            refused.to_string(),
            "\"best_effort\" is not one of at-most-once, at-least-once"
        );
    }

    const MQTT: Space = Space::new('/').one("+").rest("#").reserve("+#\0");

    fn name(route: &Route, topic: Topic) -> String {
        let envelope = Envelope::new(topic, bytes::Bytes::new(), tokio::time::Instant::now());
        route
            .destination_name(&envelope, &ReservedNames::NONE)
            .unwrap()
    }

    fn route(from: &'static Space, filter: &str, template: &str, to: &Space) -> Route {
        Route {
            source_syntax: from,
            filters: vec![filter.to_owned()],
            ..Route::new("r".into(), Template::parse(template, to).unwrap())
        }
    }

    #[test]
    fn long_topic_is_not_limited_by_the_weida_frame() {
        let long = "a/".repeat(200) + "b";
        let to_mqtt = route(&MQTT, "#", "{topic}", &MQTT);
        assert_eq!(name(&to_mqtt, Topic::new(&MQTT, long.as_str())), long);
        let to_weida = route(&MQTT, "#", "{topic}", &WEIDA);
        let crossed = name(&to_weida, Topic::new(&MQTT, long.as_str()));
        assert_eq!(name(&to_mqtt, Topic::new(&WEIDA, crossed)), long);
    }

    #[test]
    fn stored_topic_in_another_syntax_matches_the_translated_filter() {
        let route = route(&MQTT, "plant/+/#", "site.{1}.{rest}", &WEIDA);
        assert_eq!(name(&route, Topic::new(&MQTT, "plant/7/t")), "site.7.t");
        assert_eq!(name(&route, Topic::new(&WEIDA, "plant.7.t")), "site.7.t");
        assert_eq!(name(&route, Topic::mapped("site.7.t")), "site.7.t");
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
