//! AMQP of the process: the checked configuration in the adapter's own words, and the lives of its two halves, which share a name and
//! nothing else: the client of existing 0-9-1 brokers, and the listeners for 1.0 clients. Existing 1.0 brokers are in `nodes`.

mod nodes;

use std::net::TcpListener;
use std::sync::Arc;

use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::error;
use weida_amqp::amqp10::config::{
    self as amqp10, AuthMethod, EgressRoute, IngressRoute, ListenerConfig, TlsConfig,
};
use weida_amqp::amqp10::{KeptLink, Listeners, Renewed, Termini};
use weida_amqp::amqp091::{BrokerMetrics, Connector, ConnectorConfig, ExchangeSink, QueueSource};
use weida_amqp::metrics::{Kind, Sample};
use weida_bridge::{Fabric, GatewayId};

use crate::config::Config;
use crate::config::valid::{
    self, AddressEnd, AmqpListen, Bind, ClientAuth, DeadLetterTo, ExchangeEnd, ForeignEnd,
    QueueEnd, RouteConfig, ServerTls,
};
use crate::drain::drain_of_adapters;
use crate::logging::line;
use crate::logins::{AllLogins, PasswordFiles};
use crate::place::{Address, Doors, Made, Plan, Run};
use crate::state::{AdapterSample, BrokerView, SessionInfo, State, Value};

/// Numbers of sessions below this are those of other protocols.
const FIRST_LINK: u64 = 1 << 40;

/// Every broker and every 1.0 listener of a configuration.
pub(crate) fn plans(
    config: &Config,
    logins: &AllLogins,
    termini: Option<&Arc<Termini>>,
    own: GatewayId,
) -> Vec<Plan> {
    let all = connector(config);
    let brokers = config.brokers.iter().filter(|it| it.amqp091().is_some());
    let brokers = brokers.map(|broker| {
        let mut one = all.clone();
        one.brokers.retain(|it| *it.name == *broker.name);
        one.sources.retain(|it| *it.broker == *broker.name);
        one.sinks.retain(|it| *it.broker == *broker.name);
        Plan {
            key: ("amqp091", Arc::clone(&broker.name)),
            told: format!("{one:?}"),
            dialled: Some(broker.required),
            at: Vec::new(),
            make: Box::new(move |seam| dials(one, seam)),
            in_place: None,
        }
    });
    let all = served(config);
    let listeners = config.amqp_listeners().map(|(name, listen)| {
        let mut one = all.clone();
        one.listeners.retain(|it| *it.name == **name);
        one.ingress.retain(|it| *it.listener == **name);
        one.egress.retain(|it| *it.listener == **name);
        // Those of other listeners and of other clients concern it not.
        one.grants.retain(|it| {
            let is_here = it.listen.as_ref().is_none_or(|at| **at == **name);
            is_here && !it.who.is_empty()
        });
        let told = format!("{one:?}");
        one.termini = termini.cloned();
        for listener in &mut one.listeners {
            if listener.auth.contains(&AuthMethod::Password) {
                listener.logins = Some(logins.at(config, name));
            }
        }
        let bind = listen.bind;
        let at = Address {
            name: name.to_string(),
            bind: Bind::Ip(bind),
            open: Box::new(move || match TcpListener::bind(bind) {
                Ok(socket) => Ok(Some(socket)),
                Err(error) => Err(format!("cannot listen on {bind}: {error}")),
            }),
        };
        Plan {
            key: ("amqp10", Arc::clone(name)),
            told,
            dialled: None,
            at: vec![at],
            make: Box::new(move |seam| serves(one, seam)),
            in_place: None,
        }
    });
    let nodes = nodes::plans(config, own);
    brokers.chain(listeners).chain(nodes).collect()
}

