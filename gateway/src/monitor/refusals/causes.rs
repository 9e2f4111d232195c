//! The description and remedy of a refusal for which the listener gives no reason of its own.

use weida_engine::metrics::{RefusedCause, RefusedOp};
use weida_engine::{Reason, remedy};

/// Returns the cause with this metric label.
pub(super) fn parse(label: &str) -> Option<RefusedCause> {
    let mut causes = RefusedCause::ALL.iter().copied();
    causes.find(|cause| cause.as_str() == label)
}

pub(super) const fn describe(op: RefusedOp, cause: RefusedCause) -> Reason {
    use RefusedCause as Cause;
    use RefusedOp::{Connect, Publish, Subscribe};

    match (op, cause) {
        (_, Cause::NotAuthenticated) => {
            Reason::advised("the client has no valid login", remedy::ACCEPT_CREDENTIALS)
        }
        (Connect, Cause::NotAuthorized) => Reason::advised(
            "the client is not allowed to connect",
            "Check that an `[[acl]]` rule names the clients' principal, and allows their client ID \
             and will. For a browser, check the listener's allowed origins.",
        ),
        (Publish, Cause::NotAuthorized) => Reason::advised(
            "no ACL rule allows it, or no route has the address",
            "Correct the name in the clients, or add it to `publish` in an `[[acl]]` rule for \
             their principal, and reload. If a rule already allows it, add a route for it.",
        ),
        (Subscribe, Cause::NotAuthorized) => Reason::advised(
            "no ACL rule allows it, or no route has the address",
            "Correct the name in the clients, or add it to `subscribe` in an `[[acl]]` rule for \
             their principal, and reload. If a rule already allows it, add a route for it.",
        ),
        (Connect, Cause::BadName) => Reason::advised(
            "the client ID, will topic or URL path is not valid",
            "Correct it in the clients.",
        ),
        (Publish | Subscribe, Cause::BadName) => Reason::advised(
            "the topic or filter is not valid here",
            "Correct it in the clients, or adapt the route that should serve it.",
        ),
        (_, Cause::NameTooLong) => {
            Reason::advised("the name is too long", "Shorten it in the clients.")
        }
        (_, Cause::TooLarge) => Reason::advised(
            "it is too large",
            "Send less at once, or raise `max_message_bytes` of the listener or the route.",
        ),
        (_, Cause::HeadersTooLarge) => Reason::advised(
            "the headers are too large",
            "Send fewer or shorter headers.",
        ),
        (_, Cause::Limit | Cause::RateLimited) => Reason::advised(
            "a limit is reached",
            "Resolve the other alarms. If there are none, compare the clients' numbers and rates \
             with `[limits]` and the `rate` of their ACL rule.",
        ),
        (_, Cause::ClientIdInUse) => Reason::advised(
            "another client or login has this ID",
            "Give each client its own ID, or delete the old session, which `weida-gateway sessions` \
             lists.",
        ),
        (_, Cause::Banned) => Reason::advised("the client is banned", remedy::LIFT_BAN),
        (_, Cause::Draining) => Reason::new("the listener was closing"),
        (_, Cause::Unsupported) => {
            Reason::new("the client needs a version or feature that the listener does not offer")
        }
        (Connect, Cause::Malformed) => Reason::advised(
            "the client does not speak the listener's protocol",
            "Check that the clients dial the right port, and agree with the listener on the \
             protocol, TLS and WebSocket, and that `proxy_protocol` suits any load balancer.",
        ),
        (Publish | Subscribe, Cause::Malformed) => Reason::new("it is malformed or incomplete"),
        (_, Cause::Internal) => Reason::new("the gateway could not handle it; see the log"),
    }
}
