//! Implements [`Adapter`] for ZeroMQ listeners and brokers.

pub(crate) mod component;
mod probe;
pub(crate) mod reload;
mod route_ends;

use std::marker::PhantomData;
use std::time::Duration;

use tracing::warn;
use weida_engine::WEIDA;
use weida_engine::access::acl::StoredPublish;
use weida_engine::access::auth::DEFAULT_MAX_SESSIONS;
use weida_engine::adapter::setup::BrokerSetup;
use weida_engine::adapter::{
    Adapter, AnyAdapter, ComponentContext, ComponentError, ComponentSpec, EndContext, Exchange,
    GatewaySettings, Instance, InstanceCaps, ProbeResult, Role, SinkCaps, SourceCaps, Spread, Task,
    WatchedCounter,
};
use weida_engine::config::{AuthMethod, BrokerConfig, Diagnostics, ListenerConfig, Secret};
use weida_engine::engine::{Ordering, Unroutable};
use zeroize::Zeroizing;

use super::config::check::{MAX_PLAIN_BYTES, TableChecker, current_allowed_keys, parse_key};
use super::config::settings::{
    ListenerAuth, Side, SinkRoute, SocketRoutes, SocketSettings, SourceRoute,
};
use super::config::{Curve, Options, Sink, Source};
use super::framing::topic::SYNTAXES;
use super::{SocketPattern, ZmqSocket, metrics, setup};
use crate::{CurveKey, CurveSecret, Keepalive, RenewSecurity, Security, SocketOptions};

/// The memory that a peer uses apart from its queues.
const PEER_OVERHEAD_BYTES: u64 = 48 * 1024;

/// The default of `queue_bytes`.
const QUEUE_BYTES: usize = 1 << 20;
/// The length of the kernel's queue of connections to accept.
const LISTEN_BACKLOG: i32 = 4096;
/// The idle time before the first TCP keepalive probe.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(10);

/// Returns the adapters for ZeroMQ listeners and brokers.
#[must_use]
pub fn adapters() -> Vec<AnyAdapter> {
    vec![
        AnyAdapter::new::<ZmqAdapter<ListenerConfig>>(),
        AnyAdapter::new::<ZmqAdapter<BrokerConfig>>(),
    ]
}

/// The adapter for listeners or for brokers, depending on `R`.
#[derive(Debug)]
pub(super) struct ZmqAdapter<R>(PhantomData<R>);

/// The differences between a listener and a broker.
pub(super) trait SocketRole: Role {
    const SETUP: Option<&'static BrokerSetup> = None;
    const WATCHED: &'static [WatchedCounter] = &[];

    fn check(
        instance: &mut Instance<ZmqAdapter<Self>>,
        settings: &GatewaySettings,
        out: &mut Diagnostics,
    ) -> InstanceCaps;

    /// Applies the keys of this role to the socket options, and returns the role's settings.
    fn configure(
        spec: &ComponentSpec<ZmqAdapter<Self>>,
        options: &mut SocketOptions,
    ) -> Result<Side, ComponentError>;

    /// Returns the `max_message_bytes` configured for this socket, if any.
    fn max_message_bytes(&self) -> Option<usize> {
        None
    }

    /// Removes the `max_message_bytes` that the gateway has derived from the routes.
    fn clear_derived_limit(&mut self) {}
}

impl SocketRole for ListenerConfig {
    const WATCHED: &'static [WatchedCounter] = &[WatchedCounter {
        metric: metrics::LOST,
        labels: &[("cause", "queue_full")],
        except: None,
        log: |listener, copies| {
            warn!(
                code = "ZMQ002",
                listener, copies, "dropped messages for a slow ZeroMQ subscriber"
            );
        },
    }];

    fn check(
        instance: &mut Instance<ZmqAdapter<Self>>,
        _settings: &GatewaySettings,
        out: &mut Diagnostics,
    ) -> InstanceCaps {
        let common = &instance.common;
        let options = &mut instance.options;
        let section = &instance.section;
        let mut caps = TableChecker { section, out }.check_listener(common, options);
        caps.default_max_sessions = Some(DEFAULT_MAX_SESSIONS);
        caps
    }

    fn configure(
        spec: &ComponentSpec<ZmqAdapter<Self>>,
        socket: &mut SocketOptions,
    ) -> Result<Side, ComponentError> {
        let common = &spec.instance().common;
        let options = &spec.instance().options;
        socket.max_peers = common
            .max_sessions
            .map_or(DEFAULT_MAX_SESSIONS, |max| max.get());
        if let Some(timeout) = common.handshake_timeout {
            socket.handshake_ivl = timeout.get();
        }
        let key = options
            .curve
            .as_ref()
            .and_then(|curve| curve.secret_key.clone());
        socket.renew_security = key.map(renewal);
        Ok(Side::Listener(match &options.curve {
            Some(curve) => ListenerAuth::Curve {
                secret: secret_key(curve)?,
                allowed: current_allowed_keys(options)?,
            },
            None if options.plain && common.auth.is_empty() => {
                ListenerAuth::Plain(vec![AuthMethod::Password])
            }
            None if options.plain => ListenerAuth::Plain(common.auth.clone()),
            None => ListenerAuth::Anonymous,
        }))
    }

    fn max_message_bytes(&self) -> Option<usize> {
        self.max_message_bytes.map(|size| size.get())
    }

    fn clear_derived_limit(&mut self) {
        self.max_message_bytes = None;
    }
}

