//! The failure of an attempt to reach a hub.

use weida::{Error, Fingerprint, codes};
use weida_core::LossCause;
use weida_engine::Reason;
use weida_engine::access::auth::Revocation;
use weida_engine::remedy::START_SERVER;

use crate::errors::remedy_for_dial;

/// A failed attempt.
pub(super) struct DialError {
    /// The text for the status.
    pub(super) reason: Reason,
    /// Whether it lasts until an operator acts: the site is banned, or the hub's key is wrong.
    pub(super) is_refusal: bool,
    /// Whether the hub has closed the connection, so that another transport would not help.
    pub(super) is_from_hub: bool,
}

impl DialError {
    pub(super) fn new(reason: impl Into<Reason>) -> Self {
        Self {
            reason: reason.into(),
            is_refusal: false,
            is_from_hub: false,
        }
    }

    pub(super) fn of(error: &Error, own_key: Fingerprint) -> Self {
        let mut failure =
            Self::new(Reason::from(error.to_string()).or_remedy(remedy_for_dial(error)));
        match error {
            // This is no refusal, because the hub's operator may be about to add the key.
            Error::Tls(_) => {
                failure.reason = failure
                    .reason
                    .map_text(|text| format!("{text} (this gateway's key is {own_key})"));
            }
            Error::Untrusted(_) => failure.is_refusal = true,
            Error::ConnectionLost(
                cause @ (LossCause::PeerClosed(Some(_)) | LossCause::PeerRestarting),
            ) => {
                failure.is_refusal = is_ban(cause);
                failure.is_from_hub = true;
                if failure.is_refusal {
                    failure.reason = failure
                        .reason
                        .with_remedy("Lift the ban at the hub, whose command `bans` lists it.");
                }
            }
            _ => {}
        }
        failure
    }

    /// Combines the failure over UDP with that over TCP.
    pub(super) fn and_over_tcp(mut self, tcp: &Self) -> Self {
        if *self.reason != *tcp.reason {
            let text = format!("{}; over TCP: {}", self.reason, tcp.reason);
            // Silence over UDP shows less than any result over TCP, such as that of a proxy.
            let is_vague = self.reason.remedy().is_none_or(|own| own == START_SERVER);
            let known = if is_vague && tcp.reason.remedy().is_some() {
                &tcp.reason
            } else {
                &self.reason
            };
            self.reason = known.map_text(|_| text);
        }
        self.is_refusal |= tcp.is_refusal;
        self
    }
}

/// Returns whether the hub has banned this site. It uses the same code at its limits.
pub(super) fn is_ban(cause: &LossCause) -> bool {
    matches!(cause, LossCause::PeerClosed(Some(reason))
        if reason.code() == codes::REJECTED && reason.text() == Revocation::Banned.reason())
}

#[cfg(test)]
mod tests {
    use weida_core::CloseReason;

    use super::*;

    #[test]
    fn only_a_ban_and_a_wrong_key_of_the_hub_are_refusals() {
        let key = Fingerprint::from_bytes([7; 32]);
        let rejected = |text: &str| {
            let reason = CloseReason::new(codes::REJECTED, text.as_bytes());
            Error::ConnectionLost(LossCause::PeerClosed(Some(reason)))
        };
        for (error, is_refusal) in [
            (rejected("banned"), true),
            (Error::Untrusted(key), true),
            (rejected("too many connections without a permission"), false),
            (Error::Tls("access denied".into()), false),
        ] {
            assert_eq!(DialError::of(&error, key).is_refusal, is_refusal, "{error}");
        }
    }
}
