//! How ZeroMQ spells names, what topics that are no text become, and which weida filter serves a prefix.
//! [gateway.md 2.4] [zmq 17.3 L2, L4]

use std::borrow::Cow;

use bytes::Bytes;
use data_encoding::{BASE64URL_NOPAD, HEXLOWER};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use weida_bridge::names::Obligation;
use weida_bridge::{DropCause, Space, WEIDA};
use weida_core::Filter;

/// Topic frames as names: segments at `.`, no wildcards; a subscription is a beginning.
///
/// ```
/// use weida_bridge::WEIDA;
/// use weida_zmq::bridge::ZEROMQ;
///
/// assert_eq!(ZEROMQ.name_to(&WEIDA, "a.*")?, "a.%2A");
/// assert_eq!(WEIDA.name_to(&ZEROMQ, "a.%2A")?, "a.*");
/// # Ok::<(), weida_bridge::NameError>(())
/// ```
pub const ZEROMQ: Space = weida_bridge::names::syntax::ZEROMQ;

/// How topic frames, which are bytes, are converted to and from text.
///
/// An encoding applies to every topic of its route. Otherwise two topics could become the same.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum TopicEncoding {
    /// UTF-8 is used as it is. Other topics are rejected as `bad_name`.
    #[default]
    Refuse,
    /// The frame becomes one segment of hexadecimal digits.
    Hex,
    /// The frame becomes one segment of URL-safe base64 without padding.
    Base64Url,
}

impl TopicEncoding {
    /// A topic frame as a name of [`ZEROMQ`].
    pub(super) fn read(self, frame: &[u8]) -> Result<Cow<'_, str>, DropCause> {
        match self {
            Self::Refuse => std::str::from_utf8(frame)
                .map(Cow::Borrowed)
                .map_err(|_| DropCause::BadName),
            Self::Hex => Ok(HEXLOWER.encode(frame).into()),
            Self::Base64Url => Ok(BASE64URL_NOPAD.encode(frame).into()),
        }
    }

    /// The topic frame of a name of [`ZEROMQ`].
    pub(super) fn write(self, name: String) -> Result<Bytes, DropCause> {
        let frame = match self {
            Self::Refuse => Ok(name.into_bytes()),
            Self::Hex => HEXLOWER.decode(name.as_bytes()),
            Self::Base64Url => BASE64URL_NOPAD.decode(name.as_bytes()),
        };
        frame.map(Bytes::from).map_err(|_| DropCause::BadName)
    }
}

/// What of a weida source has to be read for a subscription by prefix.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Serves {
    /// This filter, which is the whole of the source or part of it.
    By(Filter),
    /// Nothing that begins so can come.
    Nothing,
    /// The prefix is not UTF-8.
    BadPrefix,
    /// It ends in the middle of a segment and the route is strict.
    MidSegment,
}

/// Finds the filter for `prefix` within `whole`, the filter of the route. What it brings too much the socket leaves out: it
/// compares the octets of the topic frame with each subscription.
pub(super) fn serving(whole: &Filter, prefix: &[u8], strict: bool) -> Serves {
    let Ok(prefix) = std::str::from_utf8(prefix) else {
        return Serves::BadPrefix;
    };
    // A prefix that is too long for a weida filter is matched by the socket alone.
    let Ok(cover) = ZEROMQ.prefix_cover(&WEIDA, prefix) else {
        return Serves::By(whole.clone());
    };
    if strict && cover.obligation == Obligation::Refilter {
        return Serves::MidSegment;
    }
    if is_within(&cover.filter, whole) {
        return Serves::By(Filter::new(cover.filter).unwrap_or_else(|_| whole.clone()));
    }
    if do_meet(&cover.filter, whole) {
        Serves::By(whole.clone())
    } else {
        Serves::Nothing
    }
}

