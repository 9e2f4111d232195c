//! The result of a client's publish, which selects its acknowledgement.

use weida_engine::metrics::RefusedCause;

use crate::codec::ReasonCode;

/// The result of a QoS 1 or 2 publish. When several results are combined, the greatest applies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum PublishVerdict {
    /// No subscriber or route matched: 0x10.
    NoSubscribers,
    /// Accepted by all recipients: 0x00.
    Accepted,
    /// Rejected with a reason code.
    Refused(PublishRejection),
    /// The outcome is unknown, so no acknowledgement is sent.
    Withheld,
}

/// The rejection of a publish.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PublishRejection {
    pub(crate) code: ReasonCode,
    pub(crate) cause: RefusedCause,
    /// Reason String for the client. It is a constant and never contains client input.
    pub(crate) reason: Option<&'static str>,
    /// Whether an MQTT 3.1.1 client stays connected and is acknowledged, whatever `v3_deny_action`
    /// says.
    pub(crate) keeps_connection: bool,
}

impl PublishRejection {
    pub(crate) const fn new(code: ReasonCode, cause: RefusedCause) -> Self {
        Self {
            code,
            cause,
            reason: None,
            keeps_connection: false,
        }
    }

    pub(crate) const fn with_reason(self, reason: &'static str) -> Self {
        Self {
            reason: Some(reason),
            ..self
        }
    }
}

impl PartialOrd for PublishRejection {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for PublishRejection {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        self.code.code().cmp(&other.code.code())
    }
}
