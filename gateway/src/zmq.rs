//! The ZeroMQ sockets of the process: the checked configuration in the adapter's own words, and the adapter's life.
//!
//! Listeners and brokers are sockets alike; what differs is who has to prove something to whom.

use std::collections::BTreeSet;
use std::sync::Arc;

use tokio_util::sync::CancellationToken;
use tracing::error;
use weida_bridge::Fabric;
use weida_zmq::Security;
use weida_zmq::bridge::config::{
    Auth, Config as Adapter, EgressRoute, IngressRoute, Limits, Logins, Side, SocketConfig,
};
use weida_zmq::bridge::metrics::{Kind, Sample, SocketMetrics};
use weida_zmq::bridge::{Grant, Who, ZmqAdapter, listen_at};

use crate::config::Config;
use crate::config::settings::digest;
use crate::config::valid::{self, ForeignEnd, RouteConfig, ZmqAuth, ZmqSocket};
use crate::drain::drain_of_adapters;
use crate::logging::line;
use crate::logins::AllLogins;
use crate::place::{Address, Doors, InPlace, Made, Plan, Run};
use crate::state::{AdapterSample, BrokerView, Value};

/// Every ZeroMQ socket of a configuration.
pub(crate) fn plans(config: &Config, logins: &AllLogins) -> Vec<Plan> {
    let all = translate(config, logins);
    let listeners = config.zmq_listeners().map(|(name, listen)| {
        let secret = match &listen.auth {
            ZmqAuth::Curve { secret, allowed } => format!("{:?}{allowed:?}", secret.public()),
            ZmqAuth::Anonymous | ZmqAuth::Plain => String::new(),
        };
        let options = &listen.socket.options;
        let at = listen.socket.bind.iter().zip(&listen.at).map(|(name, at)| {
            let (endpoint, options) = (name.clone(), options.clone());
            Address {
                name: name.clone(),
                bind: at.clone(),
                open: Box::new(move || listen_at(&endpoint, &options).map_err(|it| line(&it))),
            }
        });
        plan(&all, name, secret, None, at.collect())
    });
    let brokers = config.brokers.iter().filter_map(|broker| {
        let proof = proof(&broker.zmq()?.options.security);
        let required = Some(broker.required);
        Some(plan(&all, &broker.name, proof, required, Vec::new()))
    });
    listeners.chain(brokers).collect()
}

fn plan(
    all: &Adapter,
    name: &Arc<str>,
    secret: String,
    dialled: Option<bool>,
    at: Vec<Address>,
) -> Plan {
    let mut one = alone(all, name);
    // Nobody is asked for one at a broker, and those of other listeners and of other clients concern it not.
    one.grants.retain(|it| {
        let is_here = it.listen.as_ref().is_none_or(|at| **at == **name);
        dialled.is_none() && is_here && !it.who.is_empty()
    });
    let fixed = (&one.sockets, &one.grants, one.limits, one.drain_timeout);
    let in_place = Some(InPlace {
        fixed: format!("{fixed:?}{secret}").into(),
        config: one.clone(),
    });
    Plan {
        key: ("zmq", Arc::clone(name)),
        told: format!("{one:?}{secret}"),
        dialled,
        at,
        make: Box::new(move |seam| make(one, seam)),
        in_place,
    }
}

/// What our sockets prove themselves with, which may stand in files.
pub(crate) fn secrets(config: &Config) -> impl Iterator<Item = &[u8]> {
    let listeners = config.zmq_listeners().filter_map(|(_, it)| match &it.auth {
        ZmqAuth::Curve { secret, .. } => Some(&secret.as_bytes()[..]),
        ZmqAuth::Anonymous | ZmqAuth::Plain => None,
    });
    let brokers = config.brokers.iter().filter_map(|it| it.zmq());
    let brokers = brokers.filter_map(|it| match &it.options.security {
        Security::PlainClient { password, .. } => Some(&password[..]),
        Security::CurveClient { secret, .. } => Some(&secret.as_bytes()[..]),
        _ => None,
    });
    listeners.chain(brokers)
}

/// Who may connect to each listener, as its `allowed_keys_file` said when the configuration was read.
pub(crate) fn admitted(config: &Config) -> impl Iterator<Item = &BTreeSet<valid::CurveKey>> {
    config.zmq_listeners().filter_map(|(_, it)| match &it.auth {
        ZmqAuth::Curve { allowed, .. } => allowed.as_ref(),
        ZmqAuth::Anonymous | ZmqAuth::Plain => None,
    })
}

/// What a broker's login is, without saying it.
fn proof(security: &Security) -> String {
    match security {
        Security::PlainClient { user, password } => format!("{user:?}{:?}", digest(password)),
        Security::CurveClient { secret, server } => format!("{:?}{server:?}", secret.public()),
        _ => String::new(),
    }
}

fn make(config: Adapter, seam: Arc<dyn Fabric>) -> Result<Made, String> {
    let adapter = ZmqAdapter::new(config, seam).map_err(|refused| line(&refused))?;
    let Some((name, metrics)) = adapter.metrics().pop() else {
        return Err("internal error: socket missing from the adapter configuration".to_owned());
    };
    let reload = adapter.reload_handle(&name);
    let (shown, counted) = ((Arc::clone(&name), Arc::clone(&metrics)), (name, metrics));
    Ok(Made {
        view: Some(Arc::new(move |required| view(&shown.0, &shown.1, required))),
        samples: Arc::new(move || {
            let samples = counted.1.snapshot(&counted.0);
            samples.into_iter().map(sample).collect()
        }),
        reconnect: None,
        files: None,
        reload,
        open: Box::new(move |doors| Box::pin(open(adapter, doors))),
    })
}

