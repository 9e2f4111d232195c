//! Options by name, for configuration files and for who comes from `zmq_setsockopt`. [zmq 11]

use std::time::Duration;

use bytes::Bytes;

use super::table::OPTIONS;
use super::{DuplicatePolicy, SocketOptions, SubOverflow, SubscriptionModel};
use crate::error::Error;

/// What is known about one option.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct OptionInfo {
    /// Its name, in lower case and without `ZMQ_`.
    pub name: &'static str,
    /// libzmq's number; `None` for ours.
    pub number: Option<u8>,
    /// Whether it can be set.
    pub support: Support,
}

/// What becomes of an option.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Support {
    /// [`SocketOptions::set`] takes it.
    Set,
    /// There is another call or field for it.
    Elsewhere(&'static str),
    /// There is no such thing here, for this reason.
    Refused(&'static str),
}

/// A value in libzmq's units: milliseconds for times, 0 and 1 for switches, -1 for "none" where libzmq has it.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum OptionValue {
    /// A number.
    Int(i64),
    /// Octets, or the word of an option that has words.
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
    fn from(on: bool) -> Self {
        Self::Int(i64::from(on))
    }
}

impl From<&str> for OptionValue {
    fn from(text: &str) -> Self {
        Self::Bytes(Bytes::copy_from_slice(text.as_bytes()))
    }
}

impl From<Bytes> for OptionValue {
    fn from(octets: Bytes) -> Self {
        Self::Bytes(octets)
    }
}

impl OptionValue {
    fn number<T: TryFrom<i64>>(&self) -> Option<T> {
        match self {
            Self::Int(number) => T::try_from(*number).ok(),
            Self::Bytes(_) => None,
        }
    }

    fn switch(&self) -> Option<bool> {
        match self.number::<i64>()? {
            0 => Some(false),
            1 => Some(true),
            _ => None,
        }
    }

    fn millis(&self) -> Option<Duration> {
        self.number().map(Duration::from_millis)
    }

    /// A value that -1 turns off.
    fn or_none<T>(&self, read: impl FnOnce(&Self) -> Option<T>) -> Option<Option<T>> {
        if *self == Self::Int(-1) {
            Some(None)
        } else {
            read(self).map(Some)
        }
    }

    fn octets(&self) -> Option<Bytes> {
        match self {
            Self::Bytes(octets) => Some(octets.clone()),
            Self::Int(_) => None,
        }
    }

    fn text(&self) -> Option<String> {
        String::from_utf8(self.octets()?.into()).ok()
    }
}

impl SocketOptions {
    /// Sets an option by its name in libzmq, in lower case and without `ZMQ_`; [`OPTIONS`](crate::OPTIONS) lists them.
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
    /// [`Error::UnknownOption`], and [`Error::InvalidOption`] for an option that is not here, with the reason, or a value
    /// that does not fit.
    pub fn set(&mut self, name: &str, value: impl Into<OptionValue>) -> Result<(), Error> {
        let Some(row) = OPTIONS.iter().find(|row| row.name == name) else {
            return Err(Error::UnknownOption {
                option: name.to_owned(),
            });
        };
        let no = |fact| {
            Err(Error::InvalidOption {
                option: row.name,
                fact,
            })
        };
        match row.support {
            Support::Refused(fact) => no(fact),
            Support::Elsewhere(_) => {
                no("cannot be set by name; see docs/zmq-options.md for the equivalent")
            }
            Support::Set => match self.assign(row.name, &value.into()) {
                Some(()) => Ok(()),
                None => no("the value has the wrong type or is out of range"),
            },
        }
    }

