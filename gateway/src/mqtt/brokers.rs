//! The MQTT brokers of the process: the checked configuration in the connector's own words, and its life.

use std::collections::HashSet;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use arc_swap::ArcSwap;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::{error, warn};
use weida_bridge::metrics as names;
use weida_bridge::{Fabric, GatewayId, RouteId, Scope};
use weida_mqtt::StoredBrokers;
use weida_mqtt::client::{
    self, BrokerMetrics, BrokerRenewal, BrokerRenewer, BrokerSink, BrokerSource, BrokerState,
    ConnectorConfig, MqttConnector, Unchanged,
};
use weida_mqtt::codec::ClientId;
use weida_mqtt::config::{ConfigError, Refused, ReplyMode, TopicFilter};

use super::{at, sample};
use crate::config::Config;
use crate::config::settings::Change;
use crate::config::valid::{Broker, BrokerEnd, ForeignEnd, RouteConfig};
use crate::drain::drain_of_adapters;
use crate::fabric::{Draft, GatewayFabric, Retired};
use crate::logging::line;
use crate::state::{AdapterSample, BrokerView, State, Value};

/// The brokers that are dialled now, each with a connector of its own: they come and go with reloads.
#[derive(Clone)]
pub(crate) struct Dialled(Arc<Shared>);

struct Shared {
    fabric: Arc<GatewayFabric>,
    failed: CancellationToken,
    brokers: ArcSwap<Vec<One>>,
    /// What an earlier run left for brokers that nobody has dialled yet.
    kept: Mutex<Option<StoredBrokers>>,
    /// Those that are gone: what the store has of them is read at the next start.
    gone: Mutex<HashSet<Arc<str>>>,
}

#[derive(Clone)]
struct One {
    name: Arc<str>,
    required: bool,
    metrics: Arc<BrokerMetrics>,
    renewer: BrokerRenewer,
    stop: CancellationToken,
}

/// What a reload makes of the brokers. Dropped, it changes nothing.
pub(crate) struct NextBrokers {
    renewals: Vec<BrokerRenewal>,
    added: Vec<(Arc<str>, ConnectorConfig, bool)>,
    removed: Vec<Arc<str>>,
    required: Vec<(Arc<str>, bool)>,
}

impl Dialled {
    /// Keeps every MQTT broker dialled in `adapters`; a connector that ends by itself cancels `failed`. A broker that is away holds
    /// nothing up.
    ///
    /// # Errors
    /// What a connector refuses, in one line.
    pub(crate) fn start(
        config: &Config,
        fabric: &Arc<GatewayFabric>,
        state: &State,
        adapters: &mut Scope,
        failed: &CancellationToken,
        own: GatewayId,
        kept: Option<StoredBrokers>,
    ) -> Result<Self, String> {
        let this = Self(Arc::new(Shared {
            fabric: Arc::clone(fabric),
            failed: failed.clone(),
            brokers: ArcSwap::default(),
            kept: Mutex::new(kept),
            gone: Mutex::default(),
        }));
        let translated = translate(config, own)?;
        for broker in mqtt(config) {
            let one = alone(&translated, &broker.name);
            this.add(&broker.name, one, broker.required, adapters)?;
        }
        let left = this.kept().as_ref().map_or(0, StoredBrokers::untaken);
        if left > 0 {
            warn!(
                code = "MQT006",
                sessions = left,
                "the store contains sessions for brokers that are no longer configured"
            );
        }
        let reached = this.clone();
        state.add_reconnect(move |broker| {
            let brokers = reached.0.brokers.load();
            let found = brokers.iter().find(|it| *it.name == *broker);
            found.inspect(|it| it.metrics.reconnect()).is_some()
        });
        let shown = this.clone();
        state.add_brokers(move || {
            let brokers = shown.0.brokers.load();
            let views = brokers.iter();
            views
                .map(|it| view(&it.name, &it.metrics, it.required))
                .collect()
        });
        let counted = this.clone();
        state.add_adapter(move || {
            let brokers = counted.0.brokers.load();
            let counters = brokers.iter();
            let counters: Vec<_> = counters
                .map(|it| (Arc::clone(&it.name), Arc::clone(&it.metrics)))
                .collect();
            samples(&counters)
        });
        Ok(this)
    }

