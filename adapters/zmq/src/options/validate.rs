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
        self.check_socket_type(kind)?;
        self.check_values()
    }

    /// Rejects options that are set but do not apply to sockets of type `kind`.
    fn check_socket_type(&self, kind: SocketType) -> Result<(), Error> {
        const BIDIRECTIONAL: &[SocketType] = &[Dealer, Router, Client, Server, Peer, Channel];
        const CONFLATING: &[SocketType] = &[Pub, Sub, Push, Pull, Dealer];
        const WITH_ROUTING_ID: &[SocketType] = &[Req, Dealer, Router];
        const PUBLISHERS: &[SocketType] = &[Pub, XPub];
        let allow_only_for = |option, is_set: bool, kinds: &[SocketType]| {
            let is_valid = !is_set || kinds.contains(&kind);
            require(option, is_valid, "is not supported by this socket type")
        };
        allow_only_for("conflate", self.conflate, CONFLATING)?;
        allow_only_for("router_mandatory", self.router_mandatory, &[Router])?;
        let has_policy = self.router_duplicate != super::DuplicatePolicy::CloseNew;
        allow_only_for("router_duplicate", has_policy, &[Router])?;
        allow_only_for("probe_router", self.probe_router, WITH_ROUTING_ID)?;
        allow_only_for("hello_msg", self.hello_msg.is_some(), BIDIRECTIONAL)?;
        allow_only_for(
            "disconnect_msg",
            self.disconnect_msg.is_some(),
            BIDIRECTIONAL,
        )?;
        allow_only_for("hiccup_msg", self.hiccup_msg.is_some(), BIDIRECTIONAL)?;
        allow_only_for("req_relaxed", self.req_relaxed, &[Req])?;
        allow_only_for("req_correlate", self.req_correlate, &[Req])?;
        allow_only_for(
            "req_fail_on_disconnect",
            self.req_fail_on_disconnect,
            &[Req],
        )?;
        allow_only_for("xpub_verbose", self.xpub_verbose, &[XPub])?;
        allow_only_for("xpub_verboser", self.xpub_verboser, &[XPub])?;
        allow_only_for("xpub_manual", self.xpub_manual, &[XPub])?;
        allow_only_for(
            "xpub_manual_last_value",
            self.xpub_manual_last_value,
            &[XPub],
        )?;
        allow_only_for("xpub_welcome_msg", self.xpub_welcome_msg.is_some(), &[XPub])?;
        allow_only_for("xpub_nodrop", self.xpub_nodrop, PUBLISHERS)?;
        allow_only_for("invert_matching", self.invert_matching, &[Pub, XPub, Sub])?;
        allow_only_for(
            "only_first_subscribe",
            self.only_first_subscribe,
            PUBLISHERS,
        )?;
        let is_verbose = self.xsub_verbose_unsubscribe;
        allow_only_for("xsub_verbose_unsubscribe", is_verbose, &[XSub])?;
        let is_counted = self.subscription_model != SubscriptionModel::Set;
        allow_only_for("subscription_model", is_counted, PUBLISHERS)?;
        let drops_overflow = self.sub_overflow != SubOverflow::Backpressure;
        allow_only_for("sub_overflow", drops_overflow, &[Sub, XSub])?;
        let has_hold_down = self.refuse_hold_down.is_some() || self.refuse_hold_down_by_ip;
        allow_only_for("refuse_hold_down", has_hold_down, &[XPub])
    }

    /// Rejects values that are out of range or conflict with another option.
    fn check_values(&self) -> Result<(), Error> {
        if let Some(id) = &self.routing_id {
            let reason = "must be 1 to 255 bytes long and not start with a zero byte";
            let is_valid = (1..=255).contains(&id.len()) && id[0] != 0;
            require("routing_id", is_valid, reason)?;
        }
        require("queue_bytes", self.queue_bytes > 0, "must not be 0")?;
        require("max_frames", self.max_frames > 0, "must not be 0")?;
        let has_timeout = !self.connect_timeout.is_zero();
        require("connect_timeout", has_timeout, "must not be 0")?;
        let max = self.reconnect_ivl_max;
        require(
            "reconnect_ivl_max",
            max.is_zero() || self.reconnect_ivl.is_none_or(|min| min <= max),
            "must not be less than reconnect_ivl",
        )?;
        let ttl_fits = self.heartbeat_ttl <= Duration::from_millis(6_553_599);
        require("heartbeat_ttl", ttl_fits, "must not exceed 6553.5 s")?;
        require(
            "max_peers",
            self.max_peers > 0 && self.max_handshakes > 0,
            "max_peers and max_handshakes must be at least 1",
        )?;
        let is_custom = self.metadata.iter().all(|(name, _)| name.starts_with("X-"));
        require("metadata", is_custom, "property names must start with X-")?;
        if let Security::PlainClient { user, password } = &self.security {
            let reason = "user name and password must be at most 255 bytes each";
            require("security", user.len().max(password.len()) <= 255, reason)?;
        }
        if self.zap_enforce_domain && self.security.needs_handler() {
            let has_domain = !self.zap_domain.is_empty();
            require("zap_enforce_domain", has_domain, "needs zap_domain")?;
        }
        let sizes = MIN_BUFFER_BYTES..=MAX_BUFFER_BYTES;
        let reason = "must be 1 KiB to 16 MiB";
        require("read_bytes", sizes.contains(&self.read_bytes), reason)?;
        require("write_bytes", sizes.contains(&self.write_bytes), reason)?;
        require(
            "bind_to_device",
            self.bind_to_device.as_deref().is_none_or(is_interface_name),
            "must be an interface name of 1 to 15 bytes",
        )
    }
}

const fn require(option: &'static str, is_valid: bool, reason: &'static str) -> Result<(), Error> {
    if is_valid {
        Ok(())
    } else {
        Err(Error::InvalidOption { option, reason })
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
    }
}
