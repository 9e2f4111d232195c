//! The adapter for MQTT listeners. One [`MqttServer`] serves all of them.

mod abandoned;
mod validate;

use std::cmp::Reverse;
use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use tracing::{error, warn};
use weida_engine::access::acl::StoredPublish;
use weida_engine::access::auth::{DEFAULT_MAX_SESSIONS, PrincipalKind};
use weida_engine::adapter::{
    ClientSession, ComponentError, ComponentSpec, EndContext, Exchange, GatewaySettings, GraphNode,
    Incident, IncidentKind, Instance, InstanceCaps, PreparedReload, Receiver, Reload, ReloadPlan,
    Reloadable, SinkCaps, SourceCaps, Task, WatchedCounter,
};
use weida_engine::config::{Diagnostics, KIB, ListenerConfig};
use weida_engine::{Adapter, BoxFuture, Component, ComponentContext, Level};

use crate::config::{
    AclFilter, AuthMethod, Bind, Config, DEFAULT_MAX_MESSAGE_BYTES, EgressRoute, FixedLimits,
    IngressRoute, Listener, ListenerOptions, ListenerSourceConfig, ParsedAclRule, SessionExpiry,
    SinkConfig, filter,
};
use crate::{MqttServer, PreparedConfig, metrics};

/// Memory per session that `limits.max_held_bytes` does not count: its task, tables and small
/// buffers.
const SESSION_BYTES: u64 = 48 * KIB;
/// The additional memory of a TLS connection, which buffers whole records in both directions.
const TLS_BYTES: u64 = 48 * KIB;

/// The adapter for a `[[listener]]` with `protocol = "mqtt"`.
#[derive(Debug)]
pub struct MqttListener;