    fn kept(&self) -> MutexGuard<'_, Option<StoredBrokers>> {
        self.0.kept.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn gone(&self) -> MutexGuard<'_, HashSet<Arc<str>>> {
        self.0.gone.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn add(
        &self,
        name: &Arc<str>,
        config: ConnectorConfig,
        required: bool,
        adapters: &mut Scope,
    ) -> Result<(), String> {
        let fabric = Arc::clone(&self.0.fabric) as Arc<dyn Fabric>;
        let kept = self.kept().as_mut().map(|it| it.take(name));
        let connector = match kept {
            Some(kept) => MqttConnector::with_store(config, fabric, kept),
            None => MqttConnector::new(config, fabric),
        };
        let connector = connector.map_err(|refused| line(&refused))?;
        let Some((_, metrics)) = connector.metrics().pop() else {
            return Err(format!(
                "internal error: broker {name:?} missing from the adapter configuration"
            ));
        };
        let stop = adapters.token().child_token();
        let one = One {
            name: Arc::clone(name),
            required,
            metrics,
            renewer: connector.renewer(),
            stop: stop.clone(),
        };
        let mut brokers = Vec::clone(&self.0.brokers.load());
        brokers.push(one);
        self.0.brokers.store(Arc::new(brokers));
        let failed = self.0.failed.clone();
        adapters.spawn(async move {
            let ended = connector.run(stop.clone()).await;
            if let Err(error) = &ended {
                error!(code = "MQT004", err = %line(error), "MQTT connector stopped unexpectedly");
            }
            if !stop.is_cancelled() {
                failed.cancel();
            }
        });
        Ok(())
    }

    /// Looks what another configuration makes of the brokers; changes nothing.
    ///
    /// # Errors
    /// What is wrong with it, or changes only with a restart.
    pub(crate) fn prepare(
        &self,
        config: &Config,
        translated: &ConnectorConfig,
        draft: &dyn Fabric,
        same: &Same<'_>,
    ) -> Result<NextBrokers, ConfigError> {
        let brokers = self.0.brokers.load();
        let mut next = NextBrokers {
            renewals: Vec::new(),
            added: Vec::new(),
            removed: Vec::new(),
            required: Vec::new(),
        };
        for broker in mqtt(config) {
            let one = alone(translated, &broker.name);
            next.required
                .push((Arc::clone(&broker.name), broker.required));
            if let Some(running) = brokers.iter().find(|it| it.name == broker.name) {
                next.renewals
                    .push(running.renewer.prepare(&one, draft, same)?);
                continue;
            }
            one.check()?;
            if self.gone().contains(&broker.name) {
                // What it left in the store is read at a start.
                let refused = vec![Refused::FixedBroker {
                    broker: (*broker.name).into(),
                    what: "adding a broker that an earlier reload removed",
                }];
                return Err(ConfigError { refused });
            }
            next.added
                .push((Arc::clone(&broker.name), one, broker.required));
        }
        let is_left = |it: &&One| !mqtt(config).any(|broker| broker.name == it.name);
        let removed = brokers.iter().filter(is_left);
        next.removed = removed.map(|it| Arc::clone(&it.name)).collect();
        Ok(next)
    }

    /// Puts it into force, after the routes.
    pub(crate) fn commit(&self, next: NextBrokers, retired: &Retired, adapters: &mut Scope) {
        for renewal in next.renewals {
            renewal.commit();
        }
        let mut brokers = Vec::clone(&self.0.brokers.load());
        for one in brokers.extract_if(.., |it| next.removed.contains(&it.name)) {
            if retired.moved_from(&one.name) {
                one.renewer.leave();
            }
            retired.then_stop(&one.name, &one.stop, adapters);
            self.gone().insert(one.name);
        }
        for one in &mut brokers {
            let said = next.required.iter().find(|(name, _)| *name == one.name);
            one.required = said.is_some_and(|(_, required)| *required);
        }
        self.0.brokers.store(Arc::new(brokers));
        for (name, config, required) in next.added {
            if let Err(refused) = self.add(&name, config, required, adapters) {
                // Checked before: its routes say that it is away.
                error!(
                    code = "MQT004",
                    broker = &*name,
                    err = refused,
                    "failed to start MQTT connector"
                );
            }
        }
    }
}

