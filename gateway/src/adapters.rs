//! What the adapters of the process have in common for whoever checks a configuration.

mod series;

use std::sync::Arc;

use weida_amqp::amqp10::Termini;
use weida_bridge::GatewayId;

use crate::config::Config;
use crate::logins::AllLogins;
use crate::place::Plan;
use crate::{amqp, mqtt, nats, zmq};

pub use self::series::series;

/// Every broker, socket and listener that has an adapter of its own.
pub(crate) fn plans(
    config: &Config,
    logins: &AllLogins,
    termini: Option<&Arc<Termini>>,
    own: GatewayId,
) -> Vec<Plan> {
    let mut plans = zmq::plans(config, logins);
    plans.extend(nats::plans(config, own));
    plans.extend(amqp::plans(config, logins, termini, own));
    plans
}

/// What adapters would refuse of a configuration at the start, without opening anything.
#[must_use]
pub fn refused(config: &Config) -> Vec<String> {
    let all = [
        mqtt::refused(config),
        amqp::refused(config),
        nats::refused(config),
    ];
    all.concat()
}
