//! ZeroMQ topic syntax, encodings for binary topics, and the mapping from prefixes to weida
//! filters.

use std::borrow::Cow;

use bytes::Bytes;
use data_encoding::{BASE64URL_NOPAD, HEXLOWER};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use weida_core::Filter;
use weida_engine::{DropCause, TopicSyntax, WEIDA};

/// The syntax of topic frames: segments separated by `.`, no wildcards, subscriptions by prefix.
///
/// ```
/// use weida_engine::WEIDA;
/// use weida_zmq::bridge::ZEROMQ;
///
/// assert_eq!(ZEROMQ.name_to(&WEIDA, "a.*")?, "a.%2A");
/// assert_eq!(WEIDA.name_to(&ZEROMQ, "a.%2A")?, "a.*");
/// # Ok::<(), weida_engine::NameError>(())
/// ```
pub const ZEROMQ: TopicSyntax = weida_engine::message::names::syntax::ZEROMQ;

/// The character between the segments of a topic frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
pub enum TopicSeparator {
    /// A dot.
    #[default]
    #[serde(rename = ".")]
    Dot,
    /// A slash.
    #[serde(rename = "/")]
    Slash,
    /// A colon.
    #[serde(rename = ":")]
    Colon,
    /// A hyphen.
    #[serde(rename = "-")]
    Hyphen,
    /// An underscore.
    #[serde(rename = "_")]
    Underscore,
    /// A space.
    #[serde(rename = " ")]
    Space,
}

/// The syntax of each [`TopicSeparator`], in the order of its variants.
pub(crate) static SYNTAXES: [TopicSyntax; 6] = [
    ZEROMQ,
    TopicSyntax::new('/'),
    TopicSyntax::new(':'),
    TopicSyntax::new('-'),
    TopicSyntax::new('_'),
    TopicSyntax::new(' '),
];

impl TopicSeparator {
    /// Returns the syntax of topic frames with this separator.
    pub(crate) fn syntax(self) -> &'static TopicSyntax {
        &SYNTAXES[self as usize]
    }
}

/// How topic frames, which are bytes, are converted to and from text.
///
/// An encoding applies to every topic of its route. If only binary topics were encoded, an encoded
/// topic could collide with a text topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum TopicEncoding {
    /// UTF-8 is used as it is. Other bytes are not a topic.
    #[default]
    Refuse,
    /// The frame becomes one segment of hexadecimal digits.
    Hex,
    /// The frame becomes one segment of URL-safe base64 without padding.
    Base64Url,
}

impl TopicEncoding {
    /// Returns whether [`read`](Self::read) succeeds.
    pub(crate) fn accepts(self, frame: &[u8]) -> bool {
        self != Self::Refuse || str::from_utf8(frame).is_ok()
    }

    /// Converts a topic frame to a topic in [`ZEROMQ`] syntax.
    pub(crate) fn read(self, frame: &[u8]) -> Result<Cow<'_, str>, DropCause> {
        match self {
            Self::Refuse => std::str::from_utf8(frame)
                .map(Cow::Borrowed)
                .map_err(|_| DropCause::BadName),
            Self::Hex => Ok(HEXLOWER.encode(frame).into()),
            Self::Base64Url => Ok(BASE64URL_NOPAD.encode(frame).into()),
        }
    }

    /// Converts a topic in [`ZEROMQ`] syntax to a topic frame.
    pub(crate) fn write(self, name: String) -> Result<Bytes, DropCause> {
        let frame = match self {
            Self::Refuse => Ok(name.into_bytes()),
            Self::Hex => HEXLOWER.decode(name.as_bytes()),
            Self::Base64Url => BASE64URL_NOPAD.decode(name.as_bytes()),
        };
        frame.map(Bytes::from).map_err(|_| DropCause::BadName)
    }
}

/// The result of mapping a subscription prefix to a filter on a weida source.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum PrefixCoverage {
    /// This filter covers the prefix. It is the route's filter or a narrower one.
    Filter(Filter),
    /// No topic of the route can start with the prefix.
    NoMatch,
    /// The prefix is not UTF-8.
    BadPrefix,
}

