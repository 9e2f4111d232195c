//! Configuration of a NATS source: the keys of a route's `from` table.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use smart_default::SmartDefault;
use weida_engine::adapter::RouteEndSpec;
use weida_engine::config::{Count, DAY, Diagnostics, OneOrMany, SECOND, Section, Time, list_help};
use weida_engine::report;

use super::subject::{translate_other_wildcards, widen_partial_wildcards};
use super::{check_bucket, check_name};
use crate::codec::{QueueGroup, Subject, covers, overlap};

/// The subjects of the server's APIs and of replies. A route that read them by accident would reply
/// to or acknowledge the messages of other clients.
const SYSTEM_SUBJECTS: [&str; 3] = ["$SYS.>", "$JS.>", "_INBOX.>"];
/// Maximum number of unacknowledged messages that the adapter tracks per consumer.
const MAX_UNACKNOWLEDGED: usize = 65_536;
/// The lowest `max_deliver`. Each restart of the gateway causes one redelivery of every
/// unacknowledged message.
const MIN_DELIVERIES: i64 = 5;

const CORE_KEYS: &[&str] = &["queue", "allow_system"];
const STREAM_KEYS: &[&str] = &[
    "consumer",
    "stream_subjects",
    "provision",
    "start",
    "ack_wait",
    "max_deliver",
    "batch",
];

/// A route's source at a NATS broker: core subjects, a stream or a bucket.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema, SmartDefault)]
#[serde(default)]
pub struct SourceConfig {
    /// The subject to read, or a list of them. Without `stream` this is a core subscription, which
    /// misses what is published while it is disconnected. With `stream` it is the consumer's filter,
    /// where a list needs NATS 2.10; the default is the whole stream.
    pub subject: OneOrMany<Subject>,
    /// The JetStream stream to read.
    pub stream: Option<String>,
    /// With `stream`: a durable pull consumer. Gateways that name the same one share its messages.
    /// The default is `weida-GATEWAY-ID`, from the gateway's ID and the route's `id`.
    pub consumer: Option<String>,
    /// With `stream`: the subjects with which the stream is created if it does not exist.
    pub stream_subjects: OneOrMany<Subject>,
    /// Without `stream`: a queue group, whose members share the messages.
    #[schemars(with = "Option<String>")]
    pub queue: Option<QueueGroup>,
    /// The key-value bucket to watch. The route receives the current values, then every change.
    pub bucket: Option<String>,
    /// With `bucket`: the keys to watch. The default is `">"`, which matches all.
    pub watch: Option<Subject>,
    /// With `stream`: whether the gateway creates and updates the consumer. The default is
    /// `passive` with `consumer`, and otherwise `ensure`.
    pub provision: Option<Provision>,
    /// With `stream`: where a new consumer starts.
    pub start: Start,
    /// With `stream`: the time after which the server redelivers an unacknowledged message. The
    /// default is the consumer's.
    pub ack_wait: Option<Time<{ 2 * SECOND }, DAY>>,
    /// With `stream`: the maximum number of deliveries of a message: at least 5, or -1 for no
    /// limit. The default is the consumer's.
    pub max_deliver: Option<i64>,
    /// With `stream`: the maximum number of messages in one pull request.
    // Two requests must fit into the client library's subscription buffer.
    #[default(Count::new(64))]
    pub batch: Count<1, 2048>,
    /// Without `stream`: allows subjects that match `$SYS.>`, `$JS.>` or reply inboxes.
    pub allow_system: bool,
    /// Whether another route writes to the bucket.
    #[serde(skip)]
    pub is_two_way: bool,
}

/// Whether the gateway manages a consumer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Provision {
    /// The consumer must exist and match the route.
    Passive,
    /// The gateway creates a missing consumer, and updates one that differs from the route.
    Ensure,
}

/// Where a new consumer starts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Start {
    /// At the first message of the stream.
    #[default]
    First,
    /// After the last message of the stream.
    New,
}

