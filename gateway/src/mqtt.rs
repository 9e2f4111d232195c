//! The MQTT listeners of the process: the checked configuration in the adapter's own words, and the adapter's life.
//!
//! A listener, route, grant or limit is handed over as the check left it. What no key of the file says is fixed here, and
//! this is all of it:
//!
//! | Fixed | To | Why |
//! | --- | --- | --- |
//! | `per_ip_exempt_loopback` | yes | a local proxy or test is one address for everybody |
//! | `allow_plaintext_password` | yes | the check has refused a listener that may not have it |

pub(crate) mod brokers;

use std::borrow::Cow;
use std::sync::Arc;
use std::time::SystemTime;

use tokio_util::sync::CancellationToken;
use tracing::error;
use weida_bridge::metrics as names;
use weida_bridge::{Fabric, GatewayId, RouteId, Scope};
use weida_mqtt::config as mqtt;
use weida_mqtt::metrics::{Kind, ListenerMetrics, Sample};
use weida_mqtt::{BoundAddr, MqttAdapter, Renewer, SessionView, Stored};

use crate::config::valid::{self, ForeignEnd, MqttEnd, RouteConfig};
use crate::config::{Config, certificate_end};
use crate::drain::drain_of_adapters;
use crate::fabric::GatewayFabric;
use crate::logging::line;
use crate::sockets::Sockets;
use crate::state::{AdapterSample, Bound, SessionInfo, State, Value};

pub(crate) use brokers::Dialled;

/// What was there before the process.
#[derive(Debug)]
pub(crate) struct Before<'a> {
    /// Sessions and what they are owed.
    pub(crate) kept: Option<Stored>,
    /// Sockets that listen already.
    pub(crate) sockets: &'a mut Sockets,
}

/// Binds and serves every MQTT listener in `adapters`; one that ends by itself cancels `failed`.
///
/// # Errors
/// What the adapter refuses, or the address that cannot be bound, in one line.
pub(crate) async fn serve(
    config: &Config,
    fabric: &Arc<GatewayFabric>,
    own: GatewayId,
    state: &Arc<State>,
    adapters: &mut Scope,
    failed: &CancellationToken,
    before: Before<'_>,
) -> Result<(Vec<Bound>, Option<Renewer>), String> {
    let Before { kept, sockets } = before;
    if config.mqtt_listeners().next().is_none() {
        return Ok((Vec::new(), None));
    }
    let seam: Arc<dyn Fabric> = Arc::clone(fabric) as Arc<dyn Fabric>;
    let translated = translate(config, own)?;
    let adapter = match kept {
        Some(kept) => MqttAdapter::with_store(translated, seam, kept),
        None => MqttAdapter::new(translated, seam),
    };
    let adapter = adapter.map_err(|refused| line(&refused))?;
    let control = adapter.control();
    let renewer = adapter.renewer();
    if let Some(kept) = adapter.store_metrics() {
        state.add_adapter(move || {
            let of = |name: &str, value| AdapterSample {
                name: format!("{}mqtt_store_{name}", names::PREFIX).into(),
                labels: Vec::new(),
                value,
            };
            vec![
                of("commit_seconds", Value::from(&kept.commits)),
                of("batch_size", Value::from(&kept.rows)),
            ]
        });
    }
    let adapter = adapter.bind_with(|name| sockets.stream(name)).await;
    let adapter = adapter.map_err(|error| line(&error))?;
    let addresses = adapter.local_addrs();
    let keeping = control.clone();
    state.set_keeping(move || keeping.is_keeping());
    let listed = control.clone();
    state.add_sessions(move || listed.list().into_iter().map(session).collect());
    state.add_end_sessions(move |number, purge| control.end_one(number, purge));
    let counters = renewer.clone();
    state.add_adapter(move || samples(&counters.metrics()));
    let (stop, failed) = (adapters.token().clone(), failed.clone());
    adapters.spawn(async move {
        let ended = adapter.run(stop.clone()).await;
        if let Err(error) = &ended {
            error!(code = "MQT001", err = %line(error), "MQTT listeners stopped unexpectedly");
        }
        if !stop.is_cancelled() {
            failed.cancel();
        }
    });
    Ok((bound(addresses), Some(renewer)))
}

