//! Per-client response topics below `$reply/`, advertised as Response Information.

use data_encoding::BASE32_NOPAD;
use sha2::{Digest, Sha256};
use weida_engine::SessionKey;

use crate::codec::{TopicFilter, TopicName};

pub(super) const ROOT: &str = "$reply/";
/// Length of the base32 hash in a prefix: 130 bits at five bits per character.
const HASH_CHARS: usize = 26;
const ALPHABET: &[u8; 32] = b"abcdefghijklmnopqrstuvwxyz234567";

/// The topic prefix reserved for responses to one principal and client ID.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ResponseTopics(Box<str>);

impl ResponseTopics {
    /// Derives the prefix from the session key, so it is stable across connections.
    pub(crate) fn for_session(key: &SessionKey) -> Self {
        let mut hash = Sha256::new();
        for part in [&*key.listener, key.principal.as_str(), &*key.client_id] {
            hash.update((part.len() as u64).to_be_bytes());
            hash.update(part);
        }
        let name = BASE32_NOPAD.encode(&hash.finalize()).to_ascii_lowercase();
        Self(format!("{ROOT}{}/", &name[..HASH_CHARS]).into())
    }

    /// Returns the prefix, including the trailing `/`.
    pub(crate) fn as_str(&self) -> &str {
        &self.0
    }

    pub(crate) fn contains(&self, topic: &TopicName) -> bool {
        topic.as_str().starts_with(&*self.0)
    }

    /// Returns whether the filter matches only topics under the prefix.
    pub(crate) fn contains_all(&self, filter: &TopicFilter) -> bool {
        filter.pattern().starts_with(self.0.as_bytes())
    }

    /// Returns whether the topic is under any client's prefix.
    pub(crate) fn is_response_topic(topic: &TopicName) -> bool {
        let name = topic.as_str().strip_prefix(ROOT);
        let name = name.and_then(|rest| rest.split_once('/'));
        name.is_some_and(|(name, _)| {
            name.len() == HASH_CHARS && name.bytes().all(|byte| ALPHABET.contains(&byte))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use weida_engine::Principal;

    fn response_topics(principal: Principal, id: &str) -> ResponseTopics {
        ResponseTopics::for_session(&SessionKey::new("g", principal, id))
    }

    #[test]
    fn each_session_has_its_own_response_topics() {
        let ann = response_topics(Principal::user("ann"), "c");
        assert_eq!(ann, response_topics(Principal::user("ann"), "c"));
        for other in [
            response_topics(Principal::user("ann"), "d"),
            response_topics(Principal::user("annc"), ""),
            response_topics(Principal::anonymous(), "c"),
        ] {
            assert_ne!(ann, other);
        }
        let topic = |text: &str| TopicName::parse(text).unwrap();
        let inside = topic(&format!("{}x/1", ann.as_str()));
        assert!(ann.contains(&inside) && ResponseTopics::is_response_topic(&inside));
        let filter = TopicFilter::parse(&format!("{}#", ann.as_str())).unwrap();
        assert!(ann.contains_all(&filter));
        assert!(!ann.contains_all(&TopicFilter::parse("$reply/#").unwrap()));
        for outside in ["$reply/abababababababab/0011", "$reply/x/y", "$SYS/x", "a"] {
            assert!(
                !ResponseTopics::is_response_topic(&topic(outside)),
                "{outside}"
            );
        }
    }
}
