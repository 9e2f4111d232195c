//! The keys of a route's `to` table.

use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use smart_default::SmartDefault;
use weida_bridge::Level;
use weida_bridge::adapter::{EndContext, Exchange, GraphNode, SinkCaps, Support};
use weida_bridge::config::{Count, Diagnostics, HOUR, SECOND, Section, Time};
use weida_bridge::engine::Unroutable;

use super::{NOT_CONNECTED, NOT_STORED, check_bucket, check_name, core_loss};
use crate::bridge::reserved_subjects;
use crate::{NATS, NatsAdapter};

/// A route's destination at a NATS broker: core subjects, a stream or a bucket.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema, SmartDefault)]
#[serde(default)]
pub struct SinkConfig {
    /// The template for the subject, or for the key in a `bucket`. `topic` is another name for
    /// this key. The default is the message's topic.
    pub subject: Option<String>,
    /// The JetStream stream that must store and acknowledge each message. Without it, a publish
    /// is at-most-once.
    pub expect_stream: Option<String>,
    /// The key-value bucket to write to or read from.
    pub bucket: Option<String>,
    /// With `bucket`: the operation on the key.
    pub kv: KvOperation,
    /// Which replies a request waits for. The default on a route that carries requests is `first`,
    /// or `none` for a stream or bucket.
    pub reply: Option<ReplyMode>,
    /// With `reply = "many"`: the most replies to collect.
    #[default(Count::new(16))]
    pub max_replies: Count<1, 4096>,
    /// With `reply = "many"`: how long to collect replies.
    #[default(Time::new(SECOND))]
    pub window: Time<1, HOUR>,
    /// With `expect_stream`: sets `Nats-Msg-Id`, so that the stream discards a repeated message.
    #[default(true)]
    pub dedup: bool,
    /// The `Nats-` headers that senders may set. With `Nats-Msg-Id`, a stream deduplicates by the
    /// sender's `message-id`.
    pub allow_nats_headers: Vec<String>,
}

/// What a route does with a key of a bucket.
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
    /// All replies within `window`, as one CBOR array.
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
    Ask(Answers),
    /// A publish that the stream acknowledges.
    Stream { stream: String, dedup: bool },
    /// A write to a bucket.
    Put { bucket: String },
    /// A read from a bucket.
    Get { bucket: String },
}

/// The replies that a request waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Answers {
    First,
    Many {
        max_replies: usize,
        window: Duration,
    },
}

impl SinkConfig {
    pub(crate) fn exchange(&self) -> Exchange {
        match self.reply.is_some() || (self.bucket.is_some() && self.kv == KvOperation::Get) {
            true => Exchange::Request,
            false => Exchange::Either,
        }
    }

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
            (None, None, Some(ReplyMode::Many)) => Target::Ask(Answers::Many {
                max_replies: self.max_replies.get(),
                window: self.window.get(),
            }),
            (None, None, None | Some(ReplyMode::First)) if is_request => {
                Target::Ask(Answers::First)
            }
            (None, None, _) => Target::Subject,
        }
    }

    /// Checks the table and describes the sink.
    pub(crate) fn caps(&self, cx: &EndContext<'_, NatsAdapter>, out: &mut Diagnostics) -> SinkCaps {
        let (broker, target) = (cx.instance(), self.target(cx.scope.is_request));
        self.check(&target, cx.section, out);
        let max_ack = match target {
            Target::Stream { .. } | Target::Put { .. } if broker.options.nats.sync_always => (
                Level::Stored,
                "a stream stores messages, but does not process them",
            ),
            Target::Stream { .. } | Target::Put { .. } => (
                Level::Accepted,
                "NATS servers sync to disk only periodically, unless they have `sync_interval: \
                 always` and the broker has `nats = { sync_always = true }`",
            ),
            Target::Subject | Target::Ask(_) | Target::Get { .. } => (
                Level::Receipt,
                "core NATS only confirms that the server has received a message",
            ),
        };
        let mut caps = SinkCaps {
            template: self.subject.clone(),
            template_key: "subject",
            reserved: reserved_subjects(&target, &broker.options.nats.inbox_prefix),
            confirms: max_ack.0,
            max_ack,
            ack_only: cx.scope.is_request && !matches!(target, Target::Ask(_) | Target::Get { .. }),
            node: GraphNode::Broker(broker.name.to_string()),
            until_connected: Some(NOT_CONNECTED),
            ..SinkCaps::new(&NATS)
        };
        if matches!(target, Target::Subject | Target::Ask(_)) {
            caps.reliable = Support::No(NOT_STORED);
            caps.unroutable = Unroutable::Filter;
            caps.losses.push(core_loss());
        }
        caps
    }

    fn check(&self, target: &Target, section: &Section, out: &mut Diagnostics) {
        if self.reply != Some(ReplyMode::Many) {
            let subject = "a destination without `reply = \"many\"`";
            section.reject(&["max_replies", "window"], subject, out);
        }
        match target {
            Target::Subject | Target::Ask(_) => {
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
        let location = section.value("reply");
        match (self.reply, target) {
            (Some(ReplyMode::First | ReplyMode::Many), _) => {
                let message =
                    "a stream or bucket has no responders whose replies could be collected";
                out.error("E008", location, message, "remove `reply`");
            }
            (Some(ReplyMode::None), Target::Get { .. }) => {
                let message =
                    "`reply` has no effect, because `kv = \"get\"` replies with the value";
                out.warning("W015", location, message, "remove `reply`");
            }
            (Some(ReplyMode::None) | None, _) => {}
        }
    }
}
