//! Sets options by their libzmq names, like `zmq_setsockopt`.

use std::time::Duration;

use bytes::Bytes;

use super::table::{OPTIONS, OptionSupport};
use super::{DuplicatePolicy, SocketOptions, SubOverflow, SubscriptionModel};
use crate::error::Error;

/// An option value in libzmq's representation: milliseconds for durations, 0 or 1 for booleans, and
/// -1 for "none".
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum OptionValue {
    /// A number.
    Int(i64),
    /// A byte string, or the name of an enumerated value.
    Bytes(Bytes),
}

impl From<i64> for OptionValue {
    fn from(number: i64) -> Self {
        Self::Int(number)
    }
}

impl From<i32> for OptionValue {
    fn from(number: i32) -> Self {
        Self::Int(number.into())
    }
}

impl From<bool> for OptionValue {
    fn from(enabled: bool) -> Self {
        Self::Int(i64::from(enabled))
    }
}

impl From<&str> for OptionValue {
    fn from(text: &str) -> Self {
        Self::Bytes(Bytes::copy_from_slice(text.as_bytes()))
    }
}

impl From<Bytes> for OptionValue {
    fn from(bytes: Bytes) -> Self {
        Self::Bytes(bytes)
    }
}

impl OptionValue {
    fn number<T: TryFrom<i64>>(&self) -> Option<T> {
        match self {
            Self::Int(number) => T::try_from(*number).ok(),
            Self::Bytes(_) => None,
        }
    }

    fn boolean(&self) -> Option<bool> {
        match self.number::<i64>()? {
            0 => Some(false),
            1 => Some(true),
            _ => None,
        }
    }

    fn millis(&self) -> Option<Duration> {
        self.number().map(Duration::from_millis)
    }

    /// Maps -1 to `None`, and reads any other value with `read`.
    fn or_none<T>(&self, read: impl FnOnce(&Self) -> Option<T>) -> Option<Option<T>> {
        if *self == Self::Int(-1) {
            Some(None)
        } else {
            read(self).map(Some)
        }
    }

    fn bytes(&self) -> Option<Bytes> {
        match self {
            Self::Bytes(bytes) => Some(bytes.clone()),
            Self::Int(_) => None,
        }
    }

    fn text(&self) -> Option<String> {
        String::from_utf8(self.bytes()?.into()).ok()
    }
}

impl SocketOptions {
    /// Sets an option by its libzmq name, in lower case and without `ZMQ_`.
    /// [`OPTIONS`](crate::OPTIONS) lists the names.
    ///
    /// ```
    /// use weida_zmq::{Error, SocketOptions};
    ///
    /// let mut options = SocketOptions::default();
    /// options.set("heartbeat_ivl", 2000)?;
    /// assert_eq!(options.heartbeat_ivl.as_secs(), 2);
    /// let error = options.set("socks_proxy", "127.0.0.1:1080").unwrap_err();
    /// assert_eq!(error.to_string(), "option socks_proxy: SOCKS is not supported");
    /// # Ok::<(), Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Returns [`Error::UnknownOption`] for an unknown name, and [`Error::InvalidOption`] for an
    /// unsupported option or an invalid value.
    pub fn set(&mut self, name: &str, value: impl Into<OptionValue>) -> Result<(), Error> {
        let Some(info) = OPTIONS.iter().find(|info| info.name == name) else {
            return Err(Error::UnknownOption {
                option: name.to_owned(),
            });
        };
        let invalid = |reason| {
            Err(Error::InvalidOption {
                option: info.name,
                reason,
            })
        };
        match info.support {
            OptionSupport::Unsupported(reason) => invalid(reason),
            OptionSupport::Elsewhere(_) => {
                invalid("cannot be set by name; see docs/guides/zmq-library.md for the equivalent")
            }
            OptionSupport::Set => match self.assign(info.name, &value.into()) {
                Some(()) => Ok(()),
                None => invalid("the value has the wrong type or is out of range"),
            },
        }
    }

