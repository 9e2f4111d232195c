//! The table of all libzmq 4.3.5 options and this crate's extensions.

use self::OptionSupport::{Elsewhere, Set, Unsupported};

const NO_MULTICAST: OptionSupport = Unsupported("multicast is not supported");
const NO_POLLING: OptionSupport = Unsupported("await `send` or `recv` instead of polling");
const NO_RAW_TCP: OptionSupport = Unsupported("raw TCP is not supported");
const SECURITY: OptionSupport = Elsewhere("`SocketOptions::security`");
const NO_GSSAPI: OptionSupport = Unsupported("GSSAPI is not supported");
const NO_SOCKS: OptionSupport = Unsupported("SOCKS is not supported");
const NO_VMCI: OptionSupport = Unsupported("VMCI is not supported");
const NO_WEBSOCKET: OptionSupport = Unsupported("WebSocket is not supported");
const NO_NORM: OptionSupport = Unsupported("NORM is not supported");
const NO_THREADS: OptionSupport = Unsupported("configure threads on the tokio runtime");

const fn libzmq(name: &'static str, number: u8, support: OptionSupport) -> OptionInfo {
    OptionInfo {
        name,
        number: Some(number),
        support,
    }
}

const fn extension(name: &'static str) -> OptionInfo {
    OptionInfo {
        name,
        number: None,
        support: Set,
    }
}

