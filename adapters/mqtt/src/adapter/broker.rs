//! The adapter for external MQTT brokers. Each has its own [`MqttClient`].

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use tracing::error;
use weida_engine::adapter::setup::BrokerSetup;
use weida_engine::adapter::{
    Acks, ComponentError, ComponentSpec, DeadLetterOverflow, EndContext, Exchange, Flow,
    GatewaySettings, GraphNode, Incident, IncidentKind, Instance, InstanceCaps, PreparedReload,
    ProbeResult, ReadAhead, Reload, ReloadPlan, Reloadable, RouteSpec, SinkCaps, SourceCaps,
    Support, Task,
};
use weida_engine::config::{BrokerConfig, Diagnostics, Section};
use weida_engine::{
    Adapter, Component, ComponentContext, DeliveryClass, OverlapIndex, RouteId, report,
};
use weida_net::{BrokerUrl, check};

use crate::client::{self, Broker, BrokerSink, BrokerSource, ClientConfig, MqttClient, URLS};
use crate::codec::{ClientId, TopicFilter, TopicName, UserName};
use crate::config::{BrokerOptions, BrokerSourceConfig, QosCap, SinkConfig, filter};
use crate::routes::client::negotiate;

const NOT_CONNECTED: &str = "the broker was not reached yet";

/// The adapter for a `[[broker]]` with an `mqtt://` or `mqtts://` URL.
#[derive(Debug)]
pub struct MqttBroker;

