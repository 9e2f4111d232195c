//! Refuses brokers and routes that cannot be honoured, all reasons at once. [amqp 15]

use std::collections::HashSet;
use std::time::Duration;

use weida_bridge::{AckOn, DeliveryClass, FabricError, Route};

use super::config::{Broker, ConnectorConfig, Mechanism, NodeSink, NodeSource, ReplyVia, SUBJECT};
use crate::amqp091::{any_in_clear, sees_certificate};

/// A configuration that cannot be honoured, with every reason found.
#[derive(Debug, thiserror::Error)]
#[error("{} problem(s) in the AMQP 1.0 broker configuration, first: {}", refused.len(), first(refused))]
pub struct ConfigError {
    /// Every reason, in the order of the configuration. Never empty.
    pub refused: Vec<Refused>,
}

fn first(refused: &[Refused]) -> String {
    refused
        .first()
        .map_or_else(String::new, ToString::to_string)
}

/// One reason why a configuration is refused.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Refused {
    /// Names are unique.
    #[error("broker {name:?} is defined twice")]
    DuplicateBroker {
        /// The name.
        name: Box<str>,
    },
    /// Names are unique in each direction; a route between two nodes has one of each.
    #[error("route {name:?} is defined twice")]
    DuplicateRoute {
        /// The name.
        name: Box<str>,
    },
    /// A route names a broker that is not there.
    #[error("route {route:?}: unknown AMQP 1.0 broker {broker:?}")]
    UnknownBroker {
        /// The route.
        route: Box<str>,
        /// The missing name.
        broker: Box<str>,
    },
    /// A value outside the range that the protocol or this version can honour.
    #[error("{at}: {got} is outside {min}..={max}")]
    OutOfRange {
        /// Which key.
        at: Box<str>,
        /// The value.
        got: u64,
        /// Smallest legal value.
        min: u64,
        /// Largest legal value.
        max: u64,
    },
    /// Something that cannot be at a broker.
    #[error("broker {broker:?}: {why}")]
    Broker {
        /// The broker.
        broker: Box<str>,
        /// What cannot be.
        why: &'static str,
    },
    /// Something that a route cannot do.
    #[error("route {route:?}: {why}")]
    Route {
        /// The route.
        route: Box<str>,
        /// What cannot be.
        why: &'static str,
    },
    /// The fabric does not know the route as the configuration does.
    #[error("route {route:?} is not registered with the gateway")]
    Fabric {
        /// The route.
        route: Box<str>,
        /// What the fabric said.
        #[source]
        source: FabricError,
    },
}

/// Longest address. [amqp 10]
const MAX_ADDRESS: usize = 512;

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
        let sources = self.sources.iter();
        let sources = sources.map(|it| (&it.route, &it.broker, &it.address, true));
        let sinks = self.sinks.iter();
        let sinks = sinks.map(|it| (&it.route, &it.broker, &it.address, false));
        for (route, broker, address, is_source) in sources.chain(sinks) {
            let name = || Box::<str>::from(route.id.as_str());
            if !routes.insert((route.id.clone(), is_source)) {
                refused.push(Refused::DuplicateRoute { name: name() });
            }
            if !names.contains(broker) {
                refused.push(Refused::UnknownBroker {
                    route: name(),
                    broker: broker.clone(),
                });
            }
            if address.is_empty() || address.len() > MAX_ADDRESS {
                refused.push(cannot(route, "the address must be 1 to 512 bytes long"));
            }
        }
        for source in &self.sources {
            source.check(&mut refused);
        }
        for sink in &self.sinks {
            sink.check(&mut refused);
        }
        match refused.is_empty() {
            true => Ok(()),
            false => Err(ConfigError { refused }),
        }
    }
}

fn cannot(route: &Route, why: &'static str) -> Refused {
    Refused::Route {
        route: route.id.as_str().into(),
        why,
    }
}

fn range(refused: &mut Vec<Refused>, at: String, got: u64, min: u64, max: u64) {
    if !(min..=max).contains(&got) {
        let at = at.into();
        refused.push(Refused::OutOfRange { at, got, min, max });
    }
}

impl Broker {
    fn check(&self, refused: &mut Vec<Refused>) {
        let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        for (key, got, min, max) in [
            ("url", self.addrs.len() as u64, 1, 64),
            (
                "connect_timeout_ms",
                millis(self.connect_timeout),
                1,
                u64::MAX,
            ),
            (
                "amqp.idle_timeout_ms",
                millis(self.idle_timeout),
                1000,
                u32::MAX.into(),
            ),
            (
                "amqp.max_frame_size",
                self.max_frame_bytes.into(),
                512,
                16 << 20,
            ),
            (
                "amqp.container_id",
                self.container_id.len() as u64,
                1,
                1 << 10,
            ),
        ] {
            range(
                refused,
                format!("broker.{}.{key}", self.name),
                got,
                min,
                max,
            );
        }
        let mut cannot = |why| {
            let broker = self.name.clone();
            refused.push(Refused::Broker { broker, why });
        };
        match self.mechanism {
            Mechanism::External if !sees_certificate(&self.addrs, &self.tls) => {
                cannot("mechanism EXTERNAL needs amqps, tls.cert_file and tls.key_file");
            }
            Mechanism::Plain if self.user_name.is_empty() => {
                cannot("mechanism PLAIN needs a username and password");
            }
            Mechanism::Plain if !self.allow_plaintext_password && any_in_clear(&self.addrs) => {
                cannot(
                    "the password would be sent unencrypted to a non-loopback address; use amqps:// or set allow_plaintext_password",
                );
            }
            _ => {}
        }
    }
}