/// A session as the pages show it.
fn session(view: SessionView) -> SessionInfo {
    SessionInfo {
        number: view.number,
        protocol: "mqtt".to_owned(),
        connected: view.listener.is_some(),
        listener: view.listener.map(|it| it.to_string()),
        unproved_id: view.client_id.to_string(),
        principal: view.principal.to_string(),
        address: view.address,
        tenant: None,
        for_seconds: view.ages.map(|(age, _)| age.as_secs()),
        silent_seconds: view.ages.map(|(_, silence)| silence.as_secs()),
        in_flight: view.in_flight as u64,
        filters: view.filters as u64,
        queued: view.queued as u64,
        queued_bytes: view.queued_bytes as u64,
    }
}

/// What MQTT counts before anything has happened.
pub(crate) fn first_samples(config: &Config) -> Vec<AdapterSample> {
    let listeners = config.mqtt_listeners();
    let listeners = listeners.map(|(name, _)| (Arc::clone(name), Arc::default()));
    let mut all = samples(&listeners.collect::<Vec<_>>());
    all.extend(brokers::first_samples(config));
    all
}

/// Listeners as the pages show them.
pub(crate) fn bound(addresses: Vec<BoundAddr>) -> Vec<Bound> {
    let each = addresses.into_iter().map(|bound| Bound {
        name: (*bound.listener).into(),
        protocol: "mqtt",
        address: bound.at,
    });
    each.collect()
}

/// When the certificates of TLS listeners end, as their files are now.
pub(crate) fn certificates(config: &Config) -> Vec<(Arc<str>, SystemTime)> {
    let ends = config.listen.iter().filter_map(|listen| {
        let end = certificate_end(&listen.tls()?.cert_file)?;
        Some((Arc::clone(&listen.name), end))
    });
    ends.collect()
}

/// What the adapter refuses of a configuration, without opening anything.
#[must_use]
pub fn refused(config: &Config) -> Vec<String> {
    if config.mqtt_listeners().next().is_none() {
        return Vec::new();
    }
    let refused = translate(config, GatewayId([0; 8])).map(|translated| translated.check());
    match refused {
        Ok(Ok(())) => Vec::new(),
        Ok(Err(error)) => error.refused.iter().map(ToString::to_string).collect(),
        Err(reason) => vec![reason],
    }
}

/// Every series of the listeners: the general ones and MQTT's own (`gateway.md` 6, `mqtt.md` 16).
fn samples(counters: &[(Arc<str>, Arc<ListenerMetrics>)]) -> Vec<AdapterSample> {
    let samples = counters
        .iter()
        .flat_map(|(listener, metrics)| metrics.snapshot(listener));
    let durations = counters.iter().flat_map(|(listener, metrics)| {
        let of = |name: Cow<'static, str>, durations| AdapterSample {
            name,
            labels: vec![("listener", listener.to_string().into())],
            value: Value::from(durations),
        };
        let logins = format!("{}mqtt_auth_seconds", names::PREFIX);
        [
            of(names::LISTENER_HANDSHAKE.name.into(), &metrics.handshakes),
            of(logins.into(), &metrics.logins),
        ]
    });
    samples.map(sample).chain(durations).collect()
}

#[expect(
    clippy::cast_precision_loss,
    reason = "gauges are read by people and alerts"
)]
fn sample(sample: Sample) -> AdapterSample {
    AdapterSample {
        value: match sample.kind {
            Kind::Counter => Value::Counter(sample.value),
            Kind::Gauge => Value::Gauge(sample.value as f64),
        },
        name: sample.name,
        labels: sample.labels,
    }
}

