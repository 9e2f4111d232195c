//! The builder methods of [`SocketOptions`], one per field.

use std::time::Duration;

use super::{DuplicatePolicy, Keepalive, Security, SocketOptions, SubOverflow, SubscriptionModel};
use crate::message::IntoFrame;
use crate::zmtp::Metadata;

/// Defines a method for each field. `$assigned` converts the argument to the field's type.
macro_rules! setters {
    (|$value:ident| $assigned:expr; $($field:ident: $type:ty,)*) => {$(
        #[doc = concat!(
            "Sets [`", stringify!($field), "`](#structfield.", stringify!($field), ")."
        )]
        #[must_use]
        pub fn $field(mut self, $value: $type) -> Self {
            self.$field = $assigned;
            self
        }
    )*};
}

impl SocketOptions {
    /// Returns the default options.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    setters! {
        |value| value;
        send_hwm: usize,
        recv_hwm: usize,
        queue_bytes: usize,
        linger: Duration,
        reconnect_ivl_max: Duration,
        reconnect_stop_conn_refused: bool,
        reconnect_stop_handshake_failed: bool,
        reconnect_stop_after_disconnect: bool,
        connect_timeout: Duration,
        handshake_ivl: Duration,
        heartbeat_ivl: Duration,
        heartbeat_ttl: Duration,
        immediate: bool,
        conflate: bool,
        max_message_bytes: u64,
        max_frames: usize,
        max_peers: usize,
        max_handshakes: usize,
        max_handshakes_per_address: usize,
        max_accepts_per_second: u32,
        max_subscriptions: usize,
        max_prefix_bytes: usize,
        require_socket_type: bool,
        metadata: Metadata,
        security: Security,
        zap_enforce_domain: bool,
        router_mandatory: bool,
        router_duplicate: DuplicatePolicy,
        probe_router: bool,
        req_relaxed: bool,
        req_correlate: bool,
        req_fail_on_disconnect: bool,
        xpub_verbose: bool,
        xpub_verboser: bool,
        xpub_manual: bool,
        xpub_manual_last_value: bool,
        xpub_nodrop: bool,
        invert_matching: bool,
        only_first_subscribe: bool,
        xsub_verbose_unsubscribe: bool,
        subscription_model: SubscriptionModel,
        sub_overflow: SubOverflow,
        refuse_hold_down_by_ip: bool,
        backlog: i32,
        ipv6: bool,
        read_bytes: usize,
        write_bytes: usize,
        keepalive: Keepalive,
        ipc_mode: u32,
        unbind_closes_peers: bool,
    }

    setters! {
        |value| value.into();
        send_timeout: impl Into<Option<Duration>>,
        recv_timeout: impl Into<Option<Duration>>,
        reconnect_ivl: impl Into<Option<Duration>>,
        heartbeat_timeout: impl Into<Option<Duration>>,
        refuse_hold_down: impl Into<Option<Duration>>,
        tcp_maxrt: impl Into<Option<Duration>>,
        send_buffer_bytes: usize,
        recv_buffer_bytes: usize,
        tos: u32,
        priority: u32,
        zap_domain: impl Into<String>,
    }

    setters! {
        |value| Some(value.into());
        bind_to_device: impl Into<String>,
    }

    setters! {
        |value| Some(value.into_frame());
        routing_id: impl IntoFrame,
        hello_msg: impl IntoFrame,
        disconnect_msg: impl IntoFrame,
        hiccup_msg: impl IntoFrame,
        xpub_welcome_msg: impl IntoFrame,
    }
}
