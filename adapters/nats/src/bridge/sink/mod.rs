//! From a route to a server.
//!
//! | File | Job |
//! | --- | --- |
//! | `outgoing` | a message of a route becomes one for the broker |
//! | `write` | messages of a route to a subject |
//! | `errands` | messages of a route that somebody answers for: a stream, a bucket, a responder |

mod errands;
mod outgoing;
mod write;

use std::sync::Arc;

use weida_bridge::Fabric;

use self::errands::Errand;
pub(super) use self::errands::Errands;
pub(super) use self::write::Write;
use super::{Unknown, Work};
use crate::client::{Broker, BrokerSink, Target};

/// Takes the deliveries of a route from the fabric.
pub(crate) fn sink(
    fabric: &Arc<dyn Fabric>,
    broker: &Broker,
    config: &BrokerSink,
) -> Result<Work, Unknown> {
    let deliveries = fabric.deliveries(&config.route.id);
    let deliveries = deliveries.map_err(|source| Unknown {
        route: config.route.id.clone(),
        source,
    })?;
    Ok(match &config.to {
        Target::Subject => Work::Write(Write::new(broker, config.clone(), deliveries)),
        Target::Ask(_) | Target::Stream(_) | Target::Put { .. } | Target::Get { .. } => {
            let errand = Errand::new(broker, config.clone());
            Work::Errands(Errands::new(errand, deliveries))
        }
    })
}
