//! Topic filters as the patterns of ACL rules.

pub use weida_engine::access::acl::ClientIdGlob;
use weida_engine::access::acl::{AclPattern, Coverage, Pattern, UNKNOWN};

use crate::codec::{FilterError, TopicFilter, TopicName};

/// An ACL rule with its patterns parsed as topic filters.
pub type ParsedAclRule = weida_engine::access::acl::ParsedAclRule<TopicFilter>;

/// A topic filter of an ACL rule, which may contain variables.
pub type AclFilter = AclPattern<TopicFilter>;

impl Pattern for TopicFilter {
    type Name<'a> = &'a TopicName;
    type Subscription<'a> = &'a Self;
    type Error = FilterError;

    fn parse(text: &str) -> Result<Self, FilterError> {
        Self::parse(text)
    }

    fn is_literal(value: &str, before: &str, _after: &str) -> bool {
        // Only the rule itself may name a topic that starts with `$`.
        let adds_dollar = before.is_empty() && value.starts_with('$');
        !adds_dollar && !value.contains(['/', '+', '#', '\0'])
    }

    fn to_lowercase(&self) -> Self {
        let lower = self.as_str().to_ascii_lowercase();
        <Self as Pattern>::parse(&lower).unwrap_or_else(|_| self.clone())
    }

    fn widen(text: &str) -> String {
        let levels = text
            .split('/')
            .map(|level| if level.contains(UNKNOWN) { "+" } else { level });
        Vec::from_iter(levels).join("/")
    }

    fn matches(&self, topic: &TopicName) -> bool {
        Self::matches(self, topic)
    }

    fn covers(&self, filter: &Self) -> Coverage {
        if self.contains(filter) {
            Coverage::All
        } else if self.overlaps(filter) {
            Coverage::Some
        } else {
            Coverage::None
        }
    }

    fn topic_prefix(&self) -> &str {
        if self.is_shared() {
            return "";
        }
        let prefix = self.as_str().split(['/', '+', '#']).next();
        prefix.unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pattern_covers_all_some_or_none_of_a_subscription() {
        for (pattern, subscription, expected) in [
            ("a/#", "a/b", Coverage::All),
            ("+/#", "#", Coverage::All),
            ("a/+/c", "a/b/#", Coverage::Some),
            ("a/b", "a/c", Coverage::None),
            ("#", "$SYS/x", Coverage::None),
        ] {
            let filter = |text| TopicFilter::parse(text).unwrap();
            let coverage = filter(pattern).covers(&filter(subscription));
            assert_eq!(coverage, expected, "{pattern} {subscription}");
        }
    }
}