impl Adapter for MqttListener {
    const PROTOCOL: &'static str = "mqtt";
    const TITLE: &'static str = "MQTT";
    const SHARED: bool = true;
    const ACL_KEYS: &'static [&'static str] = &["client_id", "retain", "will", "rate", "ordered"];
    const WATCHED: &'static [WatchedCounter] = &[
        WatchedCounter {
            metric: metrics::PUBLISH,
            labels: &[("dir", "ingress"), ("result", "no_subscriber")],
            except: None,
            log: |listener, messages| {
                warn!(
                    code = "MQT002",
                    listener, messages, "published messages matched no route or subscriber"
                );
            },
        },
        WatchedCounter {
            metric: metrics::QUEUE_DROPPED,
            labels: &[],
            // By default, a session keeps no QoS 0 messages while its client is offline.
            except: Some(("policy", "qos0-away")),
            log: |listener, copies| {
                warn!(
                    code = "MQT003",
                    listener, copies, "dropped messages for a slow MQTT client"
                );
            },
        },
    ];

    type Role = ListenerConfig;
    type Options = ListenerOptions;
    type Source = ListenerSourceConfig;
    type Sink = SinkConfig;
    type Component = MqttServer;

    fn check_instance(
        instance: &mut Instance<Self>,
        settings: &GatewaySettings,
        out: &mut Diagnostics,
    ) -> InstanceCaps {
        let bind = Bind::check(&instance.common.bind, true, &instance.section, out);
        // Write the parsed address back, because it has the resolved path of a Unix socket.
        instance.common.bind = Vec::from_iter(bind.iter().map(Bind::to_string)).into();
        validate::listener(instance, settings, out);
        let kinds = instance.common.auth.iter().flat_map(|method| match method {
            AuthMethod::Password | AuthMethod::Jwt | AuthMethod::Http | AuthMethod::Scram => {
                &[PrincipalKind::User][..]
            }
            AuthMethod::ClientCert => &[PrincipalKind::Cert, PrincipalKind::CertSubject],
            AuthMethod::UnixPeer => &[PrincipalKind::Uid],
            AuthMethod::Anonymous => &[PrincipalKind::Anonymous],
        });
        InstanceCaps {
            addresses: bind.into_iter().collect(),
            principals: kinds.copied().collect(),
            default_max_sessions: Some(DEFAULT_MAX_SESSIONS),
            default_max_message_bytes: Some(DEFAULT_MAX_MESSAGE_BYTES),
            ..InstanceCaps::default()
        }
    }

    fn may_replay(_: Option<&Self::Source>, publish: StoredPublish<'_>) -> bool {
        publish.may_route(&super::MQTT, crate::broker::acl::matches_name)
    }

    fn check_acl_pattern(pattern: &str) -> Result<(), ComponentError> {
        AclFilter::parse(pattern).map(drop).map_err(|error| {
            ComponentError::new(format!("{pattern:?} is not a valid MQTT filter: {error}"))
                .with_help(filter::help_for_invalid(pattern))
        })
    }

    fn source_exchange(_: &ListenerSourceConfig, _: &EndContext<'_, Self>) -> Exchange {
        Exchange::Either
    }

    fn sink_exchange(sink: &SinkConfig, _: &EndContext<'_, Self>) -> Exchange {
        super::sink_exchange(sink)
    }

    fn source_caps(
        source: &mut ListenerSourceConfig,
        cx: &EndContext<'_, Self>,
        out: &mut Diagnostics,
    ) -> SourceCaps {
        let share_help = "remove `$share/GROUP/`; a route receives every matching message";
        let filters = filter::check_all(&source.topic, cx.section, share_help, out);
        validate::filter_limits(source, cx, out);
        let has_login = |method| !matches!(method, &AuthMethod::Anonymous | &AuthMethod::UnixPeer);
        let mut caps = super::source_caps(filters, source.qos.as_u8());
        caps.node = graph_node(cx.instance());
        caps.origin.senders.has_user_names = cx.instance().common.auth.iter().any(has_login);
        caps
    }

    fn sink_caps(
        sink: &mut SinkConfig,
        cx: &EndContext<'_, Self>,
        out: &mut Diagnostics,
    ) -> SinkCaps {
        validate::sink_features(sink, cx, out);
        let mut caps = super::sink_caps(sink);
        caps.node = graph_node(cx.instance());
        if caps.handover.reliable.is_yes() {
            // The queues of persistent sessions are in the store.
            caps.handover.receiver = Receiver::Store;
            caps.handover.max_ack = (Level::Stored, "an MQTT client only acknowledges the packet");
        }
        caps
    }

    fn receive_same_messages(one: &ListenerSourceConfig, other: &ListenerSourceConfig) -> bool {
        one.topic.has_same_items(&other.topic) && one.qos == other.qos
    }

    fn validate(specs: &mut [ComponentSpec<Self>], out: &mut Diagnostics) {
        for spec in specs {
            validate::groups(spec, out);
            validate::acl(&spec.acl, out);
            validate::message_sizes(spec, out);
        }
    }

    fn max_memory(spec: &ComponentSpec<Self>) -> u64 {
        let limits = &spec.settings.limits;
        let mut listeners = Vec::from_iter(spec.instances.iter().map(|instance| &instance.common));
        // The worst case has as many TLS sessions as possible.
        listeners.sort_by_key(|listener| Reverse(listener.tls.is_some()));
        let mut sessions_left = limits.max_sessions.as_u64();
        // Large packets may take as much as the queues and buffers.
        let mut total = 2 * limits.max_held_bytes.as_u64() + limits.max_retained_bytes.as_u64();
        for listener in listeners {
            let configured = listener.max_sessions.map(|count| count.as_u64());
            let sessions = configured.unwrap_or(sessions_left).min(sessions_left);
            sessions_left -= sessions;
            total += sessions * SESSION_BYTES;
            if listener.tls.is_some() {
                total += sessions * TLS_BYTES;
            }
        }
        // Only the free memory bounds the indexes of stored queues.
        let mut expiries = spec
            .instances
            .iter()
            .map(|instance| instance.options.session_expiry_max);
        if expiries.any(|expiry| expiry != Some(SessionExpiry::ZERO)) {
            total = total.max(limits.session_memory as u64);
        }
        total
    }

    async fn build(
        spec: &ComponentSpec<Self>,
        cx: ComponentContext,
    ) -> Result<(MqttServer, Task), ComponentError> {
        let (server, task) = MqttServer::new(&server_config(spec), &cx).await?;
        let task = Task::new(async move |shutdown| {
            let result = Box::pin(task.run(shutdown)).await;
            result.map(drop).map_err(|error| {
                let error = ComponentError::from(error);
                error!(code = "MQT001", err = %error, "MQTT listeners stopped unexpectedly");
                error
            })
        });
        Ok((server, task))
    }
}

impl Reloadable<MqttListener> for MqttServer {
    fn plan_reload(&self, plan: &mut ReloadPlan<'_, MqttListener>) -> Reload {
        // A running sink has a copy of these settings of its listener, so its route must be rebuilt
        // if they change.
        let settings = |spec: &ComponentSpec<MqttListener>, name: &str| {
            let mut listeners = spec.instances.iter();
            let found = listeners.find(|listener| *listener.name == *name)?;
            Some((found.common.max_message_bytes, found.options.mqtt.retain))
        };
        for sink in &plan.next.sinks {
            if settings(plan.current, &sink.instance) != settings(plan.next, &sink.instance) {
                plan.recreated_routes.insert(sink.spec.route.id.clone());
            }
        }
        Reload::InPlace
    }