impl fmt::Debug for Dialled {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Dialled")
            .field("brokers", &self.0.brokers.load().len())
            .finish_non_exhaustive()
    }
}

impl fmt::Debug for NextBrokers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NextBrokers")
            .field("removed", &self.removed)
            .finish_non_exhaustive()
    }
}

/// What the brokers count before anything has happened.
pub(super) fn first_samples(config: &Config) -> Vec<AdapterSample> {
    let counters = mqtt(config).map(|broker| {
        let metrics = BrokerMetrics::new(1, Instant::now());
        (Arc::clone(&broker.name), Arc::new(metrics))
    });
    samples(&counters.collect::<Vec<_>>())
}

fn mqtt(config: &Config) -> impl Iterator<Item = &Broker> {
    config.brokers.iter().filter(|it| it.mqtt().is_some())
}

/// The part of a configuration that concerns one broker.
fn alone(config: &ConnectorConfig, broker: &str) -> ConnectorConfig {
    let mut one = config.clone();
    one.brokers.retain(|it| *it.name == *broker);
    one.sources.retain(|it| *it.broker == *broker);
    one.sinks.retain(|it| *it.broker == *broker);
    one
}

/// What of the brokers is as it was.
pub(crate) struct Same<'a> {
    /// The configurations before and after.
    pub(crate) configs: [&'a Config; 2],
    pub(crate) changes: &'a [Change],
    pub(crate) draft: &'a Draft,
}

impl Unchanged for Same<'_> {
    fn broker(&self, name: &str) -> bool {
        let table = format!("broker.{name}.");
        let [before, after] = self.configs.map(|config| password(config, name));
        before == after && !self.changes.iter().any(|it| it.path.starts_with(&table))
    }

    fn route(&self, id: &RouteId) -> bool {
        self.draft.keeps(id)
    }
}

/// What stands in a file may be another one although the configuration says the same.
pub(crate) fn password<'a>(config: &'a Config, broker: &str) -> Option<&'a [u8]> {
    let found = config.brokers.iter().find(|it| *it.name == *broker)?;
    found.mqtt()?.password.as_ref().map(|it| it.expose())
}

fn view(name: &Arc<str>, metrics: &BrokerMetrics, required: bool) -> BrokerView {
    let status = metrics.status();
    BrokerView {
        name: Arc::clone(name),
        protocol: "mqtt",
        version: status.version.map(|version| match version.is_v5() {
            true => "5".into(),
            false => "3.1.1".into(),
        }),
        state: status.state.as_str(),
        reason: status.reason.map(Into::into),
        since: status.since,
        connects: metrics.connects.get(),
        in_flight: metrics.in_flight.get(),
        rtt: Some(metrics.rtt()).filter(|rtt| *rtt > Duration::ZERO),
        missing: required && metrics.connects.get() == 0 && status.state != BrokerState::Running,
    }
}

fn samples(counters: &[(Arc<str>, Arc<BrokerMetrics>)]) -> Vec<AdapterSample> {
    let plain = counters
        .iter()
        .flat_map(|(broker, metrics)| metrics.snapshot(broker));
    let times = counters.iter().map(|(broker, metrics)| AdapterSample {
        name: names::BROKER_RTT.name.into(),
        labels: vec![("broker", broker.to_string().into())],
        value: Value::Gauge(metrics.rtt().as_secs_f64()),
    });
    plain.map(sample).chain(times).collect()
}

pub(crate) fn translate(config: &Config, own: GatewayId) -> Result<ConnectorConfig, String> {
    let (mut sources, mut sinks) = (Vec::new(), Vec::new());
    for route in &config.routes {
        if let Some(ForeignEnd::Broker(end)) = route.from.foreign() {
            sources.push(source(config, route, end)?);
        }
        if let Some(ForeignEnd::Broker(end)) = route.to.foreign() {
            sinks.push(sink(route, end));
        }
    }
    let configured: Vec<_> = config.brokers.iter().filter_map(Broker::mqtt).collect();
    let mut brokers = Vec::new();
    for (index, &broker) in configured.iter().enumerate() {
        let readers = sources.iter().filter(|source| source.broker == broker.name);
        let limits = readers.map(|source| source.route.max_message_bytes);
        brokers.push(client::Broker {
            client_id: client_id(broker, &configured[..index], own),
            max_message_bytes: limits.fold(broker.max_message_bytes, usize::max),
            ..broker.clone()
        });
    }
    Ok(ConnectorConfig {
        brokers,
        sources,
        sinks,
        gateway_id: own.0,
        drain_timeout: drain_of_adapters(&config.gateway),
    })
}

