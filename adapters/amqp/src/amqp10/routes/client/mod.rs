//! Routes whose source or destination is an address at an AMQP 1.0 broker.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `source`, `receiving_link` | the source: receives from an address |
//! | `prefetch` | sizes the source's credit so that message locks do not expire |
//! | `streams` | positions in RabbitMQ streams and Event Hubs partitions |
//! | `replies` | sends replies to requesters at the broker |
//! | `sink` | the sink: sends to an address and reports the broker's outcomes |
//! | `outcomes` | maps the broker's outcomes and errors to route outcomes |
//! | `reserved` | keeps messages away from management nodes |

mod outcomes;
mod prefetch;
mod receiving_link;
mod replies;
mod reserved;
mod sink;
mod source;
mod streams;

use tracing::warn;
use weida_bridge::{ConnectionState, RouteId};

use self::outcomes::Fault;
use crate::amqp10::client::ClientError;
use crate::amqp10::codec::Condition;
use crate::metrics::BrokerMetrics;

pub(crate) use reserved::node_name;
pub(crate) use sink::{NodeWriter, rabbitmq_queue_address};
pub(crate) use source::NodeReader;

/// How a route stopped using a connection without an error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ServeEnd {
    /// The route is shutting down.
    Stopped,
    /// The route waits until an operator reconnects it.
    Halted,
    /// The broker ended the link, possibly because of one message. The route reconnects without a
    /// delay.
    Interrupted,
}

/// Reports the end of a route's link, and halts the route if another connection took it over.
fn link_ended(
    result: Result<ServeEnd, ClientError>,
    (route, address): (&RouteId, &str),
    metrics: &BrokerMetrics,
    set_state: impl FnOnce(ConnectionState),
) -> Result<ServeEnd, ClientError> {
    let Err(cause @ (ClientError::Detached(_) | ClientError::NotAQueue(_) | ClientError::Timeout)) =
        &result
    else {
        return result;
    };
    let error = cause.to_string();
    // Some brokers detach idle links.
    if !cause.is(Condition::DetachForced) && metrics.set_problem(route, Some(&error)) {
        warn!(%route, address, error, "link failed");
    }
    let reason = format!("address {address:?}: {error}");
    if cause.is(Condition::Stolen) {
        let help = "give each gateway its own amqp.container_id";
        set_state(ConnectionState::Failed(format!("{reason}; {help}").into()));
        // Attaching again would steal the link back, and the two would alternate forever.
        return Ok(ServeEnd::Halted);
    }
    set_state(match needs_operator(cause) {
        true => ConnectionState::Failed(reason.into()),
        false => ConnectionState::Reconnecting(reason.into()),
    });
    result
}

/// Returns whether the address does not exist, is of the wrong kind, or is denied to the login.
fn needs_operator(cause: &ClientError) -> bool {
    let fault = cause.error().map(Fault::of);
    matches!(fault, Some(Fault::Missing | Fault::Denied))
        || cause.is(Condition::NotAllowed)
        || matches!(cause, ClientError::NotAQueue(_))
}
