//! The routes that `init` writes between brokers: from each one straight to each other one.

use std::fmt;

use super::broker::{Broker, Kind};
use super::file::{CLIENTS, Plan};

/// Where messages are copied from, or to.
#[derive(Clone, Copy, PartialEq)]
enum Side<'a> {
    Broker(&'a Broker),
    /// The gateway's own MQTT listener.
    Clients,
}

const HEADING: &str = "
# ---- Routes between brokers ---------------------------------------------------------------------
# Topics keep their levels: plant/7/temp in MQTT is plant.7.temp elsewhere. The gateway marks the
# messages it forwards, so each broker gets one copy. Each route has the strongest guarantee that
# its ends allow; `check` prints it. Delete the routes you do not need.
";

pub(super) fn write(f: &mut fmt::Formatter<'_>, plan: &Plan) -> fmt::Result {
    let brokers = plan.brokers.iter().map(Side::Broker);
    let sides = brokers.chain(plan.serve_mqtt.map(|_| Side::Clients));
    let mut heading = HEADING;
    for source in sides.clone() {
        for destination in sides.clone().filter(|it| *it != source) {
            let name = format!("{}-to-{}", source.name(), destination.name());
            let (Some(from), Some(to)) = (source.read_by(&name), destination.written()) else {
                continue;
            };
            f.write_str(std::mem::take(&mut heading))?;
            write!(
                f,
                r#"
[[route]]
name = "{name}"
from = {{ {from} }}
to = {{ {to} }}
"#
            )?;
        }
    }
    Ok(())
}

impl Side<'_> {
    fn name(&self) -> &str {
        match self {
            Self::Broker(broker) => &broker.name,
            Self::Clients => CLIENTS,
        }
    }

    /// The keys of a route's `from`.
    fn read_by(self, route: &str) -> Option<String> {
        let Self::Broker(broker) = self else {
            return Some(format!(r##"listen = "{CLIENTS}", filter = "#""##));
        };
        let Broker { name, reads, .. } = broker;
        Some(match broker.kind {
            Kind::Mqtt => format!(r#"broker = "{name}", filter = "{reads}""#),
            Kind::Amqp => format!(
                r##"broker = "{name}", queue = "weida-{route}", declare = {{ exclusive = true }}, bind = {{ exchange = "{reads}", key = "#" }}"##
            ),
            Kind::Nats => format!(r#"broker = "{name}", subject = "{reads}""#),
            Kind::Zmq => format!(r#"socket = "{name}", prefix = ["{reads}"]"#),
            // A node gives a message to one reader: two routes would have half of them each.
            Kind::Amqp10 => return None,
        })
    }

    /// The keys of a route's `to`.
    fn written(self) -> Option<String> {
        let Self::Broker(broker) = self else {
            return Some(format!(r#"listen = "{CLIENTS}""#));
        };
        let Broker { name, reads, .. } = broker;
        Some(match broker.kind {
            Kind::Mqtt | Kind::Nats => format!(r#"broker = "{name}""#),
            Kind::Amqp => format!(r#"broker = "{name}", exchange = "{reads}", mandatory = false"#),
            Kind::Amqp10 | Kind::Zmq => return None,
        })
    }
}