impl Adapter for MqttBroker {
    const PROTOCOL: &'static str = "mqtt";
    const TITLE: &'static str = "MQTT";
    const SCHEMES: &'static [&'static str] = &[URLS.plain_scheme, URLS.tls_scheme, "ws", "wss"];
    const SETUP: Option<&'static BrokerSetup> = Some(&crate::setup::SETUP);
    const NOT_PROBED: Option<&'static str> =
        Some("the client ID, and the permissions to subscribe and publish");

    type Role = BrokerConfig;
    type Options = BrokerOptions;
    type Source = BrokerSourceConfig;
    type Sink = SinkConfig;
    type Component = MqttClient;

    fn check_instance(
        instance: &mut Instance<Self>,
        _: &GatewaySettings,
        out: &mut Diagnostics,
    ) -> InstanceCaps {
        let common = &instance.common;
        let mqtt = &instance.options.mqtt;
        let section = &instance.section;
        check::broker(&URLS, common, common.password.is_some(), section, out);
        let mut reject = |key: &str, help: &str| {
            report!(out, error "E035" at section.value(key),
                "the value of `{key}` is not valid in an MQTT packet"; help: "{help}");
        };
        if let Some(Err(_)) = common.username.as_deref().map(UserName::parse) {
            reject("username", "use at most 65535 bytes, without NUL");
        }
        if let Some(id) = &mqtt.client_id
            && (id.is_empty() || ClientId::parse(id).is_err())
        {
            reject("mqtt.client_id", "use 1 to 65535 bytes, without NUL");
        }
        for (key, topic) in [
            ("mqtt.availability", &mqtt.availability),
            ("mqtt.notification_topic", &mqtt.notification_topic),
        ] {
            if let Some(Err(_)) = topic.as_deref().map(TopicName::parse) {
                reject(
                    key,
                    "use a topic without `+` and `#`, such as \"gateway/status\"",
                );
            }
        }
        let notifies = (mqtt.notifications).unwrap_or_else(|| mqtt.notification_topic.is_some());
        if notifies && mqtt.availability.is_some() {
            report!(out, error "E035" at section.key("mqtt.availability"),
                "`mqtt.availability` and notifications both need the connection's only will";
                help: "remove `mqtt.availability`, or set `mqtt.notifications = false`");
        }
        let is_v311 = mqtt.version.name_before_5().is_some();
        let cause = match mqtt.version.name_before_5() {
            Some(version) => format!("version = \"{version}\""),
            None => "clean_start = true".to_owned(),
        };
        // A bridge does not get its own messages back either.
        let lacks_no_local = mqtt.no_local && mqtt.bridge != Some(true);
        for (key, is_unused, is_disobeyed) in [
            ("mqtt.session_expiry", is_v311 || mqtt.clean_start, true),
            ("mqtt.no_local", is_v311, lacks_no_local),
            ("mqtt.follow_redirect", is_v311, false),
        ] {
            if !is_unused || !section.has(key) {
                continue;
            }
            if is_disobeyed {
                report!(out, error "E041" at section.key(key),
                    "`{key}` cannot be obeyed with `{cause}`"; help: "remove `{key}`");
            } else {
                report!(out, warning "W015" at section.key(key),
                    "`{key}` has no effect with `{cause}`"; help: "remove `{key}`");
            }
        }
        // [MQTT-3.1.2-22]
        if is_v311 && section.has("password") && !section.has("username") {
            report!(out, error "E009" at section.location(),
                "with `{cause}`, a password needs a user name"; help: "add `username`");
        }
        // It would be rounded to zero, which turns pings off.
        if (1..1000).contains(&mqtt.keep_alive.get().as_millis()) {
            report!(out, error "E007" at section.value("mqtt.keep_alive"),
                "MQTT counts `keep_alive` in whole seconds"; help: "write `keep_alive = \"1s\"`");
        }
        InstanceCaps::default()
    }

    fn source_exchange(_: &BrokerSourceConfig, _: &EndContext<'_, Self>) -> Exchange {
        Exchange::Either
    }

    fn sink_exchange(sink: &SinkConfig, _: &EndContext<'_, Self>) -> Exchange {
        super::sink_exchange(sink)
    }

    fn source_caps(
        source: &mut BrokerSourceConfig,
        cx: &EndContext<'_, Self>,
        out: &mut Diagnostics,
    ) -> SourceCaps {
        check_requests(cx, out);
        let share_help = "remove `$share/GROUP/` from the filter, and add `shared = \"GROUP\"`";
        let filters = filter::check_all(&source.topic, cx.section, share_help, out);
        if let Some(group) = &source.shared {
            check_shared(group, &filters, cx.section, out);
        }
        let mut caps = SourceCaps {
            node: GraphNode::Broker(cx.instance().name.to_string()),
            read_ahead: ReadAhead::BytesWithinShare,
            ..super::source_caps(filters, source.qos.as_u8())
        };
        caps.origin.flow = Flow::Discards;
        // Evict dead letters instead of pausing the route. The routes share a connection, so a
        // pause would make the broker discard messages for all of them.
        caps.origin.dead_letter_overflow = DeadLetterOverflow::EvictLargestTopic;
        caps.texts.initial_status = Some(NOT_CONNECTED);
        caps.texts.reads_whole = Some("MQTT message");
        if cx.instance().options.mqtt.clean_start && caps.origin.acks.is_yes() {
            let reason = "with `clean_start`, the broker discards queued messages at every connect";
            caps.origin.acks = Acks::Once(reason);
        }
        caps
    }

    fn sink_caps(
        sink: &mut SinkConfig,
        cx: &EndContext<'_, Self>,
        out: &mut Diagnostics,
    ) -> SinkCaps {
        check_requests(cx, out);
        let mut caps = super::sink_caps(sink);
        caps.node = GraphNode::Broker(cx.instance().name.to_string());
        caps.texts.initial_status = Some(NOT_CONNECTED);
        if caps.handover.reliable.is_yes() {
            caps.handover.max_ack.1 = "an MQTT broker only acknowledges the packet";
        }
        let mqtt = &cx.instance().options.mqtt;
        if mqtt.version.name_before_5().is_some() {
            caps.names_senders = Support::No("MQTT has no user properties before version 5");
        }
        caps
    }

    fn receive_same_messages(one: &BrokerSourceConfig, other: &BrokerSourceConfig) -> bool {
        let is_shared = one.shared.is_some() || other.shared.is_some();
        one.topic.has_same_items(&other.topic) && one.qos == other.qos && !is_shared
    }

    fn validate(specs: &mut [ComponentSpec<Self>], out: &mut Diagnostics) {
        for spec in &*specs {
            let version = spec.instance().options.mqtt.version.name_before_5();
            for sink in &spec.sinks {
                if let Some(version) = version {
                    let setting = format!("mqtt.version = \"{version}\"");
                    sink.reject_on_unroutable(&setting, out);
                } else if sink.config.qos.get() == 0 {
                    sink.reject_on_unroutable("qos = 0", out);
                }
            }
        }
        let mut servers = HashSet::new();
        let brokers = specs.iter_mut().flat_map(|spec| &mut spec.instances);
        for broker in brokers.filter(|broker| broker.options.mqtt.client_id.is_none()) {
            let urls = urls(&broker.common);
            broker.options.shares_server = urls.iter().any(|url| servers.contains(url));
            servers.extend(urls);
        }
    }

    fn same_settings(_: &GatewaySettings, _: &GatewaySettings) -> bool {
        true
    }

    async fn build(
        spec: &ComponentSpec<Self>,
        cx: ComponentContext,
    ) -> Result<(MqttClient, Task), ComponentError> {
        let (client, task) = MqttClient::new(&config(spec), &cx).await?;
        let broker = Arc::clone(&spec.instance().name);
        let task = Task::new(async move |shutdown| {
            task.run(shutdown).await.map_err(|error| {
                let error = ComponentError::from(error);
                error!(code = "MQT004", %broker, err = %error, "MQTT client stopped unexpectedly");
                error
            })
        });
        Ok((client, task))
    }

    async fn probe(spec: &ComponentSpec<Self>) -> Vec<ProbeResult> {
        let result = Box::pin(client::probe(&broker(spec.instance()))).await;
        let mut routes = Vec::new();
        if let Ok((_, granted)) = &result {
            let config = config(spec);
            let may_lower_qos = config.broker.mqtt().qos_cap == QosCap::Lower;
            routes.extend(config.sinks.iter().filter_map(|sink| {
                let reason = negotiate(sink, granted, may_lower_qos).err()?;
                Some(ProbeResult {
                    route: Some(sink.route.name.clone()),
                    result: Err(ComponentError::from_reason(&reason)),
                })
            }));
        }
        let connection = ProbeResult {
            route: None,
            result: result.map(|(version, _)| format!("connected, MQTT {version}")),
        };
        [vec![connection], routes].concat()
    }
}