/// Finds a filter within `route_filter` that covers `prefix`. The filter may match more topics than
/// the prefix, because the socket also matches each topic frame against each subscription.
pub(crate) fn cover_prefix(
    syntax: &TopicSyntax,
    route_filter: &Filter,
    prefix: &[u8],
) -> PrefixCoverage {
    let Ok(prefix) = std::str::from_utf8(prefix) else {
        return PrefixCoverage::BadPrefix;
    };
    // A prefix that is too long for a weida filter is matched by the socket alone.
    let Ok(cover) = syntax.prefix_cover(&WEIDA, prefix) else {
        return PrefixCoverage::Filter(route_filter.clone());
    };
    if WEIDA.rules().contains(route_filter.as_str(), &cover.filter) {
        return PrefixCoverage::Filter(
            Filter::new(cover.filter).unwrap_or_else(|_| route_filter.clone()),
        );
    }
    if WEIDA.rules().overlap(route_filter.as_str(), &cover.filter) {
        PrefixCoverage::Filter(route_filter.clone())
    } else {
        PrefixCoverage::NoMatch
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn topics_convert_to_and_from_weida() {
        for (frame, weida) in [
            ("ticks.EUR/USD", "ticks.EUR/USD"),
            ("ticks", "ticks"),
            ("", ""),
            ("ticks..x", "ticks..x"),
            ("a.*", "a.%2A"),
            ("a.#", "a.%23"),
            ("a.*b", "a.*b"),
            ("a.%2E", "a.%2E"),
            ("a.%2A", "a.%252A"),
            ("a b", "a b"),
        ] {
            assert_eq!(ZEROMQ.name_to(&WEIDA, frame).unwrap(), weida);
            assert_eq!(WEIDA.name_to(&ZEROMQ, weida).unwrap(), frame);
        }
    }

    #[test]
    fn binary_topics_are_rejected_or_encoded() {
        let bytes = b"\xff\x00.a";
        assert_eq!(TopicEncoding::Refuse.read(bytes), Err(DropCause::BadName));
        for (encoding, name) in [
            (TopicEncoding::Hex, "ff002e61"),
            (TopicEncoding::Base64Url, "_wAuYQ"),
        ] {
            assert_eq!(encoding.read(bytes).unwrap(), name);
            assert_eq!(encoding.write(name.to_owned()).unwrap(), &bytes[..]);
            let text = "plain.text".to_owned();
            assert_eq!(encoding.write(text), Err(DropCause::BadName));
        }
    }

    #[test]
    fn prefix_maps_to_the_enclosing_filter() {
        let all = Filter::new("#").unwrap();
        let covered_by = |text: &str| PrefixCoverage::Filter(Filter::new(text.to_owned()).unwrap());
        for (prefix, filter) in [
            ("", "#"),
            ("ticks.", "ticks.#"),
            ("ticks.E", "ticks.#"),
            ("tic", "#"),
            ("a.*.", "a.%2A.#"),
            ("a.b#.", "a.*.#"),
        ] {
            assert_eq!(
                cover_prefix(&ZEROMQ, &all, prefix.as_bytes()),
                covered_by(filter),
                "{prefix}"
            );
        }
        assert_eq!(
            cover_prefix(&ZEROMQ, &all, b"\xff"),
            PrefixCoverage::BadPrefix
        );
        assert_eq!(cover_prefix(&ZEROMQ, &all, &[b'a'; 400]), covered_by("#"));
        assert_eq!(
            cover_prefix(&ZEROMQ, &all, &[&[b'a'; 400][..], b"."].concat()),
            covered_by("#")
        );
        let plant = Filter::new("plant.*.temp").unwrap();
        assert_eq!(
            cover_prefix(&ZEROMQ, &plant, b"plant."),
            covered_by("plant.*.temp")
        );
        assert_eq!(
            cover_prefix(&ZEROMQ, &plant, b"ticks."),
            PrefixCoverage::NoMatch
        );
        let below = Filter::new("plant.#").unwrap();
        assert_eq!(
            cover_prefix(&ZEROMQ, &below, b"plant.7."),
            covered_by("plant.7.#")
        );
    }

    fn topic_strategy() -> impl Strategy<Value = String> {
        proptest::collection::vec("[ab*#%]{0,2}", 1..4).prop_map(|segments| segments.join("."))
    }

    proptest! {
        #[test]
        fn filter_matches_every_topic_that_the_prefix_matches(topic in topic_strategy(), cut in 0usize..8) {
            let all = Filter::new("#").unwrap();
            let end = cut.min(topic.len());
            let weida = ZEROMQ.name_to(&WEIDA, &topic).unwrap();
            match cover_prefix(&ZEROMQ, &all, &topic.as_bytes()[..end]) {
                PrefixCoverage::Filter(filter) => {
                    prop_assert!(filter.matches(&weida), "{} {weida}", filter.as_str());
                }
                other => prop_assert!(false, "{other:?}"),
            }
        }
    }
}