    async fn prepare_reload(
        &self,
        plan: &ReloadPlan<'_, MqttListener>,
        cx: ComponentContext,
    ) -> Result<Option<Box<dyn PreparedReload>>, ComponentError> {
        Ok(Some(Box::new(
            self.prepare(&server_config(plan.next), &cx)?,
        )))
    }
}

impl Component for MqttServer {
    fn local_addresses(&self) -> Vec<(Arc<str>, Bind)> {
        self.addresses()
    }

    fn sessions(&self) -> Vec<ClientSession> {
        self.session_table().list()
    }

    fn subscriptions(&self, number: u64) -> Vec<String> {
        self.session_table().subscriptions(number)
    }

    fn end_session(&self, number: u64, purge: bool) -> bool {
        self.session_table().kill(number, purge)
    }

    fn delete_absent_sessions(&self, numbers: &HashSet<u64>, absence: Duration) -> usize {
        self.session_table().delete_absent(numbers, absence)
    }

    fn take_unmatched_topics(&self) -> Vec<(Arc<str>, HashSet<Box<str>>)> {
        let listeners = self.metrics().into_iter();
        let topics = listeners.map(|(name, metrics)| (name, metrics.unmatched_topics.take()));
        topics.collect()
    }

    fn is_persisting(&self) -> bool {
        self.session_table().journal().health() != crate::broker::session::StoreHealth::Failing
    }

    fn before_drain(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.report_shutdown())
    }

    fn messages_served(&self, listener: &str) -> Option<u64> {
        let mut listeners = self.metrics().into_iter();
        let (_, metrics) = listeners.find(|(name, _)| **name == *listener)?;
        Some(metrics.messages_served())
    }

    fn incidents(&self) -> Vec<Incident> {
        let listeners = self.metrics().into_iter();
        let incidents = listeners.flat_map(|(listener, metrics)| {
            let overflows = metrics.queue_overflows();
            let missed = overflows + metrics.qos0_dropped.get();
            let name = metrics.slow_subscriber.name();
            let mut slow =
                Incident::slow_subscriber(Arc::clone(&listener), name.as_deref(), missed);
            if overflows > 0 {
                let limits = "see `mqtt.queue_bytes` and `mqtt.queue_messages`, or for a stored \
                              session `store.max_bytes` and `limits.memory_high`";
                slow.message = slow.message.map_text(|text| format!("{text}; {limits}"));
            }
            let evicted = Incident {
                kind: IncidentKind::SessionsEvicted,
                subject: Arc::clone(&listener),
                message: metrics.last_eviction.lock().clone(),
                count: metrics.evictions.load(Relaxed),
            };
            [slow, evicted, metrics.id_conflicts.incident(listener)]
        });
        let abandoned = abandoned::incidents(self.session_table());
        incidents.chain(abandoned).collect()
    }
}

impl PreparedReload for PreparedConfig {
    fn commit(self: Box<Self>) -> BoxFuture<'static, ()> {
        Box::pin(self.apply())
    }
}

/// Returns the loop-detection graph node of the listener's group.
fn graph_node(listener: &Instance<MqttListener>) -> GraphNode {
    GraphNode::Local(format!("mqtt:{}", listener.options.mqtt.group))
}

fn server_config(spec: &ComponentSpec<MqttListener>) -> Config {
    let listeners = spec.instances.iter().filter_map(|instance| {
        Some(Listener {
            name: instance.name.clone(),
            bind: instance.common.bind.first()?.parse().ok()?,
            common: instance.common.clone(),
            options: instance.options.clone(),
        })
    });
    let ingress = spec.sources.iter().map(|source| IngressRoute {
        route: source.spec.route.clone(),
        listener: source.instance.clone(),
        filters: filter::parse_all(&source.config.topic, None),
        qos_cap: source.config.qos.as_u8(),
    });
    let egress = spec.sinks.iter().map(|sink| EgressRoute {
        route: sink.spec.sink_route(),
        listener: sink.instance.clone(),
        to: sink.config.clone(),
    });
    Config {
        listeners: listeners.collect(),
        ingress: ingress.collect(),
        egress: egress.collect(),
        acl: spec.acl.iter().map(ParsedAclRule::from).collect(),
        limits: spec.settings.limits.clone(),
        fixed: FixedLimits::default(),
        stores_all_wills: spec.settings.cluster_lease.is_some(),
        drain_timeout: spec.settings.drain_timeout,
    }
}