impl SocketRole for BrokerConfig {
    const SETUP: Option<&'static BrokerSetup> = Some(&setup::SETUP);

    fn check(
        instance: &mut Instance<ZmqAdapter<Self>>,
        _settings: &GatewaySettings,
        out: &mut Diagnostics,
    ) -> InstanceCaps {
        let section = &instance.section;
        TableChecker { section, out }.check_broker(&instance.common, &mut instance.options);
        InstanceCaps::default()
    }

    fn configure(
        spec: &ComponentSpec<ZmqAdapter<Self>>,
        socket: &mut SocketOptions,
    ) -> Result<Side, ComponentError> {
        let common = &spec.instance().common;
        let options = &spec.instance().options;
        let min = common.reconnect.min.get();
        let max = common.reconnect.max.get();
        socket.reconnect_ivl = Some(min);
        socket.reconnect_ivl_max = max.max(min);
        let timeout = common.connect_timeout.map(|time| time.get());
        socket.connect_timeout = timeout.unwrap_or(Duration::from_secs(10));
        socket.routing_id = options.zmq.routing_id.clone().map(Into::into);
        socket.security = match (&options.curve, &common.username, &common.password) {
            (Some(curve), ..) => Security::CurveClient {
                secret: secret_key(curve)?,
                server: CurveKey(*required_key(curve.server_key.as_deref())?),
            },
            (None, Some(user), Some(password)) => Security::PlainClient {
                user: user.clone().into(),
                password: Zeroizing::new(password.expose().as_bytes().to_vec()),
            },
            (None, ..) => Security::Null,
        };
        let key = options.curve.as_ref().map(|curve| &curve.secret_key);
        let credential = key.unwrap_or(&common.password).clone();
        socket.renew_security = credential.map(renewal);
        Ok(Side::Broker)
    }
}

impl<R: SocketRole> Adapter for ZmqAdapter<R> {
    const PROTOCOL: &'static str = "zmq";
    const TITLE: &'static str = "ZeroMQ";
    const SCHEMES: &'static [&'static str] = &["tcp", "ipc"];
    const SYSTEM: &'static str = "zeromq";
    const SETUP: Option<&'static BrokerSetup> = R::SETUP;
    const WATCHED: &'static [WatchedCounter] = R::WATCHED;

    type Role = R;
    type Options = Options;
    type Source = Source;
    type Sink = Sink;
    type Component = ZmqSocket;

    fn may_replay(source: Option<&Self::Source>, publish: StoredPublish<'_>) -> bool {
        let is_allowed = |syntax| super::listener::acl::may_replay(publish, syntax);
        match source {
            Some(source) => is_allowed(source.topic_separator.syntax()),
            None => SYNTAXES.iter().all(is_allowed),
        }
    }

    fn check_instance(
        instance: &mut Instance<Self>,
        settings: &GatewaySettings,
        out: &mut Diagnostics,
    ) -> InstanceCaps {
        R::check(instance, settings, out)
    }

    fn source_exchange(source: &Source, cx: &EndContext<'_, Self>) -> Exchange {
        route_ends::exchange(source.frames.as_deref(), true, cx)
    }

    fn sink_exchange(sink: &Sink, cx: &EndContext<'_, Self>) -> Exchange {
        route_ends::exchange(sink.frames.as_deref(), false, cx)
    }

    fn source_caps(
        source: &mut Source,
        cx: &EndContext<'_, Self>,
        out: &mut Diagnostics,
    ) -> SourceCaps {
        route_ends::source_caps(source, cx, out)
    }

    fn sink_caps(sink: &mut Sink, cx: &EndContext<'_, Self>, out: &mut Diagnostics) -> SinkCaps {
        route_ends::sink_caps(sink, cx, out)
    }

    /// Returns whether two sources receive the same messages. Only a SUB socket can feed several
    /// routes, and each route gets a copy.
    fn receive_same_messages(one: &Source, other: &Source) -> bool {
        let mut reordered = other.clone();
        reordered.topic.clone_from(&one.topic);
        one.topic.has_same_items(&other.topic) && *one == reordered
    }

    fn validate(specs: &mut [ComponentSpec<Self>], out: &mut Diagnostics) {
        for spec in specs {
            route_ends::check_routes(spec, out);
            // A limit derived from the routes is not kept as a socket setting. Otherwise, removing
            // the route with the largest limit would restart the socket.
            if !spec.instance().section.has("max_message_bytes") {
                spec.instances[0].common.clear_derived_limit();
            }
        }
    }

    fn same_settings(current: &GatewaySettings, next: &GatewaySettings) -> bool {
        let old = &current.limits;
        let new = &next.limits;
        current.drain_timeout == next.drain_timeout
            && old.max_message_bytes == new.max_message_bytes
            && old.max_filters_per_session == new.max_filters_per_session
            && old.max_filters_total == new.max_filters_total
    }

    fn max_memory(spec: &ComponentSpec<Self>) -> u64 {
        let Ok(socket) = socket_settings(spec) else {
            return 0;
        };
        let peers = if socket.bind.is_empty() {
            socket.connect.len()
        } else {
            socket.options.max_peers
        };
        peer_bytes(&spec.instance().options, socket.max_message_bytes)
            .saturating_mul(peers as u64)
            .saturating_add(socket.burst_bytes as u64)
    }

    async fn build(
        spec: &ComponentSpec<Self>,
        cx: ComponentContext,
    ) -> Result<(ZmqSocket, Task), ComponentError> {
        ZmqSocket::build(socket_settings(spec)?, &socket_routes(spec), &cx)
    }

    async fn probe(spec: &ComponentSpec<Self>) -> Vec<ProbeResult> {
        match socket_settings(spec) {
            Ok(settings) => probe::probe(&settings).await,
            Err(error) => vec![ProbeResult {
                route: None,
                result: Err(error),
            }],
        }
    }
}