/// The configuration of the listeners, as the adapter spells it.
///
/// # Errors
/// What only the adapter could refuse, in one line.
pub(crate) fn translate(config: &Config, own: GatewayId) -> Result<mqtt::Config, String> {
    let mut ingress = Vec::new();
    let mut egress = Vec::new();
    for route in &config.routes {
        if let Some(ForeignEnd::Mqtt(end)) = route.from.foreign() {
            ingress.push(ingress_route(route, end)?);
        }
        if let Some(ForeignEnd::Mqtt(end)) = route.to.foreign() {
            egress.push(egress_route(route, end));
        }
    }
    let (limits, clients) = (&config.limits, &config.limits.clients);
    Ok(mqtt::Config {
        listeners: config
            .mqtt_listeners()
            .map(|(name, listen)| mqtt::ListenerConfig {
                tenant: config
                    .listener(name)
                    .and_then(|it| it.tenant.as_deref())
                    .map(Into::into),
                ..listener(name, listen)
            })
            .collect(),
        ingress,
        egress,
        grants: config
            .grants
            .iter()
            .filter(|grant| concerns(config, grant))
            .map(grant)
            .collect(),
        credentials: config
            .credentials
            .iter()
            .map(|credential| mqtt::CredentialFile {
                path: credential.file.clone(),
                tenant: credential.tenant.as_deref().map(Into::into),
            })
            .collect(),
        limits: mqtt::Limits {
            max_sessions: limits.max_sessions,
            max_connections_per_ip: limits.max_connections_per_ip,
            new_connections_per_second: limits.new_connections_per_second,
            per_ip_exempt_loopback: true,
            max_filters_per_session: limits.max_filters_per_session,
            max_filters_total: limits.max_filters_total,
            max_retained: limits.max_retained,
            max_retained_bytes: limits.max_retained_bytes,
            max_held_bytes: limits.max_held_bytes,
            max_meta_bytes: limits.max_meta_bytes,
            new_connections_per_second_per_ip: clients.new_connections_per_second_per_ip,
            max_handshakes: clients.max_handshakes,
            max_sessions_per_principal: clients.max_sessions_per_principal,
            max_filters_per_packet: clients.max_filters_per_packet,
            login_failures_per_ip: clients.login_failures_per_ip,
            login_failures_per_user: clients.login_failures_per_user,
            login_ban: clients.login_ban,
            auth_queue: clients.login_queue,
            takeovers_per_minute: clients.takeovers_per_minute,
            takeover_ban: clients.takeover_ban,
            max_finishing: clients.max_finishing,
            max_finishing_bytes: clients.max_finishing_bytes,
        },
        gateway_id: own.0,
        drain_timeout: drain_of_adapters(&config.gateway),
    })
}

fn listener(name: &str, listen: &valid::MqttListen) -> mqtt::ListenerConfig {
    mqtt::ListenerConfig {
        tls: listen.tls.as_ref().map(|tls| mqtt::TlsConfig {
            cert_file: tls.cert_file.clone(),
            key_file: tls.key_file.clone(),
            client_ca_file: tls.client_ca_file.clone(),
            client_crl_file: tls.client_crl_file.clone(),
            client_auth: tls.client_auth,
        }),
        websocket: listen.websocket.clone(),
        auth: listen.auth.clone(),
        group: (*listen.group).into(),
        routes_only: listen.routes_only,
        max_sessions: listen.max_sessions,
        max_message_bytes: listen.max_message_bytes,
        keep_alive_max: listen.keep_alive_max,
        keep_alive_zero: listen.keep_alive_zero,
        idle_max: listen.idle_max,
        proxy_from: listen.proxy_from.clone(),
        handshake_timeout: listen.handshake_timeout,
        legacy_refusal: listen.legacy_refusal,
        label_policy: listen.label_policy,
        // The check has refused what may not be: here it is either behind TLS, on loopback, or spelled out.
        allow_plaintext_password: true,
        queue: mqtt::QueueLimits {
            messages: listen.queue_messages,
            bytes: listen.queue_bytes,
            full: listen.queue_full,
            qos0_offline: listen.queue_qos0,
            cache: listen.queue_cache,
            write_buffer_bytes: listen.write_buffer,
        },
        queue_block_for: names(&listen.queue_block_for),
        session_expiry_max: listen.session_expiry_max,
        v3_session_expiry: listen.v3_session_expiry,
        anonymous_sessions: listen.anonymous_sessions,
        durable_sessions: listen.durable_sessions,
        qos2_transient_dedup: listen.qos2_transient_dedup,
        will_on_shutdown: listen.will_on_shutdown,
        max_qos: listen.max_qos,
        receive_maximum: listen.receive_maximum,
        max_inflight_out: listen.max_inflight_out,
        topic_alias_max: listen.topic_alias_max,
        max_topic_bytes: listen.max_topic_bytes,
        max_levels: listen.max_levels,
        max_client_id_bytes: listen.max_client_id_bytes,
        sys_topics: listen.sys_topics,
        response_information: listen.response_information,
        share_strategy: listen.share_strategy,
        reassign: listen.reassign,
        retain: listen.retain,
        check_retain_source: listen.check_retain_source,
        strict_utf8: listen.strict_utf8,
        validate_payload_utf8: listen.validate_payload_utf8,
        qos0_refusal: listen.qos0_refusal,
        qos0_block: listen.qos0_block,
        write_stall: listen.write_stall,
        auth_cache: listen.auth_cache,
        ..mqtt::ListenerConfig::new(name, listen.bind.clone())
    }
}