/// All options by their libzmq names, in lower case and without `ZMQ_`. Options without a number
/// are extensions.
pub const OPTIONS: &[OptionInfo] = &[
    libzmq("affinity", 4, Unsupported("tokio schedules the I/O tasks")),
    libzmq("routing_id", 5, Set),
    libzmq("identity", 5, Set),
    libzmq(
        "subscribe",
        6,
        Elsewhere("`subscribe` on SUB, XSUB or a manual XPUB"),
    ),
    libzmq("unsubscribe", 7, Elsewhere("`unsubscribe` on SUB or XSUB")),
    libzmq("rate", 8, NO_MULTICAST),
    libzmq("recovery_ivl", 9, NO_MULTICAST),
    libzmq("sndbuf", 11, Set),
    libzmq("rcvbuf", 12, Set),
    libzmq(
        "rcvmore",
        13,
        Unsupported("`recv` returns all frames of a message"),
    ),
    libzmq("fd", 14, NO_POLLING),
    libzmq("events", 15, NO_POLLING),
    libzmq("type", 16, Elsewhere("the socket's Rust type")),
    libzmq("linger", 17, Set),
    libzmq("reconnect_ivl", 18, Set),
    libzmq("backlog", 19, Set),
    libzmq("reconnect_ivl_max", 21, Set),
    libzmq("maxmsgsize", 22, Set),
    libzmq("sndhwm", 23, Set),
    libzmq("rcvhwm", 24, Set),
    libzmq("multicast_hops", 25, NO_MULTICAST),
    libzmq("rcvtimeo", 27, Set),
    libzmq("sndtimeo", 28, Set),
    libzmq("last_endpoint", 32, Elsewhere("the `last_endpoint` method")),
    libzmq("router_mandatory", 33, Set),
    libzmq("tcp_keepalive", 34, Set),
    libzmq("tcp_keepalive_cnt", 35, Set),
    libzmq("tcp_keepalive_idle", 36, Set),
    libzmq("tcp_keepalive_intvl", 37, Set),
    libzmq(
        "tcp_accept_filter",
        38,
        Unsupported("check the address in an authentication handler"),
    ),
    libzmq("immediate", 39, Set),
    libzmq("xpub_verbose", 40, Set),
    libzmq("router_raw", 41, NO_RAW_TCP),
    libzmq("ipv6", 42, Set),
    libzmq("mechanism", 43, SECURITY),
    libzmq("plain_server", 44, SECURITY),
    libzmq("plain_username", 45, SECURITY),
    libzmq("plain_password", 46, SECURITY),
    libzmq("curve_server", 47, SECURITY),
    libzmq("curve_publickey", 48, SECURITY),
    libzmq("curve_secretkey", 49, SECURITY),
    libzmq("curve_serverkey", 50, SECURITY),
    libzmq("probe_router", 51, Set),
    libzmq("req_correlate", 52, Set),
    libzmq("req_relaxed", 53, Set),
    libzmq("conflate", 54, Set),
    libzmq("zap_domain", 55, Set),
    libzmq("router_handover", 56, Set),
    libzmq("tos", 57, Set),
    libzmq(
        "ipc_filter_pid",
        58,
        Unsupported("check the process ID in an authentication handler"),
    ),
    libzmq(
        "ipc_filter_uid",
        59,
        Unsupported("check the user ID in an authentication handler"),
    ),
    libzmq(
        "ipc_filter_gid",
        60,
        Unsupported("check the group ID in an authentication handler"),
    ),
    libzmq(
        "connect_routing_id",
        61,
        Elsewhere("`RouterSocket::connect_as`"),
    ),
    libzmq("gssapi_server", 62, NO_GSSAPI),
    libzmq("gssapi_principal", 63, NO_GSSAPI),
    libzmq("gssapi_service_principal", 64, NO_GSSAPI),
    libzmq("gssapi_plaintext", 65, NO_GSSAPI),
    libzmq("handshake_ivl", 66, Set),
    libzmq("socks_proxy", 68, NO_SOCKS),
    libzmq("xpub_nodrop", 69, Set),
    libzmq("xpub_manual", 71, Set),
    libzmq("xpub_welcome_msg", 72, Set),
    libzmq("stream_notify", 73, NO_RAW_TCP),
    libzmq("invert_matching", 74, Set),
    libzmq("heartbeat_ivl", 75, Set),
    libzmq("heartbeat_ttl", 76, Set),
    libzmq("heartbeat_timeout", 77, Set),
    libzmq("xpub_verboser", 78, Set),
    libzmq("connect_timeout", 79, Set),
    libzmq("tcp_maxrt", 80, Set),
    libzmq("multicast_maxtpdu", 84, NO_MULTICAST),
    libzmq("vmci_buffer_size", 85, NO_VMCI),
    libzmq("vmci_buffer_min_size", 86, NO_VMCI),
    libzmq("vmci_buffer_max_size", 87, NO_VMCI),
    libzmq("vmci_connect_timeout", 88, NO_VMCI),
    libzmq("use_fd", 89, Elsewhere("the `bind_listener` method")),
    libzmq("gssapi_principal_nametype", 90, NO_GSSAPI),
    libzmq("gssapi_service_principal_nametype", 91, NO_GSSAPI),
    libzmq("bindtodevice", 92, Set),
    libzmq("zap_enforce_domain", 93, Set),
    libzmq("metadata", 95, Set),
    libzmq("multicast_loop", 96, NO_MULTICAST),
    libzmq(
        "router_notify",
        97,
        Elsewhere("`RouterSocket::notifications`"),
    ),
    libzmq("xpub_manual_last_value", 98, Set),
    libzmq("socks_username", 99, NO_SOCKS),
    libzmq("socks_password", 100, NO_SOCKS),
    libzmq("in_batch_size", 101, Set),
    libzmq("out_batch_size", 102, Set),
    libzmq("wss_key_pem", 103, NO_WEBSOCKET),
    libzmq("wss_cert_pem", 104, NO_WEBSOCKET),
    libzmq("wss_trust_pem", 105, NO_WEBSOCKET),
    libzmq("wss_hostname", 106, NO_WEBSOCKET),
    libzmq("wss_trust_system", 107, NO_WEBSOCKET),
    libzmq("only_first_subscribe", 108, Set),
    libzmq("reconnect_stop", 109, Set),
    libzmq("hello_msg", 110, Set),
    libzmq("disconnect_msg", 111, Set),
    libzmq("priority", 112, Set),
    libzmq("busy_poll", 113, Unsupported("tokio polls the sockets")),
    libzmq("hiccup_msg", 114, Set),
    libzmq("xsub_verbose_unsubscribe", 115, Set),
    libzmq(
        "topics_count",
        116,
        Elsewhere("`topics_count` on PUB or XPUB"),
    ),
    libzmq("norm_mode", 117, NO_NORM),
    libzmq("norm_unicast_nack", 118, NO_NORM),
    libzmq("norm_buffer_size", 119, NO_NORM),
    libzmq("norm_segment_size", 120, NO_NORM),
    libzmq("norm_block_size", 121, NO_NORM),
    libzmq("norm_num_parity", 122, NO_NORM),
    libzmq("norm_num_autoparity", 123, NO_NORM),
    libzmq("norm_push", 124, NO_NORM),
    libzmq("io_threads", 1, NO_THREADS),
    libzmq("max_sockets", 2, Elsewhere("`ContextOptions::max_sockets`")),
    libzmq("thread_priority", 3, NO_THREADS),
    libzmq("thread_sched_policy", 4, NO_THREADS),
    libzmq(
        "max_msgsz",
        5,
        Unsupported("set `maxmsgsize` on the receiving socket"),
    ),
    libzmq("thread_affinity_cpu_add", 7, NO_THREADS),
    libzmq("thread_affinity_cpu_remove", 8, NO_THREADS),
    libzmq("thread_name_prefix", 9, NO_THREADS),
    libzmq(
        "zero_copy_recv",
        10,
        Unsupported("frames always share the read buffer where possible"),
    ),
    libzmq("blocky", 70, Elsewhere("`ContextOptions::linger_on_exit`")),
    extension("queue_bytes"),
    extension("max_frames"),
    extension("max_peers"),
    extension("max_handshakes"),
    extension("max_handshakes_per_address"),
    extension("max_accepts_per_second"),
    extension("max_subscriptions"),
    extension("max_prefix_bytes"),
    extension("require_socket_type"),
    extension("router_duplicate"),
    extension("subscription_model"),
    extension("sub_overflow"),
    extension("req_fail_on_disconnect"),
    extension("refuse_hold_down"),
    extension("refuse_hold_down_by_ip"),
    extension("ipc_mode"),
    extension("unbind_closes_peers"),
];

/// The description of an option.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct OptionInfo {
    /// The name, in lower case and without `ZMQ_`.
    pub name: &'static str,
    /// The option's number in libzmq, or `None` for an extension.
    pub number: Option<u8>,
    /// Whether and how the option is supported.
    pub support: OptionSupport,
}

/// The level of support for an option.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum OptionSupport {
    /// The option can be set with [`SocketOptions::set`](crate::SocketOptions::set).
    Set,
    /// The option is available through the given method or field.
    Elsewhere(&'static str),
    /// The option is not supported, for the given reason.
    Unsupported(&'static str),
}