/// Whether everything that `one` selects is selected by `other` too.
fn is_within(one: &str, other: &str) -> bool {
    let (mut one, mut other) = (one.split('.'), other.split('.'));
    loop {
        match (one.next(), other.next()) {
            (_, Some("#")) | (None, None) => return true,
            (Some("#") | None, _) | (_, None) => return false,
            (Some("*"), Some(theirs)) if theirs != "*" => return false,
            (Some(ours), Some(theirs)) if theirs != "*" && ours != theirs => return false,
            _ => {}
        }
    }
}

/// Whether some name is selected by both.
fn do_meet(one: &str, other: &str) -> bool {
    let (mut one, mut other) = (one.split('.'), other.split('.'));
    loop {
        match (one.next(), other.next()) {
            (Some("#"), _) | (_, Some("#")) | (None, None) => return true,
            (None, _) | (_, None) => return false,
            (Some(a), Some(b)) if a != "*" && b != "*" && a != b => return false,
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// The rows of the shared table, both ways. [reconciled 2]
    #[test]
    fn zmq_17_3_l4_golden_names() {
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
    fn zmq_17_3_l4_octets_are_refused_or_encoded_both_ways() {
        let octets = b"\xff\x00.a";
        assert_eq!(TopicEncoding::Refuse.read(octets), Err(DropCause::BadName));
        for (encoding, name) in [
            (TopicEncoding::Hex, "ff002e61"),
            (TopicEncoding::Base64Url, "_wAuYQ"),
        ] {
            assert_eq!(encoding.read(octets).unwrap(), name);
            assert_eq!(encoding.write(name.to_owned()).unwrap(), &octets[..]);
            let text = "plain.text".to_owned();
            assert_eq!(encoding.write(text), Err(DropCause::BadName));
        }
    }

    /// The rows of the shared table: what is read for a prefix. [reconciled 2]
    #[test]
    fn zmq_17_3_l2_a_prefix_is_served_by_the_enclosing_filter() {
        let all = Filter::new("#").unwrap();
        let by = |text: &str| Serves::By(Filter::new(text.to_owned()).unwrap());
        for (prefix, filter) in [
            ("", "#"),
            ("ticks.", "ticks.#"),
            ("ticks.E", "ticks.#"),
            ("tic", "#"),
            ("a.*.", "a.%2A.#"),
            ("a.b#.", "a.*.#"),
        ] {
            assert_eq!(
                serving(&all, prefix.as_bytes(), false),
                by(filter),
                "{prefix}"
            );
        }
        assert_eq!(serving(&all, b"ticks.", true), by("ticks.#"));
        assert_eq!(serving(&all, b"ticks.E", true), Serves::MidSegment);
        assert_eq!(serving(&all, b"\xff", false), Serves::BadPrefix);
        assert_eq!(serving(&all, &[b'a'; 400], false), by("#"));
        assert_eq!(
            serving(&all, &[&[b'a'; 400][..], b"."].concat(), false),
            by("#")
        );
        let plant = Filter::new("plant.*.temp").unwrap();
        assert_eq!(serving(&plant, b"plant.", false), by("plant.*.temp"));
        assert_eq!(serving(&plant, b"ticks.", false), Serves::Nothing);
        let below = Filter::new("plant.#").unwrap();
        assert_eq!(serving(&below, b"plant.7.", false), by("plant.7.#"));
    }

    fn name() -> impl Strategy<Value = String> {
        proptest::collection::vec("[ab*#%]{0,2}", 1..4).prop_map(|it| it.join("."))
    }

    proptest! {
        /// Whatever begins with a subscription and comes from the route's source is read for it. [weida 22.4]
        #[test]
        fn zmq_17_3_l2_nothing_that_a_prefix_selects_is_left_out(topic in name(), cut in 0usize..8) {
            let all = Filter::new("#").unwrap();
            let end = (0..=cut.min(topic.len())).rev().find(|at| topic.is_char_boundary(*at)).unwrap();
            let weida = ZEROMQ.name_to(&WEIDA, &topic).unwrap();
            match serving(&all, &topic.as_bytes()[..end], false) {
                Serves::By(filter) => prop_assert!(filter.matches(&weida), "{} {weida}", filter.as_str()),
                other => prop_assert!(false, "{other:?}"),
            }
        }
    }
}