impl NodeSource {
    fn check(&self, refused: &mut Vec<Refused>) {
        let route = &self.route;
        let at = |key: &str| format!("route.{}.{key}", route.id);
        range(refused, at("from.credit"), self.credit.into(), 1, 65_535);
        if self.address.contains(SUBJECT) {
            refused.push(cannot(route, "a source address cannot contain {subject}"));
        }
    }
}

impl NodeSink {
    fn check(&self, refused: &mut Vec<Refused>) {
        let route = &self.route;
        let asks = route.is_request;
        let why = match route.ack_on {
            AckOn::Stored if !(self.stored && self.durable) => {
                "cannot verify that the address is durable; if it is, set sink_durability = \"stored\" and durable = true"
            }
            AckOn::Processed => {
                "the broker only confirms that it accepted a message; set ack_on = \"accepted\""
            }
            AckOn::Reply if !asks => {
                "the broker only confirms that it accepted a message; set ack_on = \"accepted\""
            }
            _ if asks
                && self.reply == ReplyVia::Dynamic
                && route.delivery == DeliveryClass::AtLeastOnce =>
            {
                "requests are not retried; set delivery = \"at-most-once\""
            }
            _ => return,
        };
        refused.push(cannot(route, why));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::amqp091::Secret;

    fn broker() -> Broker {
        Broker::new("hub", "amqp://127.0.0.1".parse().unwrap())
    }

    fn problems(config: &ConnectorConfig) -> String {
        match config.check() {
            Ok(()) => String::new(),
            Err(error) => {
                let each = error.refused.iter().map(ToString::to_string);
                each.collect::<Vec<_>>().join("\n")
            }
        }
    }

    #[test]
    fn amqp_15_brokers_that_cannot_be_dialled_are_refused() {
        let of = |broker: Broker| {
            problems(&ConnectorConfig {
                brokers: vec![broker],
                ..ConnectorConfig::default()
            })
        };
        assert_eq!(of(broker()), "");
        let far = Broker {
            addrs: vec!["amqp://bus.example".parse().unwrap()],
            mechanism: Mechanism::Plain,
            user_name: "gw".into(),
            password: Secret::value("secret"),
            ..broker()
        };
        assert!(of(far.clone()).contains("unencrypted"));
        let asserted = Broker {
            allow_plaintext_password: true,
            ..far
        };
        assert_eq!(of(asserted), "");
        let external = Broker {
            mechanism: Mechanism::External,
            ..broker()
        };
        assert!(of(external).contains("EXTERNAL needs amqps"));
        let hasty = Broker {
            idle_timeout: Duration::from_millis(1),
            ..broker()
        };
        assert!(of(hasty).contains("idle_timeout"));
    }

    #[test]
    fn amqp_15_levels_that_a_node_cannot_give_are_refused() {
        use AckOn::{Accepted, Sent, Stored};
        use DeliveryClass::{AtLeastOnce, AtMostOnce};
        let route = |is_request, delivery, ack_on| Route {
            is_request,
            delivery,
            ack_on,
            ..Route::new("r".into(), weida_bridge::Template::identity(&crate::AMQP))
        };
        let sink = |route| NodeSink::new(route, "hub", "orders");
        let of = |sources: Vec<NodeSource>, sinks: Vec<NodeSink>| {
            problems(&ConnectorConfig {
                brokers: vec![broker()],
                sources,
                sinks,
                ..ConnectorConfig::default()
            })
        };
        let pull = route(false, AtLeastOnce, Stored);
        assert!(of(vec![], vec![sink(pull.clone())]).contains("sink_durability"));
        let stated = NodeSink {
            stored: true,
            ..sink(pull)
        };
        assert_eq!(of(vec![], vec![stated]), "");
        let asks = route(true, AtLeastOnce, Accepted);
        assert!(of(vec![], vec![sink(asks)]).contains("not retried"));
        let source = |route| NodeSource::new(route, "hub", "orders");
        let fan = route(false, AtMostOnce, Sent);
        assert_eq!(of(vec![source(fan.clone())], vec![]), "");
        let many = NodeSource::new(fan.clone(), "hub", "/queues/{subject}");
        assert!(of(vec![many], vec![]).contains("source address"));
        let elsewhere = NodeSource::new(fan, "spoke", "");
        let found = of(vec![elsewhere], vec![]);
        assert!(found.contains("\"spoke\"") && found.contains("address"));
    }
}