impl SourceConfig {
    /// Returns whether the source is a core subscription.
    pub(crate) const fn is_core(&self) -> bool {
        self.stream.is_none() && self.bucket.is_none()
    }

    /// Returns whether the gateway creates and updates the consumer.
    pub(crate) fn manages_consumer(&self) -> bool {
        let is_ensure = |provision| provision == Provision::Ensure;
        self.provision
            .map_or_else(|| self.consumer.is_none(), is_ensure)
    }

    pub(crate) fn watched_keys(&self) -> &str {
        self.watch.as_ref().map_or(">", Subject::as_str)
    }

    /// Returns the subjects that no other one covers, sorted. Servers reject a consumer with
    /// redundant filters.
    pub(crate) fn distinct_subjects(&self) -> Vec<Subject> {
        let is_redundant = |subject: &Subject| {
            let mut others = self.subject.iter().filter(|other| *other != subject);
            others.any(|other| covers(other.as_str(), subject.as_str()))
        };
        let mut subjects = self.subject.to_vec();
        subjects.retain(|subject| !is_redundant(subject));
        subjects.sort_unstable();
        subjects.dedup();
        subjects
    }

    /// Validates the source. `section` is its TOML table, used to locate diagnostics.
    pub(crate) fn check(&self, inbox_prefix: &Subject, section: &Section, out: &mut Diagnostics) {
        match (&self.bucket, &self.stream) {
            (Some(bucket), _) => self.check_watch(bucket, section, out),
            (None, Some(_)) => self.check_stream(section, out),
            (None, None) => self.check_core(inbox_prefix, section, out),
        }
        self.check_wildcards(section, out);
    }

    fn check_core(&self, inbox_prefix: &Subject, section: &Section, out: &mut Diagnostics) {
        if section.texts("subject").is_empty() {
            return report!(out, error "E031" at section.location(),
                "`from` names no subject, stream or bucket";
                help: "add `subject = \"plant.>\"` for core NATS, `stream = \"ORDERS\"` for \
                       JetStream, or `bucket = \"settings\"` for a key-value bucket");
        }
        section.reject(STREAM_KEYS, "a NATS source without `stream`", out);
        section.reject(&["watch"], "a NATS source without `bucket`", out);
        let inboxes = format!("{inbox_prefix}.>");
        for (index, subject) in self.subject.iter().map(Subject::as_str).enumerate() {
            // `*.temp` could match a system subject in theory, but no server has such a subject.
            let is_specific = subject.starts_with("*.")
                && subject.split('.').any(|token| !matches!(token, "*" | ">"));
            if self.allow_system || is_specific {
                continue;
            }
            let mut system = SYSTEM_SUBJECTS.into_iter().chain([inboxes.as_str()]);
            if let Some(system) = system.find(|system| overlap(subject, system)) {
                report!(out, error "E056" at section.item("subject", index),
                    "{subject:?} matches the system subjects {system:?}";
                    help: "start the subject with a token of your own, such as \"plant.>\", or \
                           add `allow_system = true` to `from`");
            }
        }
    }

    fn check_watch(&self, bucket: &str, section: &Section, out: &mut Diagnostics) {
        check_bucket(bucket, section, out);
        if self.stream.is_some() {
            return report!(out, error "E031" at section.key("stream"),
                "`from` has both `bucket` and `stream`";
                help: "remove one of them, and read it with a second route");
        }
        if section.has("subject") {
            report!(out, error "E031" at section.key("subject"),
                "a bucket has keys instead of subjects";
                help: "remove this key, and select the keys with `watch`, as in \
                       `watch = \"app.>\"`");
        }
        section.reject(&[CORE_KEYS, STREAM_KEYS].concat(), "a bucket", out);
    }