    fn assign(&mut self, name: &str, value: &OptionValue) -> Option<()> {
        match name {
            "routing_id" | "identity" => self.routing_id = Some(value.bytes()?),
            "sndbuf" => self.send_buffer_bytes = value.or_none(OptionValue::number)?,
            "rcvbuf" => self.recv_buffer_bytes = value.or_none(OptionValue::number)?,
            "linger" => self.linger = value.or_none(OptionValue::millis)?.unwrap_or(Duration::MAX),
            "reconnect_ivl" => self.reconnect_ivl = value.or_none(OptionValue::millis)?,
            "backlog" => self.backlog = value.number()?,
            "reconnect_ivl_max" => self.reconnect_ivl_max = value.millis()?,
            "maxmsgsize" => self.max_message_bytes = value.number()?,
            "sndhwm" => self.send_hwm = value.number()?,
            "rcvhwm" => self.recv_hwm = value.number()?,
            "rcvtimeo" => self.recv_timeout = value.or_none(OptionValue::millis)?,
            "sndtimeo" => self.send_timeout = value.or_none(OptionValue::millis)?,
            "router_mandatory" => self.router_mandatory = value.boolean()?,
            "tcp_keepalive" => self.keepalive.enabled = value.or_none(OptionValue::boolean)?,
            "tcp_keepalive_cnt" => self.keepalive.count = value.or_none(OptionValue::number)?,
            "tcp_keepalive_idle" => self.keepalive.idle = seconds(value)?,
            "tcp_keepalive_intvl" => self.keepalive.interval = seconds(value)?,
            "immediate" => self.immediate = value.boolean()?,
            "xpub_verbose" => self.xpub_verbose = value.boolean()?,
            "ipv6" => self.ipv6 = value.boolean()?,
            "probe_router" => self.probe_router = value.boolean()?,
            "req_correlate" => self.req_correlate = value.boolean()?,
            "req_relaxed" => self.req_relaxed = value.boolean()?,
            "conflate" => self.conflate = value.boolean()?,
            "zap_domain" => self.zap_domain = value.text()?,
            "router_handover" => {
                self.router_duplicate = if value.boolean()? {
                    DuplicatePolicy::Handover
                } else {
                    DuplicatePolicy::CloseNew
                }
            }
            "tos" => self.tos = Some(value.number()?),
            "handshake_ivl" => self.handshake_ivl = time_limit(value)?,
            "xpub_nodrop" => self.xpub_nodrop = value.boolean()?,
            "xpub_manual" => self.xpub_manual = value.boolean()?,
            "xpub_welcome_msg" => self.xpub_welcome_msg = Some(value.bytes()?),
            "invert_matching" => self.invert_matching = value.boolean()?,
            "heartbeat_ivl" => self.heartbeat_ivl = value.millis()?,
            "heartbeat_ttl" => self.heartbeat_ttl = value.millis()?,
            "heartbeat_timeout" => self.heartbeat_timeout = value.or_none(OptionValue::millis)?,
            "xpub_verboser" => self.xpub_verboser = value.boolean()?,
            "connect_timeout" => self.connect_timeout = time_limit(value)?,
            "tcp_maxrt" => self.tcp_maxrt = Some(value.millis()?),
            "bindtodevice" => self.bind_to_device = Some(value.text()?),
            "zap_enforce_domain" => self.zap_enforce_domain = value.boolean()?,
            "metadata" => {
                let text = value.text()?;
                let (name, value) = text.split_once(':')?;
                let value = Bytes::copy_from_slice(value.as_bytes());
                self.metadata.push(name, value).ok()?;
            }
            "xpub_manual_last_value" => self.xpub_manual_last_value = value.boolean()?,
            "in_batch_size" => self.read_bytes = value.number()?,
            "out_batch_size" => self.write_bytes = value.number()?,
            "only_first_subscribe" => self.only_first_subscribe = value.boolean()?,
            "reconnect_stop" => {
                let bits = value.number::<u8>().filter(|bits| *bits < 8)?;
                self.reconnect_stop_conn_refused = bits & 1 != 0;
                self.reconnect_stop_handshake_failed = bits & 2 != 0;
                self.reconnect_stop_after_disconnect = bits & 4 != 0;
            }
            "hello_msg" => self.hello_msg = Some(value.bytes()?),
            "disconnect_msg" => self.disconnect_msg = Some(value.bytes()?),
            "priority" => self.priority = Some(value.number()?),
            "hiccup_msg" => self.hiccup_msg = Some(value.bytes()?),
            "xsub_verbose_unsubscribe" => self.xsub_verbose_unsubscribe = value.boolean()?,
            _ => return self.assign_extension(name, value),
        }
        Some(())
    }