/// Shows the links of clients that outlive their connections among the sessions, and lets operators end those whose clients are away.
pub(crate) fn show_links(state: &State, termini: &Arc<Termini>) {
    let listed = Arc::clone(termini);
    state.add_sessions(move || listed.links().into_iter().map(session).collect());
    let ending = Arc::clone(termini);
    state.add_end_sessions(move |number, purge| {
        let link = number.checked_sub(FIRST_LINK).filter(|_| purge);
        link.map_or(0, |link| ending.end_one(link))
    });
}

fn session(link: KeptLink) -> SessionInfo {
    SessionInfo {
        number: FIRST_LINK + link.number,
        protocol: "amqp10".to_owned(),
        connected: link.is_attached,
        listener: Some(link.listener.into()),
        unproved_id: link.container_id.into(),
        principal: link.principal.into(),
        address: None,
        filters: 1,
        queued: link.messages,
        queued_bytes: link.bytes,
        ..SessionInfo::default()
    }
}

fn dials(config: ConnectorConfig, seam: Arc<dyn Fabric>) -> Result<Made, String> {
    let connector = Connector::new(config, seam).map_err(|refused| line(&refused))?;
    let Some((name, metrics)) = connector.metrics().pop() else {
        return Err("internal error: broker missing from the adapter configuration".to_owned());
    };
    let (counted, of) = (Arc::clone(&metrics), Arc::clone(&name));
    let run: Run = Box::new(move |stop: CancellationToken| {
        Box::pin(async move {
            if let Err(error) = connector.run(stop).await {
                error!(code = "AMQ001", err = %line(&error), "AMQP 0-9-1 connector stopped unexpectedly");
            }
        })
    });
    Ok(Made {
        view: Some(Arc::new(move |required| view(&name, &metrics, required))),
        samples: Arc::new(move || {
            let samples = counted.snapshot(&of, Instant::now());
            samples.into_iter().map(sample).collect()
        }),
        reconnect: None,
        reload: None,
        files: None,
        open: Box::new(move |_| Box::pin(async move { Ok(run) })),
    })
}

fn serves(config: amqp10::Config, seam: Arc<dyn Fabric>) -> Result<Made, String> {
    let listeners = Listeners::new(config, seam).map_err(|refused| line(&refused))?;
    let (counters, certificates) = (listeners.metrics(), listeners.certificates());
    Ok(Made {
        view: None,
        samples: Arc::new(move || {
            let each = counters.iter();
            let samples = each.flat_map(|(listener, metrics)| metrics.snapshot(listener));
            samples.map(sample).collect()
        }),
        reconnect: None,
        reload: None,
        files: Some(Arc::new(move || {
            let each = certificates.iter();
            let read = each.map(|it| it.read_again().map_err(|error| line(&error)));
            let read: Vec<_> = read.collect::<Result<_, _>>()?;
            Ok(Box::new(move || read.into_iter().for_each(Renewed::commit)))
        })),
        open: Box::new(move |doors| Box::pin(listen(listeners, doors))),
    })
}

async fn listen(listeners: Listeners, mut doors: Doors) -> Result<Run, String> {
    let bound = listeners.bind_with(|name| doors.take(name)).await;
    let bound = bound.map_err(|error| line(&error))?;
    Ok(Box::new(move |stop: CancellationToken| {
        Box::pin(async move {
            if let Err(error) = bound.run(stop).await {
                error!(code = "AMQ002", err = %line(&error), "AMQP listener stopped unexpectedly");
            }
        })
    }))
}

/// What the adapter refuses of a configuration, without opening anything.
#[must_use]
pub fn refused(config: &Config) -> Vec<String> {
    let mut reasons = Vec::new();
    if let Err(error) = connector(config).check() {
        reasons.extend(error.refused.iter().map(ToString::to_string));
    }
    if let Err(error) = nodes::connector(config).check() {
        reasons.extend(error.refused.iter().map(ToString::to_string));
    }
    if config.amqp_listeners().next().is_some() {
        let mut translated = served(config);
        for listener in &mut translated.listeners {
            listener.logins = Some(Arc::new(PasswordFiles::default()));
        }
        if let Err(error) = translated.check() {
            reasons.extend(error.refused.iter().map(ToString::to_string));
        }
    }
    reasons
}

