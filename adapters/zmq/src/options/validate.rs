//! Validates socket options against each other and against the socket type.

use std::time::Duration;

use super::{Security, SocketOptions, SubOverflow, SubscriptionModel};
use crate::error::Error;
use crate::zmtp::SocketType::{
    Channel, Client, Dealer, Peer, Pub, Pull, Push, Req, Router, Server, Sub, XPub, XSub,
};
use crate::zmtp::{SocketType, is_valid_group};

/// Minimum read and write buffer size. Smaller buffers would need a system call per message.
const MIN_BUFFER_BYTES: usize = 1024;
/// Maximum read and write buffer size. Each connection has its own buffers.
const MAX_BUFFER_BYTES: usize = 16 * 1024 * 1024;

impl SocketOptions {
    /// Validates the options for a socket of type `kind`.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidOption`] if an option is out of range, conflicts with another one,
    /// or does not apply to the socket type.
    pub fn validate(&self, kind: SocketType) -> Result<(), Error> {
        for (option, is_set, kinds) in self.type_specific_options() {
            if is_set && !kinds.contains(&kind) {
                let reason = "is not supported by this socket type";
                return Err(Error::InvalidOption { option, reason });
            }
        }
        match self.first_violation() {
            Some((option, reason)) => Err(Error::InvalidOption { option, reason }),
            None => Ok(()),
        }
    }

    /// Lists the type-specific options: name, whether it is set, and the socket types that support
    /// it.
    fn type_specific_options(&self) -> [(&'static str, bool, &'static [SocketType]); 23] {
        const BIDIRECTIONAL: &[SocketType] = &[Dealer, Router, Client, Server, Peer, Channel];
        const PUBLISHERS: &[SocketType] = &[Pub, XPub];
        let has_hold_down = self.refuse_hold_down.is_some() || self.refuse_hold_down_by_ip;
        [
            (
                "conflate",
                self.conflate,
                &[Pub, Sub, Push, Pull, Dealer][..],
            ),
            ("router_mandatory", self.router_mandatory, &[Router]),
            (
                "router_duplicate",
                self.router_duplicate != super::DuplicatePolicy::CloseNew,
                &[Router],
            ),
            ("probe_router", self.probe_router, &[Req, Dealer, Router]),
            ("hello_msg", self.hello_msg.is_some(), BIDIRECTIONAL),
            (
                "disconnect_msg",
                self.disconnect_msg.is_some(),
                BIDIRECTIONAL,
            ),
            ("hiccup_msg", self.hiccup_msg.is_some(), BIDIRECTIONAL),
            ("req_relaxed", self.req_relaxed, &[Req]),
            ("req_correlate", self.req_correlate, &[Req]),
            (
                "req_fail_on_disconnect",
                self.req_fail_on_disconnect,
                &[Req],
            ),
            ("xpub_verbose", self.xpub_verbose, &[XPub]),
            ("xpub_verboser", self.xpub_verboser, &[XPub]),
            ("xpub_manual", self.xpub_manual, &[XPub]),
            (
                "xpub_manual_last_value",
                self.xpub_manual_last_value,
                &[XPub],
            ),
            ("xpub_welcome_msg", self.xpub_welcome_msg.is_some(), &[XPub]),
            ("xpub_nodrop", self.xpub_nodrop, PUBLISHERS),
            ("invert_matching", self.invert_matching, &[Pub, XPub, Sub]),
            (
                "only_first_subscribe",
                self.only_first_subscribe,
                PUBLISHERS,
            ),
            (
                "xsub_verbose_unsubscribe",
                self.xsub_verbose_unsubscribe,
                &[XSub],
            ),
            (
                "subscription_model",
                self.subscription_model != SubscriptionModel::Set,
                PUBLISHERS,
            ),
            (
                "sub_overflow",
                self.sub_overflow != SubOverflow::Backpressure,
                &[Sub, XSub],
            ),
            ("refuse_hold_down", has_hold_down, &[XPub]),
            (
                "routing_id",
                self.routing_id.is_some(),
                &[Req, Dealer, Router],
            ),
        ]
    }

