//! Refuses brokers and routes that cannot be honoured, all reasons at once. [mqtt 14]

use std::collections::HashSet;
use std::time::Duration;

use weida_bridge::{AckOn, DeliveryClass, Route};

use super::config::{Broker, BrokerSink, BrokerSource, ConnectorConfig};
use crate::config::{ConfigError, Refused};

impl ConnectorConfig {
    /// Checks everything that can be checked without a connection.
    ///
    /// # Errors
    ///
    /// [`ConfigError`] with every reason found.
    pub fn check(&self) -> Result<(), ConfigError> {
        let mut refused = Vec::new();
        let mut names = HashSet::new();
        for broker in &self.brokers {
            if !names.insert(&broker.name) {
                let name = broker.name.clone();
                refused.push(Refused::DuplicateBroker { name });
            }
            broker.check(&mut refused);
        }
        let mut routes = HashSet::new();
        let sources = self
            .sources
            .iter()
            .map(|source| (true, &source.route, &source.broker));
        let sinks = self
            .sinks
            .iter()
            .map(|sink| (false, &sink.route, &sink.broker));
        for (is_source, route, broker) in sources.chain(sinks) {
            let name = route.id.as_str();
            // A route from one broker to another has both of its ends here.
            if !routes.insert((is_source, name)) {
                refused.push(Refused::DuplicateRoute { name: name.into() });
            }
            if !names.contains(broker) {
                refused.push(Refused::UnknownBroker {
                    route: name.into(),
                    broker: broker.clone(),
                });
            }
        }
        for source in &self.sources {
            source.check(self, &mut refused);
        }
        for sink in &self.sinks {
            sink.check(&mut refused);
        }
        match refused.is_empty() {
            true => Ok(()),
            false => Err(ConfigError { refused }),
        }
    }

    pub(super) fn broker(&self, name: &str) -> Option<&Broker> {
        self.brokers.iter().find(|broker| *broker.name == *name)
    }
}

impl Broker {
    fn check(&self, refused: &mut Vec<Refused>) {
        let mut range = |key: &str, got: u64, min: u64, max: u64| {
            if !(min..=max).contains(&got) {
                refused.push(Refused::OutOfRange {
                    at: format!("broker.{}.{key}", self.name).into(),
                    got,
                    min,
                    max,
                });
            }
        };
        let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        range("url", self.addrs.len() as u64, 1, 64);
        range(
            "mqtt.receive_maximum",
            self.receive_maximum.into(),
            1,
            65_535,
        );
        range("mqtt.max_inflight", self.max_inflight.into(), 1, 65_279);
        range("mqtt.connections", self.connections.into(), 1, 64);
        range("mqtt.keep_alive", self.keep_alive.as_secs(), 0, 65_535);
        range(
            "mqtt.client_id",
            self.client_id.as_bytes().len() as u64,
            1,
            65_530,
        );
        range(
            "connect_timeout_ms",
            millis(self.connect_timeout),
            1,
            u64::MAX,
        );
        range("stall_timeout_ms", millis(self.stall_timeout), 1, u64::MAX);
        range(
            "max_message_bytes",
            self.max_message_bytes as u64,
            1,
            256 << 20,
        );
    }
}

impl BrokerSource {
    fn check(&self, config: &ConnectorConfig, refused: &mut Vec<Refused>) {
        let route = &self.route;
        let name = || Box::<str>::from(route.id.as_str());
        let mut cannot = |why| refused.push(Refused::AckOn { route: name(), why });
        let lossless = route.delivery == DeliveryClass::AtLeastOnce;
        if lossless && self.qos == 0 {
            cannot("at-least-once delivery needs from.qos = 1 or 2");
        }
        let clean = config
            .broker(&self.broker)
            .is_some_and(|broker| broker.clean_start);
        if lossless && clean {
            refused.push(Refused::CleanStart { route: name() });
        }
        qos(route, "from.qos", self.qos, refused);
    }
}

impl BrokerSink {
    fn check(&self, refused: &mut Vec<Refused>) {
        let route = &self.route;
        let name = || Box::<str>::from(route.id.as_str());
        let mut cannot = |why| refused.push(Refused::AckOn { route: name(), why });
        if !route.is_request && !matches!(route.ack_on, AckOn::Sent | AckOn::Receipt) {
            cannot("an MQTT broker supports only ack_on = \"sent\" or \"receipt\"");
        }
        if route.ack_on == AckOn::Receipt && self.qos == 0 {
            cannot("QoS 0 is never acknowledged; set to.qos to 1 or 2");
        }
        qos(route, "to.qos", self.qos, refused);
    }
}

fn qos(route: &Route, key: &str, got: u8, refused: &mut Vec<Refused>) {
    if got > 2 {
        refused.push(Refused::OutOfRange {
            at: format!("route.{}.{key}", route.id).into(),
            got: got.into(),
            min: 0,
            max: 2,
        });
    }
}
