//! From a server into a route.
//!
//! | File | Job |
//! | --- | --- |
//! | `taker` | a message of the broker becomes one of its route |
//! | `inlet` | waiting in front of a route, and calls on their way through it |
//! | `read` | a subject: messages into a route, and answers to requesters |
//! | `fetcher` | how a consumer is asked for messages |
//! | `consume` | a durable consumer: messages into a route, acknowledged last |
//! | `watch` | the values of a bucket into a route |

mod consume;
mod fetcher;
mod inlet;
mod read;
mod taker;
mod watch;

use std::sync::Arc;

use weida_bridge::Fabric;

pub(super) use self::consume::Consume;
use self::inlet::Inlet;
pub(super) use self::read::Read;
use self::taker::Taker;
pub(super) use self::watch::Watch;
use super::{Unknown, Work};
use crate::client::{Broker, BrokerSource, Origin};

/// Takes the service of a route from the fabric.
pub(crate) fn source(
    fabric: &Arc<dyn Fabric>,
    broker: &Broker,
    config: &BrokerSource,
) -> Result<Work, Unknown> {
    let id = &config.route.id;
    let unknown = |source| Unknown {
        route: id.clone(),
        source,
    };
    let service = fabric.ingress(id).map_err(unknown)?;
    let ledger = fabric.ledger(id).map_err(unknown)?;
    let taker = Taker::new(broker, config);
    Ok(match &config.from {
        Origin::Subject(origin) => Work::Read(Read::new(
            origin.clone(),
            taker,
            Inlet::new(service, ledger),
        )),
        Origin::Stream(origin) => {
            let domain = broker.jetstream_domain.clone();
            let inlet = Inlet::new(service, ledger).of_a_keeper();
            let fabric = Arc::clone(fabric);
            let consume = Consume::new(fabric, origin.clone(), domain, taker, inlet);
            Work::Consume(Box::new(consume))
        }
        Origin::Bucket { bucket, keys } => {
            let domain = broker.jetstream_domain.clone();
            let inlet = Inlet::new(service, ledger);
            Work::Watch(Watch::new(bucket, keys, domain, taker, inlet))
        }
    })
}
