//! The remedies for well-known causes of a failure.
//!
//! A cause is recognized by its text, because many are known only by the words of a broker or of the
//! operating system. The text selects only advice: no alarm, severity or delivery depends on it.

const SLOW_SUBSCRIBER: &[&str] = &[
    "subscriber is slow",
    "subscriber's queue is full",
    "subscriber does not acknowledge",
    "high-water mark",
];
const SLOW_DESTINATION: &[&str] = &[
    "has not acknowledged",
    "has not caught up",
    "not accepting messages",
    "buffer is full",
    "429 too many",
];

pub(super) const READ_FASTER: &str = "Make the subscriber read faster or subscribe to less. If it \
                                      is gone for good, delete its session.";

/// The lower-case phrases of each cause, and its remedy. The first match applies.
const CAUSES: &[(&[&str], &str)] = &[
    (
        &["same client id", "container_id", "client id is already"],
        "Give each client its own ID at the broker, and restart the gateway whose ID changes. A \
         copy of a gateway's `data_dir` has the same default ID.",
    ),
    (
        &["server's certificate has expired"],
        "Renew the certificate at the server. If it is still valid, correct this machine's clock.",
    ),
    (
        &["certificate is not valid yet"],
        "Correct this machine's clock.",
    ),
    (
        &["server's certificate"],
        "Check that `url` has a name in the server's certificate, and that `tls.ca_file` has its \
         issuer or `tls.pin` its key.",
    ),
    (
        &["certificateexpired", "client certificate"],
        "Put a valid client certificate into `tls.cert_file` and `tls.key_file`.",
    ),
    (
        &[
            "host name not found",
            "cannot resolve",
            "did not resolve",
            "failed to lookup address",
        ],
        "Correct the host name in the address, or repair this machine's DNS.",
    ),
    (
        &["the proxy "],
        "Check `proxy`, its login, and that the proxy allows this host and port.",
    ),
    (
        &[
            "rejected the login",
            "refused the login",
            "the credentials",
            "401 unauthorized",
            "oauth token",
        ],
        "Correct the user name and password, or the token or key, and reload. Check that the \
         server has this account.",
    ),
    (
        &["gateway's key"],
        "At a hub, admit this gateway's key with `weida-gateway sites add SITE KEY`. If the peer \
         knows the key, give it permission in an `[[acl]]` rule.",
    ),
    (
        &[
            "not authorized",
            "notauthorized",
            "no permission",
            "permissions violation",
            "access_refused",
            "unauthorized-access",
            "is denied",
            "permission denied for",
            "lacks the permission",
            "denied access",
            "403 forbidden",
        ],
        "At the broker, give the gateway's login the permission for this operation.",
    ),
    (
        &[
            "does not exist",
            "not_found",
            "not-found",
            "404 not found",
            "no stream",
            "no matching path",
            "no route at this path",
        ],
        "Create the missing queue, stream, topic or path at the server, or correct its name in \
         the route.",
    ),
    (
        &["address already in use", "address in use"],
        "Stop the program that has the port (`ss -lntup` names it), or change `bind`. The gateway \
         keeps trying.",
    ),
    (
        &["blocked publishing"],
        "Free memory or disk space at the broker.",
    ),
    (
        &["dead-letter queue is full"],
        "Fix the cause that `weida-gateway routes dead list NAME` shows, then replay or delete \
         the dead letters.",
    ),
    (
        &["store rejects writes"],
        "Make room in the store, or repair its disk.",
    ),
    (
        &["paused by an operator"],
        "Run `weida-gateway routes resume NAME`.",
    ),
    (
        &["no subscriber", "no matching subscriber"],
        "Start the subscriber. If these messages need none, set `on_unroutable` on the route.",
    ),
    (SLOW_SUBSCRIBER, READ_FASTER),
    (
        SLOW_DESTINATION,
        "Speed up the destination or the line to it, or send less.",
    ),
];

fn mentions(reason: &str, phrases: &[&str]) -> bool {
    let reason = reason.to_ascii_lowercase();
    phrases.iter().any(|phrase| reason.contains(phrase))
}

pub(super) fn remedy(reason: &str) -> Option<&'static str> {
    let cause = CAUSES.iter().find(|(phrases, _)| mentions(reason, phrases));
    cause.map(|(_, remedy)| *remedy)
}

pub(super) fn is_slow_reader(reason: &str) -> bool {
    mentions(reason, SLOW_SUBSCRIBER) || mentions(reason, SLOW_DESTINATION)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn most_specific_cause_applies() {
        for (reason, advice) in [
            ("the broker rejected the login: not authorized", "password"),
            (
                "the broker rejected the subscription: not authorized",
                "permission",
            ),
            ("no ACL rule lets this gateway's key push", "sites add"),
            ("another client has the same client ID", "restart"),
            ("the server's certificate has expired", "Renew"),
            ("the server's certificate is not trusted", "`tls.ca_file`"),
            (
                "the proxy does not allow this host or port: 403 Forbidden",
                "`proxy`",
            ),
        ] {
            assert!(remedy(reason).unwrap().contains(advice), "{reason}");
        }
        assert_eq!(remedy("connection refused"), None);
    }
}