fn ingress_route(route: &RouteConfig, end: &MqttEnd) -> Result<mqtt::IngressRoute, String> {
    let wanted = end.filter.as_deref().unwrap_or("#");
    let filter = mqtt::TopicFilter::parse(wanted)
        .map_err(|error| at(&route.route.id, &format!("filter {wanted:?}: {error}")))?;
    Ok(mqtt::IngressRoute {
        qos_cap: end.qos,
        ..mqtt::IngressRoute::new(route.route.clone(), &end.listen, filter)
    })
}

fn egress_route(route: &RouteConfig, end: &MqttEnd) -> mqtt::EgressRoute {
    mqtt::EgressRoute {
        qos: end.qos,
        retain: end.retain,
        reply: end.reply.unwrap_or(mqtt::ReplyMode::ResponseTopic),
        ..mqtt::EgressRoute::new(route.sink_route(), &end.listen)
    }
}

fn at(route: &RouteId, what: &str) -> String {
    format!("route {route}: {what}")
}

/// Whether a grant may hold on an MQTT listener; one of a weida listener speaks of paths, which are no filters.
fn concerns(config: &Config, grant: &valid::Grant) -> bool {
    config
        .mqtt_listeners()
        .any(|(name, _)| grant.holds_on(name))
}

fn grant(grant: &valid::Grant) -> mqtt::Grant {
    // The check knows every pattern as good on one of the grant's listeners: one that is a weida path and no filter names no topic here.
    let filters = |allowed: &[valid::Allow]| -> Vec<mqtt::GrantFilter> {
        let parsed = allowed
            .iter()
            .map(|allow| mqtt::GrantFilter::parse(allow.as_str()));
        parsed.filter_map(Result::ok).collect()
    };
    mqtt::Grant {
        who: names(&grant.who),
        listen: grant.listen.as_deref().map(Into::into),
        publish: filters(&grant.publish),
        deny_publish: filters(&grant.deny_publish),
        subscribe: filters(&grant.subscribe),
        deny_subscribe: filters(&grant.deny_subscribe),
        retain: grant.retain.as_deref().map(filters),
        will: grant.will.as_deref().map(filters),
        client_id: grant
            .client_id
            .as_ref()
            .map(|ids| ids.iter().map(|id| mqtt::Glob::new(id)).collect()),
        rate: grant.rate.map(|rate| mqtt::PublishRate {
            messages_per_second: rate.messages_per_second.unwrap_or(0),
            bytes_per_second: rate.bytes_per_second.unwrap_or(0),
            hard: rate.hard,
        }),
        ordered: grant.ordered,
    }
}

fn names(who_all: &[valid::Who]) -> Vec<mqtt::Who> {
    let names = who_all.iter().filter_map(who);
    names.map(|text| mqtt::Who::new(&text)).collect()
}

/// The principals a `who` names, as the adapter spells them; a weida peer is none.
fn who(who: &valid::Who) -> Option<String> {
    let text = |class: &str, glob: &valid::Glob| {
        let (text, prefix) = glob.parts();
        format!("{class}:{text}{}", if prefix { "*" } else { "" })
    };
    match who {
        valid::Who::User(glob) => Some(text("user", glob)),
        valid::Who::Cert(glob) => Some(text("cert", glob)),
        valid::Who::CertSubject(glob) => Some(text("cert-subject", glob)),
        valid::Who::Uid(uid) => Some(format!("uid:{uid}")),
        valid::Who::Anonymous => Some("anonymous".to_owned()),
        valid::Who::Peer(_) | valid::Who::AnyPeer | valid::Who::CurveKey { .. } => None,
    }
}
