//! Converts paths to topics, and matches topics against filters.

use std::str::FromStr;

use weida_engine::TopicSyntax;
use weida_engine::access::acl::{Coverage, Pattern, UNKNOWN};

use crate::codec::percent;

/// The syntax of the topics of an HTTP listener, which is that of MQTT.
pub(crate) const TOPICS: TopicSyntax = weida_engine::message::names::syntax::MQTT;

/// The reason why a path is not a topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum InvalidPath {
    #[error("the path is the topic, as in `POST /plant/7/temp`, and must start with `/`")]
    Start,
    #[error("the path must be percent-encoded UTF-8 without control characters")]
    Encoding,
    #[error("the path must not have a `.` or `..` segment")]
    DotSegment,
}

/// Returns the topic for a path. A segment stays one level, even if it contains an encoded `/`.
/// The path `/`, to which many trackers report, has the empty topic.
pub(crate) fn from_path(path: &str) -> Result<String, InvalidPath> {
    let path = path.strip_prefix('/').ok_or(InvalidPath::Start)?;
    let mut topic = String::with_capacity(path.len());
    for (index, segment) in path.split('/').enumerate() {
        let level = percent::decode(segment).filter(|level| !level.contains(char::is_control));
        let level = level.ok_or(InvalidPath::Encoding)?;
        // A proxy in front of the listener would apply its rules to another path.
        if matches!(&*level, "." | "..") {
            return Err(InvalidPath::DotSegment);
        }
        topic.extend((index > 0).then_some('/'));
        TOPICS.encode(&level, &mut topic);
    }
    Ok(topic)
}

/// A topic filter of a route or an ACL rule.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Filter(Box<str>);

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum InvalidFilter {
    #[error("it is empty or starts with `/`")]
    Start,
    #[error("a wildcard must be a whole level, and `#` the last one")]
    Wildcard,
}

impl FromStr for Filter {
    type Err = InvalidFilter;

    fn from_str(text: &str) -> Result<Self, InvalidFilter> {
        if text.is_empty() || text.starts_with('/') {
            return Err(InvalidFilter::Start);
        }
        let levels = text.strip_suffix("/#").unwrap_or(text);
        let is_valid = |level: &str| level == "+" || !level.contains(['+', '#']);
        if text == "#" || levels.split('/').all(is_valid) {
            Ok(Self(text.into()))
        } else {
            Err(InvalidFilter::Wildcard)
        }
    }
}

impl Pattern for Filter {
    type Name<'a> = &'a str;
    type Subscription<'a> = ();
    type Error = InvalidFilter;

    fn parse(text: &str) -> Result<Self, InvalidFilter> {
        text.parse()
    }

    fn is_literal(value: &str, before: &str, _after: &str) -> bool {
        // Only the rule itself may name a topic that starts with `$`.
        let adds_dollar = before.is_empty() && value.starts_with('$');
        !adds_dollar && !value.contains(['/', '+', '#', '\0'])
    }

    fn to_lowercase(&self) -> Self {
        Self(self.0.to_ascii_lowercase().into())
    }

    fn widen(text: &str) -> String {
        let widen = |level| {
            if str::contains(level, UNKNOWN) {
                "+"
            } else {
                level
            }
        };
        Vec::from_iter(text.split('/').map(widen)).join("/")
    }

    fn matches(&self, topic: &str) -> bool {
        TOPICS.subscription_matches(&self.0, topic)
    }

    /// HTTP clients cannot subscribe.
    fn covers(&self, (): ()) -> Coverage {
        Coverage::None
    }
}