/// Returns the memory that one peer can use: a full queue and one more message per direction.
fn peer_bytes(options: &Options, max_message_bytes: usize) -> u64 {
    2 * (queue_bytes(options) + max_message_bytes) as u64 + PEER_OVERHEAD_BYTES
}

/// Returns the size of a burst that a route from a SUB socket, and the peers of a PUB or ROUTER
/// socket, absorb by default.
pub(super) fn burst_bytes(settings: &GatewaySettings) -> usize {
    let share = settings.machine_memory.map_or(u64::MAX, |bytes| bytes / 32);
    usize::try_from(share)
        .unwrap_or(usize::MAX)
        .clamp(16 << 20, 128 << 20)
}

fn queue_bytes(options: &Options) -> usize {
    options
        .zmq
        .queue_bytes
        .map_or(QUEUE_BYTES, |size| size.get())
}

/// Returns whether the socket drops the messages of a peer whose queue is full.
const fn drops_when_full(options: &Options) -> bool {
    use SocketPattern::{Pub, Router, XPub};
    matches!(options.pattern, Pub | XPub | Router)
}

/// Returns the socket's configured size limit, or else the largest of the global limit and the
/// limits of its routes.
pub(super) fn max_message_bytes<R: SocketRole>(spec: &ComponentSpec<ZmqAdapter<R>>) -> usize {
    let sources = spec.sources.iter().map(|end| &end.spec);
    let routes = sources.chain(spec.sinks.iter().map(|end| &end.spec));
    let limits = routes.map(|route| route.route.max_message_bytes);
    let largest = limits.fold(spec.settings.limits.max_message_bytes.get(), usize::max);
    let configured_limit = spec.instance().common.max_message_bytes();
    configured_limit.unwrap_or(largest)
}

fn socket_settings<R: SocketRole>(
    spec: &ComponentSpec<ZmqAdapter<R>>,
) -> Result<SocketSettings, ComponentError> {
    let instance = spec.instance();
    let mut options = socket_options(&instance.options);
    Ok(SocketSettings {
        name: instance.name.clone(),
        pattern: instance.options.pattern,
        side: R::configure(spec, &mut options)?,
        bind: instance.options.bind_endpoints.clone(),
        connect: instance.options.connect_endpoints.clone(),
        options,
        max_message_bytes: max_message_bytes(spec),
        burst_bytes: match instance.options.zmq.queue_bytes {
            None if drops_when_full(&instance.options) => burst_bytes(&spec.settings),
            Some(_) | None => 0,
        },
        acl: spec.acl.clone(),
        limits: spec.settings.limits.clone(),
        drain_timeout: spec.settings.drain_timeout,
    })
}