    fn assign(&mut self, name: &str, value: &OptionValue) -> Option<()> {
        match name {
            "routing_id" | "identity" => self.routing_id = Some(value.octets()?),
            "sndbuf" => self.send_buffer_bytes = value.or_none(OptionValue::number)?,
            "rcvbuf" => self.recv_buffer_bytes = value.or_none(OptionValue::number)?,
            // For ever is what a dropped socket never waits: `close(None)` does.
            "linger" => self.linger = value.millis()?,
            "reconnect_ivl" => self.reconnect_ivl = value.or_none(OptionValue::millis)?,
            "backlog" => self.backlog = value.number()?,
            "reconnect_ivl_max" => self.reconnect_ivl_max = value.millis()?,
            "maxmsgsize" => self.max_message_bytes = value.number()?,
            "sndhwm" => self.send_hwm = value.number()?,
            "rcvhwm" => self.recv_hwm = value.number()?,
            "rcvtimeo" => self.recv_timeout = value.or_none(OptionValue::millis)?,
            "sndtimeo" => self.send_timeout = value.or_none(OptionValue::millis)?,
            "router_mandatory" => self.router_mandatory = value.switch()?,
            "tcp_keepalive" => self.keepalive.enabled = value.or_none(OptionValue::switch)?,
            "tcp_keepalive_cnt" => self.keepalive.count = value.or_none(OptionValue::number)?,
            "tcp_keepalive_idle" => self.keepalive.idle = seconds(value)?,
            "tcp_keepalive_intvl" => self.keepalive.interval = seconds(value)?,
            "immediate" => self.immediate = value.switch()?,
            "xpub_verbose" => self.xpub_verbose = value.switch()?,
            "ipv6" => self.ipv6 = value.switch()?,
            "probe_router" => self.probe_router = value.switch()?,
            "req_correlate" => self.req_correlate = value.switch()?,
            "req_relaxed" => self.req_relaxed = value.switch()?,
            "conflate" => self.conflate = value.switch()?,
            "zap_domain" => self.zap_domain = value.text()?,
            "router_handover" => {
                self.router_duplicate = if value.switch()? {
                    DuplicatePolicy::Handover
                } else {
                    DuplicatePolicy::CloseNew
                }
            }
            "tos" => self.tos = Some(value.number()?),
            "handshake_ivl" => self.handshake_ivl = value.millis()?,
            "xpub_nodrop" => self.xpub_nodrop = value.switch()?,
            "xpub_manual" => self.xpub_manual = value.switch()?,
            "xpub_welcome_msg" => self.xpub_welcome_msg = Some(value.octets()?),
            "invert_matching" => self.invert_matching = value.switch()?,
            "heartbeat_ivl" => self.heartbeat_ivl = value.millis()?,
            "heartbeat_ttl" => self.heartbeat_ttl = value.millis()?,
            "heartbeat_timeout" => self.heartbeat_timeout = value.or_none(OptionValue::millis)?,
            "xpub_verboser" => self.xpub_verboser = value.switch()?,
            "connect_timeout" => self.connect_timeout = value.millis()?,
            "tcp_maxrt" => self.tcp_maxrt = Some(value.millis()?),
            "bindtodevice" => self.bind_to_device = Some(value.text()?),
            "zap_enforce_domain" => self.zap_enforce_domain = value.switch()?,
            "metadata" => {
                let text = value.text()?;
                let (name, value) = text.split_once(':')?;
                let value = Bytes::copy_from_slice(value.as_bytes());
                self.metadata.push(name, value).ok()?;
            }
            "xpub_manual_last_value" => self.xpub_manual_last_value = value.switch()?,
            "in_batch_size" => self.read_bytes = value.number()?,
            "out_batch_size" => self.write_bytes = value.number()?,
            "only_first_subscribe" => self.only_first_subscribe = value.switch()?,
            "reconnect_stop" => {
                let bits = value.number::<u8>().filter(|bits| *bits < 8)?;
                self.reconnect_stop_conn_refused = bits & 1 != 0;
                self.reconnect_stop_handshake_failed = bits & 2 != 0;
                self.reconnect_stop_after_disconnect = Some(bits & 4 != 0);
            }
            "hello_msg" => self.hello_msg = Some(value.octets()?),
            "disconnect_msg" => self.disconnect_msg = Some(value.octets()?),
            "priority" => self.priority = Some(value.number()?),
            "hiccup_msg" => self.hiccup_msg = Some(value.octets()?),
            "xsub_verbose_unsubscribe" => self.xsub_verbose_unsubscribe = value.switch()?,
            _ => return self.assign_ours(name, value),
        }
        Some(())
    }