impl Reloadable<MqttBroker> for MqttClient {
    fn plan_reload(&self, _: &mut ReloadPlan<'_, MqttBroker>) -> Reload {
        Reload::InPlace
    }

    async fn prepare_reload(
        &self,
        plan: &ReloadPlan<'_, MqttBroker>,
        cx: ComponentContext,
    ) -> Result<Option<Box<dyn PreparedReload>>, ComponentError> {
        if plan.is_unchanged() {
            return Ok(None);
        }
        let routes = plan.current.routes();
        let unchanged = routes.filter(|route| !plan.recreated_routes.contains(route));
        let unchanged: Vec<_> = unchanged.cloned().collect();
        let apply = self.prepare(&config(plan.next), &cx, &unchanged)?;
        Ok(Some(Box::new(apply)))
    }
}

impl Component for MqttClient {
    fn removed(&self, routes_moved: bool, next_routes: &[RouteId]) {
        self.leave_shared_subscriptions(next_routes);
        if routes_moved {
            self.abandon_in_flight();
        }
    }

    fn incidents(&self) -> Vec<Incident> {
        let stalled_for = self.metrics().shared_stall();
        let incident = stalled_for.map(|duration| Incident {
            kind: IncidentKind::SharedSessionStalled,
            subject: Arc::clone(&self.name),
            message: "several routes read one MQTT session, and all of them wait because one can \
                      neither deliver nor spool"
                .into(),
            count: duration.as_secs() + 1,
        });
        let conflicts = self.metrics().id_conflicts.incident(Arc::clone(&self.name));
        let denials = Incident {
            kind: IncidentKind::PublishDenied,
            subject: Arc::clone(&self.name),
            message:
                "the broker ended the connection with Not Authorized, as some do if they deny \
                      a message at QoS 0"
                    .into(),
            count: self.metrics().unnamed_denials.load(Relaxed),
        };
        incident.into_iter().chain([conflicts, denials]).collect()
    }
}

/// Rejects a request route at an MQTT 3.1.1 broker, which has no Response Topic.
fn check_requests(cx: &EndContext<'_, MqttBroker>, out: &mut Diagnostics) {
    let broker = cx.instance();
    if cx.scope.is_request
        && let Some(version) = broker.options.mqtt.version.name_before_5()
    {
        report!(out, error "E031" at cx.section.key("broker"),
            "requests need MQTT 5, but broker `{}` uses {version}", broker.name;
            help: "set `mqtt.version = \"5\"` for that broker, or use a one-way route");
    }
}

fn check_shared(group: &str, filters: &[String], section: &Section, out: &mut Diagnostics) {
    if group.contains('/') || TopicFilter::parse(&format!("$share/{group}/#")).is_err() {
        report!(out, error "E035" at section.value("shared"),
            "{group:?} is not a valid name for a shared subscription";
            help: "use 1 to 64 bytes without `/`, `+` and `#`");
    }
    // The broker chooses a group member for each filter separately. Two overlapping filters can
    // deliver one message to two members, and neither can detect the duplicate.
    for (index, later) in filters.iter().enumerate() {
        let mut earlier = filters[..index].iter();
        if let Some(first) = earlier.find(|first| crate::MQTT.rules().overlap(first, later)) {
            report!(out, error "E035" at section.item("topic", index),
                "{first:?} and {later:?} overlap, so the shared subscription would deliver some \
                 messages twice";
                help: "change the filters so that no topic matches both, or remove `shared`");
        }
    }
}