fn socket_options(options: &Options) -> SocketOptions {
    let tuning = &options.zmq;
    let send_hwm = if drops_when_full(options) {
        10_000
    } else {
        1000
    };
    SocketOptions {
        send_hwm: tuning.sndhwm.map_or(send_hwm, |count| count.get()),
        recv_hwm: tuning.rcvhwm.get(),
        queue_bytes: queue_bytes(options),
        heartbeat_ivl: tuning
            .heartbeat_ivl
            .map_or(Duration::ZERO, |time| time.get()),
        heartbeat_timeout: tuning.heartbeat_timeout.map(|time| time.get()),
        backlog: LISTEN_BACKLOG,
        keepalive: Keepalive {
            enabled: Some(true),
            idle: Some(KEEPALIVE_IDLE),
            interval: Some(Duration::from_secs(5)),
            count: Some(3),
        },
        ..SocketOptions::default()
    }
}

pub(super) fn socket_routes<R: SocketRole>(spec: &ComponentSpec<ZmqAdapter<R>>) -> SocketRoutes {
    let sources = spec.sources.iter().map(|end| SourceRoute {
        route: end.spec.route.clone(),
        prefixes: match &end.config.topic[..] {
            [] => vec![Vec::new()],
            prefixes => prefixes.iter().cloned().map(String::into_bytes).collect(),
        },
        on_demand: end.config.subscribe_on_demand,
        frames: end.config.layout.clone(),
        topic_encoding: end.config.topic_encoding,
        topic_separator: end.config.topic_separator,
        keeps_frames: *end.spec.sink.syntax == WEIDA || SYNTAXES.contains(end.spec.sink.syntax),
        // A weida peer may reorder different keys. One key is harmless unless a message waits for
        // a subscriber of its topic, or for the peer's report of the previous message.
        keeps_total_order: *end.spec.sink.syntax == WEIDA
            && (end.spec.settings.on_unroutable != Unroutable::Retry
                || end.spec.sink.spread == Spread::Fixed
                    && end.spec.settings.ordering == Ordering::None),
        marks_feed: *end.spec.sink.syntax == WEIDA
            && end.spec.sink.spread == Spread::Fixed
            && !end.spec.source.origin.has_backpressure(),
        on_error: end.config.on_error,
        max_pending_per_peer: end.config.max_pending_per_peer.get(),
        max_pending: end.spec.max_pending_replies,
    });
    let sinks = spec.sinks.iter().map(|end| SinkRoute {
        route: end.spec.route.clone(),
        frames: end.config.layout.clone(),
        topic_encoding: end.config.topic_encoding,
        topic_separator: end.config.topic_separator,
        blocks_when_full: end.spec.source.origin.flow.is_queue() && !end.spec.accepts_loss(),
        feeds_wait: end.spec.checks_subscribers(),
        max_pending: end.spec.max_pending_replies,
    });
    SocketRoutes {
        sources: sources.collect(),
        sinks: sinks.collect(),
    }
}

/// Makes each handshake use the current password or secret key.
fn renewal(credential: Secret) -> RenewSecurity {
    RenewSecurity::new(move |security| match security {
        Security::PlainClient { password, .. } => {
            let current = credential.current_if(|text| text.len() <= MAX_PLAIN_BYTES);
            *password = Zeroizing::new(current.expose().into());
        }
        Security::CurveClient { secret, .. } | Security::CurveServer { secret, .. } => {
            let current = credential.current_if(|text| parse_key(text).is_some());
            if let Some(key) = parse_key(current.expose()) {
                *secret = CurveSecret::from_bytes(*key);
            }
        }
        Security::Null | Security::PlainServer(_) => {}
    })
}

fn secret_key(curve: &Curve) -> Result<CurveSecret, ComponentError> {
    let text = curve.secret_key.as_ref().map(|secret| secret.expose());
    Ok(CurveSecret::from_bytes(*required_key(text)?))
}

fn required_key(text: Option<&str>) -> Result<Zeroizing<[u8; 32]>, ComponentError> {
    let key = text.and_then(parse_key);
    key.ok_or_else(|| ComponentError::new("a CURVE key is missing or invalid"))
}

#[cfg(test)]
mod tests {
    use weida_engine::config::testing::section;

    use super::*;

    #[test]
    fn every_socket_uses_tcp_keepalive_instead_of_heartbeats() {
        for pattern in [
            "pub", "sub", "push", "pull", "req", "rep", "dealer", "router", "pair",
        ] {
            let table = section(&format!("pattern = {pattern:?}"));
            let options = socket_options(&table.parse(&mut Diagnostics::default()).unwrap());
            assert_eq!(options.heartbeat_ivl, Duration::ZERO, "{pattern}");
            assert_eq!(options.keepalive.enabled, Some(true));
        }
    }
}
