//! The limits at which a listener refuses clients, and the part of them that one party may use.

/// The default of a listener's `max_sessions`, unless memory or open files allow fewer.
pub const DEFAULT_MAX_SESSIONS: usize = 10_000;

/// Returns how much of `total` one address or principal may use by default: three quarters, rounded
/// down so that others always have some, but at least one.
#[must_use]
pub fn default_share(total: usize) -> usize {
    (total - total.div_ceil(4)).max(1)
}

/// A limit at which a listener has refused a client. Its text names the key, for the alarm.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub enum LimitReached {
    /// The sessions of the listener or the process.
    #[error(
        "all sessions are in use (raise the listener's `max_sessions`, and if necessary \
         `limits.max_sessions` and the open-file limit)"
    )]
    Sessions,
    /// The connections of one address.
    #[error(
        "one address has too many connections (raise `limits.max_connections_per_ip`, which is \
         three quarters of the listener's `max_sessions` by default)"
    )]
    Address,
    /// The connection rate of one address.
    #[error(
        "one address connects too often (find it, or raise \
         `limits.new_connections_per_second_per_ip`)"
    )]
    AddressRate,
    /// The sessions of one principal.
    #[error(
        "one login has too many sessions (raise `limits.max_sessions_per_principal`, which is \
         three quarters of the listener's `max_sessions` by default)"
    )]
    Principal,
    /// The sessions of anonymous clients, at a listener that also has logins.
    #[error(
        "anonymous clients have three quarters of the sessions (raise the listener's \
         `max_sessions`)"
    )]
    Anonymous,
    /// The connections that have not logged in yet.
    #[error(
        "too many connections have not logged in yet (unless this is an attack, raise \
         `limits.max_handshakes`)"
    )]
    Handshakes,
    /// The memory of the connections that have not logged in yet.
    #[error(
        "connections that have not logged in yet use too much memory (unless this is an attack, \
         raise `limits.memory_high`)"
    )]
    HandshakeMemory,
    /// The number or the size of retained messages.
    #[error(
        "no more messages can be retained (raise `limits.max_retained` and \
         `limits.max_retained_bytes`)"
    )]
    Retained,
    /// The subscriptions of one client or of all.
    #[error(
        "there are too many subscriptions (raise `limits.max_filters_per_session` or \
         `limits.max_filters_total`)"
    )]
    Filters,
    /// Another limit, with its key.
    #[error("`{0}` is reached (raise it)")]
    Key(&'static str),
    /// A limit without a key, with a description.
    #[error("{0} (this limit is fixed)")]
    Fixed(&'static str),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn share_leaves_something_for_others() {
        let shares = [1, 2, 3, 4, 10, DEFAULT_MAX_SESSIONS].map(default_share);
        assert_eq!(shares, [1, 1, 2, 3, 7, 7500]);
    }
}