    fn assign_ours(&mut self, name: &str, value: &OptionValue) -> Option<()> {
        match name {
            "queue_bytes" => self.queue_bytes = value.number()?,
            "max_frames" => self.max_frames = value.number()?,
            "max_peers" => self.max_peers = value.number()?,
            "max_accepts_per_second" => self.max_accepts_per_second = value.number()?,
            "max_handshakes" => self.max_handshakes = value.number()?,
            "max_handshakes_per_address" => self.max_handshakes_per_address = value.number()?,
            "max_subscriptions" => self.max_subscriptions = value.number()?,
            "max_prefix_bytes" => self.max_prefix_bytes = value.number()?,
            "require_socket_type" => self.require_socket_type = value.switch()?,
            "router_duplicate" => {
                self.router_duplicate = match &value.octets()?[..] {
                    b"close-new" => DuplicatePolicy::CloseNew,
                    b"reject-new" => DuplicatePolicy::RejectNew,
                    b"handover" => DuplicatePolicy::Handover,
                    b"handover-if-same-key" => DuplicatePolicy::HandoverIfSameKey,
                    _ => return None,
                }
            }
            "subscription_model" => {
                self.subscription_model = match &value.octets()?[..] {
                    b"set" => SubscriptionModel::Set,
                    b"counted" => SubscriptionModel::Counted,
                    _ => return None,
                }
            }
            "sub_overflow" => {
                self.sub_overflow = match &value.octets()?[..] {
                    b"backpressure" => SubOverflow::Backpressure,
                    b"drop-newest" => SubOverflow::DropNewest,
                    _ => return None,
                }
            }
            "req_fail_on_disconnect" => self.req_fail_on_disconnect = value.switch()?,
            "refuse_hold_down" => self.refuse_hold_down = value.or_none(OptionValue::millis)?,
            "refuse_hold_down_by_ip" => self.refuse_hold_down_by_ip = value.switch()?,
            "ipc_mode" => self.ipc_mode = value.number().filter(|mode| *mode <= 0o777)?,
            "unbind_closes_peers" => self.unbind_closes_peers = value.switch()?,
            _ => return None,
        }
        Some(())
    }
}

/// The keepalive times are in seconds.
fn seconds(value: &OptionValue) -> Option<Option<Duration>> {
    value.or_none(|value| value.number().map(Duration::from_secs))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A value that fits: one of these is right for every option.
    fn values() -> [OptionValue; 8] {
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
    fn zmq_11_every_option_is_honoured_or_refused_by_its_name() {
        for row in OPTIONS {
            let mut options = SocketOptions::default();
            let set = values()
                .into_iter()
                .any(|value| options.set(row.name, value).is_ok());
            assert_eq!(set, row.support == Support::Set, "{}", row.name);
            if let Support::Refused(reason) = row.support {
                let error = options.set(row.name, 1).unwrap_err();
                assert_eq!(error.to_string(), format!("option {}: {reason}", row.name));
            }
        }
        let error = SocketOptions::default().set("sndhvm", 1).unwrap_err();
        assert_eq!(error.to_string(), "unknown option: sndhvm");
    }

    #[test]
    fn zmq_11_values_have_the_units_of_libzmq() {
        let mut options = SocketOptions::default();
        for (name, value) in [
            ("reconnect_ivl", -1),
            ("rcvtimeo", 1500),
            ("tcp_keepalive", 1),
            ("tcp_keepalive_idle", 60),
            ("reconnect_stop", 5),
            ("router_handover", 1),
        ] {
            options.set(name, value).unwrap();
        }
        assert_eq!(options.reconnect_ivl, None);
        assert_eq!(options.recv_timeout, Some(Duration::from_millis(1500)));
        assert_eq!(options.keepalive.enabled, Some(true));
        assert_eq!(options.keepalive.idle, Some(Duration::from_secs(60)));
        assert!(options.reconnect_stop_conn_refused);
        assert_eq!(options.reconnect_stop_after_disconnect, Some(true));
        assert!(!options.reconnect_stop_handshake_failed);
        assert_eq!(options.router_duplicate, DuplicatePolicy::Handover);
        for (name, value) in [
            ("linger", -1),
            ("sndhwm", -1),
            ("conflate", 2),
            ("zap_domain", 1),
        ] {
            assert!(options.set(name, value).is_err(), "{name}");
        }
    }

    #[test]
    fn names_are_there_once() {
        for (at, row) in OPTIONS.iter().enumerate() {
            assert!(!OPTIONS[..at].iter().any(|other| other.name == row.name));
        }
    }
}
