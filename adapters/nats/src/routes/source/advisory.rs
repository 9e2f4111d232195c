//! The subjects on which a server reports JetStream events.

pub(super) const ADVISORIES: &str = "$JS.EVENT.ADVISORY.CONSUMER.MAX_DELIVERIES.";

pub(in crate::routes) fn is_advisory(subject: &str) -> bool {
    subject.starts_with(ADVISORIES)
}
