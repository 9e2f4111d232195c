//! Configuration of a NATS sink: the keys of a route's `to` table.

use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use smart_default::SmartDefault;
use weida_engine::config::{Count, Diagnostics, HOUR, Section, Time};
use weida_engine::report;

use super::{check_bucket, check_name};

/// A route's destination at a NATS broker: core subjects, a stream or a bucket.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema, SmartDefault)]
#[serde(default)]
pub struct SinkConfig {
    /// The template for the subject, or for the key in a `bucket`. The default is the message's
    /// topic.
    pub subject: Option<String>,
    /// The JetStream stream that must store and acknowledge each message. Without it, a publish
    /// is at-most-once.
    pub expect_stream: Option<String>,
    /// The key-value bucket to write to or read from.
    pub bucket: Option<String>,
    /// With `bucket`: the operation on the key.
    pub kv: KvOperation,
    /// Which replies a request waits for. By default, a route that carries requests forwards all
    /// replies to a requester that can receive several, and the first to any other. The default for
    /// a stream or bucket is `none`.
    pub reply: Option<ReplyMode>,
    /// With `reply = "many"`: the maximum number of replies. The default is no limit, or 16 if they
    /// are joined into one.
    pub max_replies: Option<Count<1, 4096>>,
    /// With `reply = "many"`: how long to wait for replies. The default is the route's `timeout`,
    /// or 1 s if they are joined into one.
    pub window: Option<Time<1, HOUR>>,
    /// With `expect_stream`: sets `Nats-Msg-Id`, so that the stream discards a repeated message.
    #[default(true)]
    pub dedup: bool,
    /// The `Nats-` headers with which senders may command the server, such as `Nats-TTL`. With
    /// `Nats-Msg-Id`, a stream deduplicates by the sender's `message-id`.
    pub allow_nats_headers: Vec<String>,
    /// Whether another route watches the bucket.
    #[serde(skip)]
    pub is_two_way: bool,
}

/// The operation on a key of a bucket.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum KvOperation {
    /// Stores the payload as the key's value.
    #[default]
    Put,
    /// Replies to a request with the key's value.
    Get,
}

/// Which replies a request waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum ReplyMode {
    /// The first reply.
    First,
    /// All replies within `window`. A requester that can receive only one gets a CBOR array.
    Many,
    /// No reply. The requester gets an empty one once the server has confirmed the message.
    None,
}

/// The operation that a [`SinkConfig`] selects.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Target {
    /// A core publish.
    Subject,
    /// A request.
    Request(ReplyPolicy),
    /// A publish that the stream acknowledges.
    Stream { stream: String, dedup: bool },
    /// A write to a bucket.
    Put { bucket: String },
    /// A read from a bucket.
    Get { bucket: String },
}

/// The replies that a request waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReplyPolicy {
    First,
    /// All replies if the requester can receive several, and otherwise the first.
    AsAccepted,
    Many {
        max_replies: Option<usize>,
        window: Option<Duration>,
    },
}

impl SinkConfig {
    pub(crate) fn target(&self, is_request: bool) -> Target {
        match (self.bucket.clone(), self.expect_stream.clone(), self.reply) {
            (Some(bucket), ..) => match self.kv {
                KvOperation::Put => Target::Put { bucket },
                KvOperation::Get => Target::Get { bucket },
            },
            (None, Some(stream), _) => Target::Stream {
                stream,
                dedup: self.dedup,
            },
            (None, None, Some(ReplyMode::Many)) => Target::Request(ReplyPolicy::Many {
                max_replies: self.max_replies.map(|count| count.get()),
                window: self.window.map(|window| window.get()),
            }),
            (None, None, None) if is_request => Target::Request(ReplyPolicy::AsAccepted),
            (None, None, Some(ReplyMode::First)) if is_request => {
                Target::Request(ReplyPolicy::First)
            }
            (None, None, _) => Target::Subject,
        }
    }

    /// Validates the sink. `section` is its TOML table, used to locate diagnostics.
    pub(crate) fn check(&self, target: &Target, section: &Section, out: &mut Diagnostics) {
        if self.reply != Some(ReplyMode::Many) {
            let subject = "a destination without `reply = \"many\"`";
            section.reject(&["max_replies", "window"], subject, out);
        }
        match target {
            Target::Subject | Target::Request(_) => {
                section.reject(&["dedup"], "a destination without `expect_stream`", out);
                return section.reject(&["kv"], "a destination without `bucket`", out);
            }
            Target::Stream { stream, .. } => {
                check_name("expect_stream", Some(stream), section, out);
                section.reject(&["kv"], "a stream", out);
            }
            Target::Put { bucket } | Target::Get { bucket } => {
                check_bucket(bucket, section, out);
                section.reject(&["expect_stream", "dedup"], "a bucket", out);
            }
        }
        if matches!(self.reply, Some(ReplyMode::First | ReplyMode::Many)) {
            report!(out, error "E008" at section.value("reply"),
                "a stream or bucket has no responders whose replies could be collected";
                help: "remove `reply`");
        } else if self.reply.is_some() && matches!(target, Target::Get { .. }) {
            report!(out, warning "W015" at section.value("reply"),
                "`reply` has no effect, because `kv = \"get\"` replies with the value";
                help: "remove `reply`");
        }
    }
}