    fn assign_extension(&mut self, name: &str, value: &OptionValue) -> Option<()> {
        match name {
            "queue_bytes" => self.queue_bytes = value.number()?,
            "max_frames" => self.max_frames = value.number()?,
            "max_peers" => self.max_peers = value.number()?,
            "max_accepts_per_second" => self.max_accepts_per_second = value.number()?,
            "max_handshakes" => self.max_handshakes = value.number()?,
            "max_handshakes_per_address" => self.max_handshakes_per_address = value.number()?,
            "max_subscriptions" => self.max_subscriptions = value.number()?,
            "max_prefix_bytes" => self.max_prefix_bytes = value.number()?,
            "require_socket_type" => self.require_socket_type = value.boolean()?,
            "router_duplicate" => {
                self.router_duplicate = match &value.bytes()?[..] {
                    b"close-new" => DuplicatePolicy::CloseNew,
                    b"reject-new" => DuplicatePolicy::RejectNew,
                    b"handover" => DuplicatePolicy::Handover,
                    b"handover-if-same-key" => DuplicatePolicy::HandoverIfSameKey,
                    _ => return None,
                }
            }
            "subscription_model" => {
                self.subscription_model = match &value.bytes()?[..] {
                    b"set" => SubscriptionModel::Set,
                    b"counted" => SubscriptionModel::Counted,
                    _ => return None,
                }
            }
            "sub_overflow" => {
                self.sub_overflow = match &value.bytes()?[..] {
                    b"backpressure" => SubOverflow::Backpressure,
                    b"drop-newest" => SubOverflow::DropNewest,
                    _ => return None,
                }
            }
            "req_fail_on_disconnect" => self.req_fail_on_disconnect = value.boolean()?,
            "refuse_hold_down" => self.refuse_hold_down = value.or_none(OptionValue::millis)?,
            "refuse_hold_down_by_ip" => self.refuse_hold_down_by_ip = value.boolean()?,
            "ipc_mode" => self.ipc_mode = value.number().filter(|mode| *mode <= 0o777)?,
            "unbind_closes_peers" => self.unbind_closes_peers = value.boolean()?,
            _ => return None,
        }
        Some(())
    }
}

/// Reads a timeout that libzmq disables with 0.
fn time_limit(value: &OptionValue) -> Option<Duration> {
    let limit = value.millis()?;
    Some(if limit.is_zero() {
        Duration::MAX
    } else {
        limit
    })
}

/// Reads a keepalive duration, which libzmq specifies in seconds.
fn seconds(value: &OptionValue) -> Option<Option<Duration>> {
    value.or_none(|value| value.number().map(Duration::from_secs))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns sample values. Every option accepts at least one of them.
    fn sample_values() -> [OptionValue; 8] {
        [
            2048.into(),
            1.into(),
            "close-new".into(),
            "set".into(),
            "backpressure".into(),
            "X-a:b".into(),
            "eth0".into(),
            0.into(),
        ]
    }

    #[test]
    fn every_option_is_settable_or_rejected_with_a_reason() {
        for info in OPTIONS {
            let mut options = SocketOptions::default();
            let set = sample_values()
                .into_iter()
                .any(|value| options.set(info.name, value).is_ok());
            assert_eq!(set, info.support == OptionSupport::Set, "{}", info.name);
            if let OptionSupport::Unsupported(reason) = info.support {
                let error = options.set(info.name, 1).unwrap_err();
                assert_eq!(error.to_string(), format!("option {}: {reason}", info.name));
            }
        }
        let error = SocketOptions::default().set("sndhvm", 1).unwrap_err();
        assert_eq!(error.to_string(), "unknown option: sndhvm");
    }

    #[test]
    fn values_use_libzmq_units() {
        let mut options = SocketOptions::default();
        for (name, value) in [
            ("reconnect_ivl", -1),
            ("rcvtimeo", 1500),
            ("tcp_keepalive", 1),
            ("tcp_keepalive_idle", 60),
            ("reconnect_stop", 5),
            ("router_handover", 1),
            ("linger", -1),
            ("handshake_ivl", 0),
        ] {
            options.set(name, value).unwrap();
        }
        assert_eq!(options.reconnect_ivl, None);
        assert_eq!(options.recv_timeout, Some(Duration::from_millis(1500)));
        assert_eq!(options.keepalive.enabled, Some(true));
        assert_eq!(options.keepalive.idle, Some(Duration::from_secs(60)));
        assert!(options.reconnect_stop_conn_refused);
        assert!(options.reconnect_stop_after_disconnect);
        assert_eq!(options.linger, Duration::MAX);
        assert_eq!(options.handshake_ivl, Duration::MAX);
        assert!(!options.reconnect_stop_handshake_failed);
        assert_eq!(options.router_duplicate, DuplicatePolicy::Handover);
        for (name, value) in [
            ("linger", -2),
            ("sndhwm", -1),
            ("conflate", 2),
            ("zap_domain", 1),
        ] {
            assert!(options.set(name, value).is_err(), "{name}");
        }
    }

    #[test]
    fn option_names_are_unique() {
        for (index, info) in OPTIONS.iter().enumerate() {
            assert!(!OPTIONS[..index].iter().any(|other| other.name == info.name));
        }
    }
}
