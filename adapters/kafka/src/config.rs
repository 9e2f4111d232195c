//! The configuration keys of Kafka brokers and of their routes, and their checks.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use weida_engine::config::{BrokerConfig, Diagnostics, OneOrMany, Secret, Section};
use weida_engine::report;
use weida_net::oauth::OAuthConfig;
use weida_net::{UrlSyntax, check};

use crate::topic::{TOPIC_RULE, is_topic_name};

pub(crate) const URLS: UrlSyntax = UrlSyntax {
    plain_scheme: "kafka",
    plain_port: 9092,
    tls_scheme: "kafkas",
    tls_port: 9093,
    has_path: false,
    websocket: None,
};

/// The keys that a Kafka broker has in addition to those of all brokers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(default)]
pub(crate) struct BrokerOptions {
    /// A bearer token for a login with `OAUTHBEARER`.
    pub(crate) token: Option<Secret>,
    /// Fetches and renews the tokens for a login with `OAUTHBEARER`.
    pub(crate) oauth: Option<OAuthConfig>,
    /// Settings of the Kafka connection.
    pub(crate) kafka: KafkaOptions,
}

/// Settings of the Kafka connection.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(default)]
pub(crate) struct KafkaOptions {
    /// The SASL mechanism for `username` and the password. The default is the strongest one that
    /// the broker offers, but `PLAIN` only over TLS.
    pub(crate) mechanism: Option<Mechanism>,
    /// How the batches that the gateway writes are compressed. The default is `lz4`, or `none` if
    /// the broker refuses that.
    pub(crate) compression: Option<Compression>,
}

/// A SASL mechanism for a user name and a password.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub(crate) enum Mechanism {
    /// SCRAM with SHA-512.
    #[serde(rename = "SCRAM-SHA-512")]
    ScramSha512,
    /// SCRAM with SHA-256.
    #[serde(rename = "SCRAM-SHA-256")]
    ScramSha256,
    /// Sends the password itself.
    #[serde(rename = "PLAIN")]
    Plain,
}

/// A compression codec for record batches.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Compression {
    /// No compression.
    None,
    /// gzip.
    Gzip,
    /// Snappy.
    Snappy,
    /// LZ4.
    Lz4,
}

impl BrokerOptions {
    /// Validates the options. `section` is the broker's TOML table, used to locate diagnostics.
    pub(crate) fn check(&self, common: &BrokerConfig, section: &Section, out: &mut Diagnostics) {
        // SCRAM never sends the password.
        let sends_secret = self.kafka.mechanism == Some(Mechanism::Plain)
            || self.token.is_some()
            || self.oauth.is_some();
        check::broker(&URLS, common, sends_secret, section, out);
        if let Some(oauth) = &self.oauth {
            oauth.check(common, &section.section("oauth"), out);
        }
        let unsupported = ["tls.pin", "proxy", "proxy_password"];
        section.reject(&unsupported, "a Kafka broker", out);

        let logins = ["username", "token", "oauth"];
        let mut given = logins.into_iter().filter(|key| section.has(key));
        if let (Some(first), Some(second)) = (given.next(), given.next()) {
            report!(out, error "E012" at section.key(second).without_excerpt(),
                "the broker has two logins, `{first}` and `{second}`";
                help: "keep the login that the broker expects, and remove the keys of the other");
        } else if section.has("username") && !section.has("password") {
            report!(out, error "E009" at section.location(), "`username` is set without a password";
                help: "add `password_env = \"KAFKA_PASSWORD\"` and set that environment variable");
        } else if section.has("password") && !section.has("username") {
            report!(out, error "E009" at section.location(), "a password is set without `username`";
                help: "add `username`");
        } else if !section.has("username") {
            section.reject(&["kafka.mechanism"], "a broker without `username`", out);
        }
    }
}

/// Where a new consumer group starts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Start {
    /// At the oldest record of each partition.
    #[default]
    First,
    /// After the last record of each partition.
    New,
}

/// A route's source at a Kafka broker.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
pub(crate) struct SourceConfig {
    /// The topics to read. A `*` stands for any characters, as in `"orders.*"`.
    pub(crate) topic: OneOrMany<String>,
    /// Where a new group starts. Partitions that are added later start at their oldest record.
    #[serde(default)]
    pub(crate) start: Start,
    /// The consumer group. Gateways that name the same one share the partitions. The
    /// default is `weida-GATEWAY-ID`, from the gateway's ID and the route's `id`.
    pub(crate) group: Option<String>,
    /// Gives a message the topic that it had before a gateway wrote it to Kafka, from a header such
    /// as `weida-mqtt-topic`. Every producer of the Kafka topic can then choose a message's topic.
    #[serde(default)]
    pub(crate) restore_topic: bool,
}

impl SourceConfig {
    pub(crate) fn check(&self, section: &Section, out: &mut Diagnostics) {
        const HELP: &str = "write a name, a pattern such as \"orders.*\", or a list of them";
        if self.topic.is_empty() {
            report!(out, error "E035" at section.value("topic"), "`topic` is empty"; help: "{HELP}");
        }
        for entry in &self.topic {
            if !is_topic_name(&entry.replace('*', "x")) {
                report!(out, error "E035" at section.value("topic"),
                    "{entry:?} is not a Kafka topic: {TOPIC_RULE}"; help: "{HELP}");
            }
        }
        if self.group.as_deref() == Some("") {
            report!(out, error "E035" at section.value("group"), "`group` is empty";
                help: "name a consumer group, or remove `group`");
        }
    }
}

/// A route's destination at a Kafka broker.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(default)]
pub(crate) struct SinkConfig {
    /// A template for the topic to write to, which must exist. The default is the message's topic.
    /// A record's key is the route's `ordering_key`.
    pub(crate) topic: Option<String>,
}

impl SinkConfig {
    /// Returns the topic if it is the same for all messages.
    pub(crate) fn fixed_topic(&self) -> Option<&str> {
        self.topic.as_deref().filter(|topic| !topic.contains('{'))
    }

    pub(crate) fn check(&self, section: &Section, out: &mut Diagnostics) {
        let Some(template) = &self.topic else {
            return;
        };
        let mut example = String::new();
        let mut depth = 0_usize;
        for symbol in template.chars() {
            match symbol {
                '{' => depth += 1,
                '}' if depth > 0 => {
                    depth -= 1;
                    example.push('x');
                }
                _ if depth == 0 => example.push(symbol),
                _ => {}
            }
        }
        // The gateway reports an unclosed placeholder.
        if depth == 0 && !is_topic_name(&example) {
            report!(out, error "E035" at section.value("topic"),
                "{template:?} is not a Kafka topic: {TOPIC_RULE}";
                help: "write a name such as \"plant.readings\", or \"plant.{{rest}}\" for the levels \
                       that a wildcard of the source matched");
        }
    }
}