    fn check_stream(&self, section: &Section, out: &mut Diagnostics) {
        section.reject(&[CORE_KEYS, &["watch"]].concat(), "a stream", out);
        check_name("stream", self.stream.as_deref(), section, out);
        check_name("consumer", self.consumer.as_deref(), section, out);
        if !self.manages_consumer() {
            let ensure = "set `provision = \"ensure\"` in `from`";
            if self.consumer.is_none() {
                report!(out, error "E009" at section.value("provision"),
                    "`provision = \"passive\"` needs the name of an existing consumer";
                    help: "add `consumer = \"NAME\"`, or remove `provision`");
            } else if !self.stream_subjects.is_empty() {
                report!(out, error "E056" at section.key("stream_subjects"),
                    "a route that does not manage its consumer cannot create a stream";
                    help: "{ensure}, or remove `stream_subjects`");
            } else if section.has("start") {
                report!(out, error "E041" at section.key("start"),
                    "`start` has no effect on a consumer that the gateway does not create";
                    help: "remove `start`, or {ensure}");
            }
        }
        let is_too_low = |max: &i64| *max != -1 && *max < MIN_DELIVERIES;
        if let Some(deliveries) = self.max_deliver.filter(is_too_low) {
            report!(out, error "E056" at section.value("max_deliver"),
                "`max_deliver = {deliveries}` is too low: it must allow for restarts of the \
                 gateway";
                help: "set `max_deliver` to at least {MIN_DELIVERIES}, or to -1 for no limit");
        }
    }

    fn check_wildcards(&self, section: &Section, out: &mut Diagnostics) {
        for (key, subjects) in [
            ("subject", &*self.subject),
            ("stream_subjects", &*self.stream_subjects),
            ("watch", self.watch.as_slice()),
        ] {
            for (index, subject) in subjects.iter().enumerate() {
                let text = subject.as_str();
                if key != "watch"
                    && let Some(help) = list_help(text)
                {
                    report!(out, warning "W022" at section.item(key, index),
                        "{text:?} is one subject, because a comma does not separate subjects";
                        help: "{help}");
                    continue;
                }
                let (corrected, mistake) = if let Some(translated) = translate_other_wildcards(text)
                {
                    (translated, "uses the wildcard syntax of another protocol")
                } else if let Some(widened) = widen_partial_wildcards(text) {
                    (widened, "has a wildcard inside a token")
                } else {
                    continue;
                };
                let mut help = format!("write {corrected:?}");
                if self.is_core() && corrected.split('.').all(|token| matches!(token, "*" | ">")) {
                    help += ", and add `allow_system = true` to `from`";
                }
                report!(out, warning "W022" at section.item(key, index),
                    "\"{subject}\" {mistake}, which NATS matches literally"; help: "{help}");
            }
        }
    }
}

/// Checks the sources of one broker against each other and against their routes.
pub(crate) fn check_sources(sources: &[RouteEndSpec<SourceConfig>], out: &mut Diagnostics) {
    for (index, endpoint) in sources.iter().enumerate() {
        let config = &endpoint.config;
        let shares_consumer = |other: &&RouteEndSpec<SourceConfig>| {
            let other = &other.config;
            (&other.stream, &other.consumer) == (&config.stream, &config.consumer)
                && other.distinct_subjects() != config.distinct_subjects()
        };
        if let Some(consumer) = &config.consumer
            && let Some(other) = sources[..index].iter().find(shares_consumer)
        {
            report!(out, error "E056" at endpoint.section.value("consumer"),
                "route `{}` reads consumer `{consumer}` with other subjects", other.spec.route.name;
                help: "name another consumer here, or remove `consumer` and `provision`");
        }
        if config.stream.is_some() && endpoint.spec.settings.max_in_flight > MAX_UNACKNOWLEDGED {
            report!(out, error "E056" at endpoint.route_section.value("max_in_flight"),
                "a consumer has at most {MAX_UNACKNOWLEDGED} messages in flight";
                help: "set `max_in_flight = {MAX_UNACKNOWLEDGED}`");
        }
    }
}