    fn first_violation(&self) -> Option<(&'static str, &'static str)> {
        let bad_id = |id: &[u8]| id.is_empty() || id.len() > 255 || id.first() == Some(&0);
        let buffer = MIN_BUFFER_BYTES..=MAX_BUFFER_BYTES;
        let too_long = matches!(&self.security, Security::PlainClient { user, password }
            if user.len() > 255 || password.len() > 255);
        let rules = [
            (
                self.routing_id.as_deref().is_some_and(bad_id),
                "routing_id",
                "must be 1 to 255 bytes long and not start with a zero byte",
            ),
            (self.queue_bytes == 0, "queue_bytes", "must not be 0"),
            (self.max_frames == 0, "max_frames", "must not be 0"),
            (
                self.connect_timeout.is_zero(),
                "connect_timeout",
                "must not be 0",
            ),
            (
                !self.reconnect_ivl_max.is_zero()
                    && self
                        .reconnect_ivl
                        .is_some_and(|ivl| self.reconnect_ivl_max < ivl),
                "reconnect_ivl_max",
                "must not be less than reconnect_ivl",
            ),
            (
                self.heartbeat_ttl > Duration::from_millis(6_553_599),
                "heartbeat_ttl",
                "must not exceed 6553.5 s",
            ),
            (
                self.req_relaxed && !self.req_correlate,
                "req_relaxed",
                "needs req_correlate",
            ),
            (
                self.max_peers == 0 || self.max_handshakes == 0,
                "max_peers",
                "max_peers and max_handshakes must be at least 1",
            ),
            (
                self.metadata
                    .iter()
                    .any(|(name, _)| !name.starts_with("X-")),
                "metadata",
                "property names must start with X-",
            ),
            (
                too_long,
                "security",
                "user name and password must be at most 255 bytes each",
            ),
            (
                self.zap_enforce_domain
                    && self.zap_domain.is_empty()
                    && self.security.needs_handler(),
                "zap_enforce_domain",
                "needs zap_domain",
            ),
            (
                !buffer.contains(&self.read_bytes),
                "read_bytes",
                "must be 1 KiB to 16 MiB",
            ),
            (
                !buffer.contains(&self.write_bytes),
                "write_bytes",
                "must be 1 KiB to 16 MiB",
            ),
            (
                self.bind_to_device
                    .as_deref()
                    .is_some_and(|name| !is_interface_name(name)),
                "bind_to_device",
                "must be an interface name of 1 to 15 bytes",
            ),
        ];
        rules
            .into_iter()
            .find_map(|(is_violated, option, reason)| is_violated.then_some((option, reason)))
    }
}

/// Returns whether `name` is a syntactically valid network interface name.
pub(crate) fn is_interface_name(name: &str) -> bool {
    (1..=15).contains(&name.len())
        && is_valid_group(name.as_bytes())
        && !name.contains(['/', ' ', ':'])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rejected_option(kind: SocketType, change: impl FnOnce(&mut SocketOptions)) -> &'static str {
        let mut options = SocketOptions::default();
        change(&mut options);
        match options.validate(kind) {
            Err(Error::InvalidOption { option, .. }) => option,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn invalid_option_is_named_in_the_error() {
        for kind in SocketType::ALL {
            assert_eq!(SocketOptions::default().validate(*kind), Ok(()));
        }
        let id = |id: &'static [u8]| rejected_option(Req, |o| o.routing_id = Some(id.into()));
        assert_eq!(id(b""), "routing_id");
        assert_eq!(id(b"\0a"), "routing_id");
        assert_eq!(
            rejected_option(Req, |o| o.req_relaxed = true),
            "req_relaxed"
        );
        let max = Duration::from_millis(50);
        assert_eq!(
            rejected_option(Sub, |o| o.reconnect_ivl_max = max),
            "reconnect_ivl_max"
        );
        let ttl = Duration::from_secs(7000);
        assert_eq!(
            rejected_option(Sub, |o| o.heartbeat_ttl = ttl),
            "heartbeat_ttl"
        );
        assert_eq!(rejected_option(Sub, |o| o.queue_bytes = 0), "queue_bytes");
        assert_eq!(rejected_option(Sub, |o| o.max_frames = 0), "max_frames");
        assert_eq!(rejected_option(Sub, |o| o.read_bytes = 10), "read_bytes");
        let device =
            |name: &str| rejected_option(Sub, |o| o.bind_to_device = Some(name.to_owned()));
        assert_eq!(device("an interface too long"), "bind_to_device");
    }

    #[test]
    fn option_of_another_socket_type_is_rejected() {
        assert_eq!(
            rejected_option(SocketType::Rep, |o| o.conflate = true),
            "conflate"
        );
        assert_eq!(
            rejected_option(Push, |o| o.xpub_manual = true),
            "xpub_manual"
        );
        assert_eq!(
            rejected_option(Pub, |o| o.hello_msg = Some("x".into())),
            "hello_msg"
        );
        assert_eq!(
            rejected_option(Dealer, |o| o.router_mandatory = true),
            "router_mandatory"
        );
        assert_eq!(
            rejected_option(Pull, |o| o.routing_id = Some("x".into())),
            "routing_id"
        );
    }
}