fn urls(config: &BrokerConfig) -> Vec<BrokerUrl> {
    let texts = config.url.iter();
    texts.filter_map(|text| URLS.parse(text).ok()).collect()
}

fn broker(instance: &Instance<MqttBroker>) -> Broker {
    Broker {
        reconnect: instance.common.reconnect.into(),
        common: instance.common.clone(),
        options: instance.options.clone(),
        ..Broker::new(&instance.name, urls(&instance.common))
    }
}

fn config(spec: &ComponentSpec<MqttBroker>) -> ClientConfig {
    let mut writers = OverlapIndex::default();
    for (index, sink) in spec.sinks.iter().enumerate() {
        sink.spec.route.index_writes(&mut writers, index);
    }
    let reads_sinks = |reader: &RouteSpec| {
        let route = &reader.route;
        route.any_writer(&writers, |index| {
            route.may_read(&spec.sinks[index].spec.route)
        })
    };
    let sources = spec.sources.iter().map(|source| BrokerSource {
        route: source.spec.source_route(),
        spills: source.spec.settings.spool.spills
            && spec.settings.store_is_durable
            && source.spec.source_route().delivery() == DeliveryClass::AtLeastOnce,
        needs_sink_session: needs_sink_session(&source.spec, spec) && reads_sinks(&source.spec),
        reads_sinks: reads_sinks(&source.spec),
        filters: widest(&filter::parse_all(
            &source.config.topic,
            source.config.shared.as_deref(),
        )),
        qos: source.config.qos.as_u8(),
        max_pending_replies: source.spec.max_pending_replies,
        is_two_way: source.spec.is_two_way,
    });
    let sinks = spec.sinks.iter().map(|sink| BrokerSink {
        route: sink.spec.sink_route(),
        to: sink.config.clone(),
        // A broker may have consumers that are not subscribers, such as a rule engine, so by
        // default its PUBACK is a delivery.
        needs_subscriber: sink.spec.checks_subscribers() && !sink.spec.carries_dead_letters(),
    });
    let mut broker = broker(spec.instance());
    // The bridge bit affects only subscriptions, and withholds the messages of a pipeline.
    let has_pipeline = spec.sources.iter().any(|reader| {
        let is_pipeline = |index: usize| is_pipeline(&spec.sinks[index].spec, &reader.spec);
        reader.spec.route.any_writer(&writers, is_pipeline)
    });
    let bridge = &mut broker.options.mqtt.bridge;
    bridge.get_or_insert(!spec.sources.is_empty() && !has_pipeline);
    ClientConfig {
        broker,
        sources: sources.collect(),
        sinks: sinks.collect(),
        drain_timeout: spec.settings.drain_timeout,
    }
}

/// Returns whether only the connection of the broker's sinks recognizes their messages, if `reader`
/// receives any. That applies to No Local, to MQTT 3.1.1, which has no properties for loop markers,
/// and to the retained values of a two-way bridge.
fn needs_sink_session(reader: &RouteSpec, spec: &ComponentSpec<MqttBroker>) -> bool {
    let mqtt = &spec.instance().options.mqtt;
    mqtt.version.name_before_5().is_some() || mqtt.no_local || reader.is_two_way
}

/// Returns whether `reader` may have to forward what `writer` publishes to the same broker. It does
/// not if it would only return the messages to where they came from.
fn is_pipeline(writer: &RouteSpec, reader: &RouteSpec) -> bool {
    let is_reverse = reader.sink.node.is_same_node(&writer.source.node)
        && reader.sink.node != reader.source.node
        && writer.route.may_read(&reader.route);
    !is_reverse
        && !reader.reverses.contains(&writer.route.id)
        && reader.route.may_read(&writer.route)
}

/// Returns the filters that no other contains. A broker may send a copy for each subscription.
fn widest(filters: &[TopicFilter]) -> Vec<TopicFilter> {
    let is_widest = |filter: &&TopicFilter| {
        let mut others = filters.iter();
        !others.any(|other| other.contains(filter) && !filter.contains(other))
    };
    filters.iter().filter(is_widest).cloned().collect()
}