fn view(name: &Arc<str>, metrics: &BrokerMetrics, required: bool) -> BrokerView {
    let status = metrics.status();
    BrokerView {
        name: Arc::clone(name),
        protocol: "amqp091",
        version: None,
        state: status.state.as_str(),
        reason: status.reason.map(Into::into),
        since: status.since,
        connects: metrics.connects.get(),
        in_flight: metrics.in_flight.get(),
        rtt: None,
        missing: required && metrics.connects.get() == 0,
    }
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

/// The brokers with their routes.
fn connector(config: &Config) -> ConnectorConfig {
    let (mut sources, mut sinks) = (Vec::new(), Vec::new());
    for route in &config.routes {
        if let Some(ForeignEnd::Queue(end)) = route.from.foreign() {
            sources.push(source(route, end));
        }
        if let Some(ForeignEnd::Exchange(end)) = route.to.foreign() {
            sinks.push(sink(config, route, end));
        }
    }
    let clients = config.brokers.iter().filter_map(|it| it.amqp091());
    ConnectorConfig {
        brokers: clients.map(|it| it.client.clone()).collect(),
        sources,
        sinks,
        drain_timeout: drain_of_adapters(&config.gateway),
    }
}

fn source(route: &RouteConfig, end: &QueueEnd) -> QueueSource {
    QueueSource {
        topology: (*end.topology).clone(),
        prefetch: end.prefetch,
        stream_offset: end.stream_offset,
        ..QueueSource::new(route.source_route(), &end.broker, &end.queue)
    }
}

fn sink(config: &Config, route: &RouteConfig, end: &ExchangeEnd) -> ExchangeSink {
    let mut brokers = config.brokers.iter();
    let broker = brokers.find(|it| it.name == end.broker);
    let client = broker.and_then(|it| it.amqp091());
    ExchangeSink {
        topology: (*end.topology).clone(),
        persistent: end.persistent,
        mandatory: end.mandatory,
        in_flight: u16::try_from(route.in_flight).unwrap_or(u16::MAX),
        stored: end.stores,
        set_user_id: client.is_some_and(|it| it.set_user_id),
        allow_cc: client.is_some_and(|it| it.allow_cc),
        reply: end.reply.clone(),
        ..ExchangeSink::new(route.sink_route(), &end.broker, &end.exchange)
    }
}

/// The listeners with their routes.
fn served(config: &Config) -> amqp10::Config {
    let (mut ingress, mut egress) = (Vec::new(), Vec::new());
    for route in &config.routes {
        if let Some(ForeignEnd::Address(end)) = route.from.foreign() {
            ingress.push(inlet(route, end));
        }
        if let Some(ForeignEnd::Address(end)) = route.to.foreign() {
            egress.push(EgressRoute {
                fans_out: end.fans_out,
                // What nobody takes there is its source's, which has to be waiting for the outcome.
                may_keep: !matches!(route.dead_letter.to, DeadLetterTo::Broker),
                ..EgressRoute::new(route.sink_route(), &end.listen, &end.address)
            });
        }
    }
    amqp10::Config {
        listeners: config
            .amqp_listeners()
            .map(|(name, listen)| listener(config, name, listen))
            .collect(),
        ingress,
        egress,
        grants: config.grants.iter().map(grant).collect(),
        drain_timeout: drain_of_adapters(&config.gateway),
        termini: None,
    }
}

fn inlet(route: &RouteConfig, end: &AddressEnd) -> IngressRoute {
    IngressRoute {
        credit: end.credit,
        default_topic: default_topic(route, &end.address),
        text_body: end.text_body,
        drop_meta: route.transform.drop_meta.clone(),
        ..IngressRoute::new(route.route.clone(), &end.listen, &end.address)
    }
}

/// Returns the topic for AMQP 1.0 messages without a subject. A destination that would reject an
/// empty topic gets the last segment of the address, which is usually the name of the queue.
fn default_topic(route: &RouteConfig, address: &str) -> Box<str> {
    let needs_topic = matches!(
        route.to.foreign(),
        Some(ForeignEnd::Mqtt(_) | ForeignEnd::Broker(_) | ForeignEnd::Nats(_))
    );
    let name = address.rsplit('/').next();
    let name = name.filter(|_| needs_topic && route.route.topic.is_identity());
    name.unwrap_or_default().into()
}

/// The files of a TLS listener, as the adapter reads them.
pub(crate) fn tls_files(tls: &ServerTls) -> TlsConfig {
    TlsConfig {
        cert_file: tls.cert_file.clone(),
        key_file: tls.key_file.clone(),
        client_ca_file: match tls.client_auth {
            ClientAuth::None => None,
            ClientAuth::Optional | ClientAuth::Required => tls.client_ca_file.clone(),
        },
        client_crl_file: tls.client_crl_file.clone(),
        require_client_cert: tls.client_auth == ClientAuth::Required,
    }
}

fn listener(config: &Config, name: &str, listen: &AmqpListen) -> ListenerConfig {
    let auth = listen.auth.iter().filter_map(|method| match method {
        valid::AuthMethod::ClientCert => Some(AuthMethod::ClientCert),
        valid::AuthMethod::Password => Some(AuthMethod::Password),
        valid::AuthMethod::Anonymous => Some(AuthMethod::Anonymous),
        // The check refuses the others here.
        _ => None,
    });
    ListenerConfig {
        tls: listen.tls.as_ref().map(tls_files),
        auth: auth.collect(),
        // The check has refused a listener that may not have them.
        allow_plaintext_password: true,
        container_id: listen.container_id.clone(),
        max_sessions: listen.max_sessions,
        max_connections_per_ip: config.limits.max_connections_per_ip,
        new_connections_per_second: config.limits.new_connections_per_second,
        max_connections_per_principal: listen.max_connections_per_principal,
        handshake_timeout: listen.handshake_timeout,
        idle_timeout: listen.idle_timeout,
        max_message_bytes: listen.max_message_bytes,
        max_frame_bytes: listen.max_frame_bytes,
        durable_terminus: listen.durable_terminus,
        anonymous_sessions: listen.anonymous_sessions,
        strict_terminus: listen.strict_terminus,
        anonymous_relay: listen.anonymous_relay,
        require_filters: listen.require_filters,
        disclose: listen.disclose,
        ..ListenerConfig::new(name, listen.bind)
    }
}

fn grant(grant: &valid::Grant) -> amqp10::Grant {
    let addresses = |allowed: &[valid::Allow]| {
        let texts = allowed.iter().map(|allow| allow.as_str().into());
        texts.collect()
    };
    amqp10::Grant {
        who: grant.who.iter().filter_map(who).collect(),
        listen: grant.listen.as_deref().map(Into::into),
        publish: addresses(&grant.publish),
        deny_publish: addresses(&grant.deny_publish),
        subscribe: addresses(&grant.subscribe),
        deny_subscribe: addresses(&grant.deny_subscribe),
    }
}

/// The AMQP clients that a `who` names, as the adapter spells them.
fn who(who: &valid::Who) -> Option<Box<str>> {
    let named = |class: &str, glob: &valid::Glob| {
        let (text, is_beginning) = glob.parts();
        let more = if is_beginning { "*" } else { "" };
        format!("{class}:{text}{more}").into()
    };
    match who {
        valid::Who::User(glob) => Some(named("user", glob)),
        valid::Who::Cert(glob) => Some(named("cert", glob)),
        valid::Who::CertSubject(glob) => Some(named("cert-subject", glob)),
        valid::Who::Anonymous => Some("anonymous".into()),
        valid::Who::CurveKey { .. }
        | valid::Who::Uid(_)
        | valid::Who::Peer(_)
        | valid::Who::AnyPeer => None,
    }
}