/// Returns the configured client ID, or one that is derived from the gateway's identity.
///
/// If an `earlier` broker table has the same address, the broker's name keeps the sessions apart.
fn client_id(broker: &client::Broker, earlier: &[&client::Broker], own: GatewayId) -> ClientId {
    let shares_server = earlier.iter().any(|other| {
        other.client_id_is_default && other.addrs.iter().any(|addr| broker.addrs.contains(addr))
    });
    let derived = match shares_server {
        true => format!("weida-{own}-{}", broker.name),
        false => format!("weida-{own}"),
    };
    let derived = ClientId::parse(&derived).ok();
    let derived = derived.filter(|_| broker.client_id_is_default);
    derived.unwrap_or_else(|| broker.client_id.clone())
}

fn source(config: &Config, route: &RouteConfig, end: &BrokerEnd) -> Result<BrokerSource, String> {
    let filter = end.filter.as_deref().unwrap_or("#");
    let wanted = match &end.shared {
        Some(group) => format!("$share/{group}/{filter}"),
        None => filter.to_owned(),
    };
    let filter = TopicFilter::parse(&wanted)
        .map_err(|error| at(&route.route.id, &format!("filter {wanted:?}: {error}")))?;
    // A broker without a session cannot keep a message until the route has sent it.
    let mut brokers = config.brokers.iter().filter_map(Broker::mqtt);
    let source_route = match brokers.any(|broker| *broker.name == *end.broker && broker.clean_start)
    {
        true => route.route.clone(),
        false => route.source_route(),
    };
    Ok(BrokerSource {
        qos: end.qos,
        max_pending_replies: route.max_pending_replies,
        is_two_way: config.routes.iter().any(|other| {
            other.source_location.is(&route.sink_location)
                && other.sink_location.is(&route.source_location)
        }),
        ..BrokerSource::new(source_route, &end.broker, filter)
    })
}

fn sink(route: &RouteConfig, end: &BrokerEnd) -> BrokerSink {
    BrokerSink {
        qos: end.qos,
        retain: end.retain,
        reply: end.reply.unwrap_or(ReplyMode::ResponseTopic),
        // A broker may have consumers that are not subscribers, such as a rule engine, so by
        // default its PUBACK is a delivery.
        needs_subscriber: route.sets_on_unroutable
            && !matches!(route.from.foreign(), Some(ForeignEnd::Letters(_))),
        ..BrokerSink::new(route.sink_route(), &end.broker)
    }
}

#[cfg(test)]
mod tests {
    use weida_bridge::DeliveryClass::{AtLeastOnce, AtMostOnce};

    use super::*;
    use crate::config::{Input, load_for};

    #[test]
    fn broker_source_is_reliable_even_if_the_destination_is_not() {
        for (broker_keys, route_keys, expected) in [
            ("", "", AtLeastOnce),
            ("", "delivery = 'at-most-once'", AtMostOnce),
            ("mqtt = { clean_start = true }", "", AtMostOnce),
        ] {
            let folder = tempfile::tempdir().unwrap();
            let text = format!(
                "[gateway]\ndata_dir = '{}'\n\
                 [[broker]]\nname = 'plant'\nprotocol = 'mqtt'\nurl = 'mqtt://127.0.0.1'\n\
                 {broker_keys}\n\
                 [[route]]\nname = 'r'\nfrom = {{ broker = 'plant', filter = 'a/#' }}\n\
                 to = {{ broker = 'plant', topic = 'b', qos = 0 }}\n{route_keys}\n",
                folder.path().display(),
            );
            let input = Input {
                file: folder.path().join("gateway.toml"),
                environment: std::iter::empty().collect(),
                allow_overcommit: true,
            };
            std::fs::write(&input.file, text).unwrap();
            let (config, _) = load_for(&input, crate::adapters::refused).unwrap();
            let translated = translate(&config, GatewayId([1; 8])).unwrap();
            assert_eq!(translated.sources[0].route.delivery, expected);
        }
    }
}