async fn open(adapter: ZmqAdapter, mut doors: Doors) -> Result<Run, String> {
    let bound = adapter.bind_with(|endpoint| doors.take(endpoint)).await;
    let bound = bound.map_err(|error| line(&error))?;
    Ok(Box::new(move |stop: CancellationToken| {
        Box::pin(async move {
            if let Err(error) = bound.run(stop).await {
                error!(code = "ZMQ001", err = %line(&error), "ZeroMQ socket stopped unexpectedly");
            }
        })
    }))
}

/// The part of a configuration that concerns one socket.
fn alone(config: &Adapter, socket: &str) -> Adapter {
    let mut one = config.clone();
    one.sockets.retain(|it| *it.name == *socket);
    one.ingress.retain(|it| *it.socket == *socket);
    one.egress.retain(|it| *it.socket == *socket);
    one
}

fn view(name: &Arc<str>, metrics: &SocketMetrics, required: bool) -> BrokerView {
    let status = metrics.status();
    BrokerView {
        name: Arc::clone(name),
        protocol: "zmq",
        version: None,
        state: status.state,
        reason: status.reason.map(Into::into),
        since: status.since,
        connects: metrics.connects.get(),
        in_flight: metrics.pending.get(),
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

fn translate(config: &Config, logins: &AllLogins) -> Adapter {
    let mut sockets = Vec::new();
    for (name, listen) in config.zmq_listeners() {
        let auth = match &listen.auth {
            ZmqAuth::Anonymous => Auth::Anonymous,
            ZmqAuth::Plain => Auth::Plain(logins.at(config, name) as Arc<dyn Logins>),
            ZmqAuth::Curve { secret, allowed } => Auth::Curve {
                secret: secret.clone(),
                allowed: allowed.clone(),
            },
        };
        let mut bound = socket(name, &listen.socket, Side::Listener(auth));
        bound.options.max_accepts_per_second = config.limits.new_connections_per_second;
        sockets.push(bound);
    }
    for broker in &config.brokers {
        if let Some(dialled) = broker.zmq() {
            sockets.push(socket(&broker.name, dialled, Side::Broker));
        }
    }
    let (mut ingress, mut egress) = (Vec::new(), Vec::new());
    for route in &config.routes {
        if let Some(ForeignEnd::Zmq(end)) = route.from.foreign() {
            ingress.push(ingress_route(route, end));
        }
        if let Some(ForeignEnd::Zmq(end)) = route.to.foreign() {
            egress.push(egress_route(route, end));
        }
    }
    let limits = &config.limits;
    Adapter {
        sockets,
        ingress,
        egress,
        grants: config.grants.iter().map(grant).collect(),
        limits: Limits {
            max_connections_per_ip: limits.max_connections_per_ip,
            max_filters_per_session: limits.max_filters_per_session,
            max_filters_total: limits.max_filters_total,
        },
        drain_timeout: drain_of_adapters(&config.gateway),
    }
}

fn socket(name: &str, socket: &ZmqSocket, side: Side) -> SocketConfig {
    SocketConfig {
        bind: socket.bind.clone(),
        connect: socket.connect.clone(),
        options: socket.options.clone(),
        max_message_bytes: socket.max_message_bytes,
        ..SocketConfig::new(name, socket.pattern, side)
    }
}

fn ingress_route(route: &RouteConfig, end: &valid::ZmqEnd) -> IngressRoute {
    IngressRoute {
        prefixes: end.prefixes.clone(),
        on_demand: end.on_demand,
        topic_encoding: end.topic_encoding,
        on_error: end.on_error,
        max_pending_per_peer: end.max_pending_per_peer,
        max_pending: route.max_pending_replies,
        ..IngressRoute::new(route.route.clone(), &end.socket, end.frames.clone())
    }
}

fn egress_route(route: &RouteConfig, end: &valid::ZmqEnd) -> EgressRoute {
    EgressRoute {
        topic_encoding: end.topic_encoding,
        strict_prefixes: end.strict_prefixes,
        waits_for_room: route.source_is_queue && !route.accepts_loss,
        max_pending: route.max_pending_replies,
        ..EgressRoute::new(route.route.clone(), &end.socket, end.frames.clone())
    }
}

fn grant(grant: &valid::Grant) -> Grant {
    let prefixes = |allowed: &[valid::Allow]| {
        let texts = allowed.iter().map(|allow| allow.as_str().as_bytes().into());
        texts.collect()
    };
    Grant {
        who: grant.who.iter().filter_map(who).collect(),
        listen: grant.listen.as_deref().map(Into::into),
        publish: prefixes(&grant.publish),
        deny_publish: prefixes(&grant.deny_publish),
        subscribe: prefixes(&grant.subscribe),
        deny_subscribe: prefixes(&grant.deny_subscribe),
    }
}

/// The ZeroMQ peers that a `who` names, as the adapter spells them.
fn who(who: &valid::Who) -> Option<Who> {
    let named = |class: &str, text: &str, is_beginning: bool| {
        let text = format!("{class}:{text}");
        match is_beginning {
            true => Who::beginning(&text),
            false => Who::exactly(&text),
        }
    };
    match who {
        valid::Who::User(glob) => {
            let (text, is_beginning) = glob.parts();
            Some(named("user", text, is_beginning))
        }
        valid::Who::CurveKey { key, is_beginning } => Some(named("curve-key", key, *is_beginning)),
        valid::Who::Anonymous => Some(Who::exactly("anonymous")),
        valid::Who::Cert(_)
        | valid::Who::CertSubject(_)
        | valid::Who::Uid(_)
        | valid::Who::Peer(_)
        | valid::Who::AnyPeer => None,
    }
}
