//! One connection after the other for one route, for ever. [amqp 16] [gateway 14]
//!
//! What belongs to a connection ends with it: nothing of an older one can be settled on the next.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info};
use weida_bridge::{Backoff, ConnectionState};

use super::config::Broker;
use super::wire::{Fault, NotOpen, Wire};
use crate::amqp10::codec::Condition;
use crate::amqp091::{BrokerMetrics, BrokerState, BrokerStatus, Ended, Over, not_opened};
use crate::bridge::{NodeReader, NodeWriter, Served};

/// Who uses the connections.
pub(super) enum User {
    /// A route that reads a node.
    Reader(Box<NodeReader>),
    /// A route that writes to one.
    Writer(Box<NodeWriter>),
    /// No route: it is only known whether the broker is there.
    Nobody,
}

/// Keeps one route connected.
pub(super) struct Dialler {
    pub(super) broker: Arc<Broker>,
    pub(super) metrics: Arc<BrokerMetrics>,
    /// Its place in the broker's status.
    pub(super) number: usize,
    pub(super) user: User,
    /// Says that an operator wants another connection.
    pub(super) anew: watch::Sender<()>,
}

impl Dialler {
    /// Dials again and again until `stop`; then what is on its way has `drain` to finish.
    pub(super) async fn run(mut self, stop: CancellationToken, drain: Duration) {
        let reconnect = self.broker.reconnect;
        let mut backoff = Backoff::from(reconnect);
        let mut at = 0_usize;
        self.set_state(ConnectionState::Reconnecting(
            "the broker was not reached yet".into(),
        ));
        loop {
            let addr = &self.broker.addrs[at % self.broker.addrs.len()];
            debug!(%addr, "dialling");
            let opened = Wire::open(&self.broker, addr, self.anew.subscribe());
            let wait = match stop.run_until_cancelled(opened).await {
                None => break,
                Some(Ok(wire)) => {
                    info!(%addr, "connected");
                    match self.serve(wire, &stop, drain).await {
                        None => break,
                        Some((_, None)) => Duration::ZERO,
                        Some((opened, Some(fault))) => self.ended(opened, &fault, &mut backoff),
                    }
                }
                Some(Err(error)) => {
                    at = at.wrapping_add(1);
                    let over = match &error {
                        NotOpen::Dial(error) => not_opened(error),
                        NotOpen::Refused(fault) => not_had(fault),
                    };
                    self.away(&over, &mut backoff)
                }
            };
            let mut anew = self.anew.subscribe();
            let waited = timeout(wait, anew.changed());
            if stop.run_until_cancelled(waited).await.is_none() {
                break;
            }
        }
        self.metrics.ended(Ended::Shutdown).add(1);
        self.set_state(ConnectionState::Reconnecting(
            "the gateway is shutting down".into(),
        ));
    }

    /// Uses a connection until it ends. Returns when it opened and the fault, if any, that ended
    /// it; or `None` on shutdown.
    async fn serve(
        &mut self,
        mut wire: Wire,
        stop: &CancellationToken,
        drain: Duration,
    ) -> Option<(Instant, Option<Fault>)> {
        let opened = Instant::now();
        self.metrics.connects.add(1);
        self.is_here();
        let mut anew = self.anew.subscribe();
        let served = match &mut self.user {
            User::Reader(reader) => reader.serve(&mut wire, stop, drain).await,
            User::Writer(writer) => writer.serve(&mut wire, stop, drain).await,
            User::Nobody => loop {
                match stop.run_until_cancelled(wire.next()).await {
                    None => break Ok(Served::Stopped),
                    Some(Ok(_)) => {}
                    Some(Err(fault)) => break Err(fault),
                }
            },
        };
        if matches!(served, Ok(Served::Stopped | Served::Halted)) {
            wire.leave().await;
        }
        wire.close().await;
        match served {
            Ok(Served::Stopped) => None,
            Ok(Served::Halted) => {
                let asked = stop.run_until_cancelled(anew.changed()).await;
                asked.map(|_| (opened, Some(Fault::Lost)))
            }
            Ok(Served::Interrupted) => Some((opened, None)),
            Err(fault) => Some((opened, Some(fault))),
        }
    }

    /// A connection ended: how long to wait for the next.
    fn ended(&self, opened: Instant, fault: &Fault, backoff: &mut Backoff) -> Duration {
        let over = Over {
            opened: Some(opened),
            ..broke(fault)
        };
        match fault {
            // The broker is there, and it is the route that has to say what is wrong.
            Fault::Detached(_) => {
                self.metrics.ended(over.ended).add(1);
                over.wait(self.broker.reconnect, backoff)
            }
            _ => self.away(&over, backoff),
        }
    }

    /// There is no connection: says so, and how long to wait for the next.
    fn away(&self, over: &Over, backoff: &mut Backoff) -> Duration {
        let wait = over.wait(self.broker.reconnect, backoff);
        over.tell(&self.metrics, self.number, wait);
        self.set_state(over.state());
        wait
    }

    fn is_here(&self) {
        let status = BrokerStatus {
            state: BrokerState::Running,
            reason: None,
            since: Instant::now(),
        };
        self.metrics.set_status(self.number, status);
    }

    fn set_state(&self, state: ConnectionState) {
        match &self.user {
            User::Reader(reader) => reader.set_state(state),
            User::Writer(writer) => writer.set_state(state),
            User::Nobody => {}
        }
    }
}

/// A broker that answers and will not have us.
fn not_had(fault: &Fault) -> Over {
    let refused = |why| {
        Over {
            said: Some(fault.to_string().into()),
            ..Over::new(Ended::Refused, why)
        }
        .broken()
    };
    if fault.is(Condition::UnauthorizedAccess) {
        refused("the broker rejected the credentials")
    } else if fault.is(Condition::NotAllowed) || fault.is(Condition::NotFound) {
        refused("the broker denied access to the virtual host")
    } else {
        broke(fault)
    }
}

fn broke(fault: &Fault) -> Over {
    let over = match fault {
        // An operator's word, or the broker's own end.
        _ if fault.is(Condition::ConnectionForced) => {
            Over::new(Ended::Refused, "the broker closed the connection")
        }
        Fault::Closed(None) => Over::new(Ended::Refused, "the broker closed the connection"),
        Fault::Closed(Some(_)) => Over::new(
            Ended::Refused,
            "the broker closed the connection with an error",
        ),
        Fault::Detached(_) => Over::new(Ended::Refused, "the broker detached the link"),
        Fault::Lost | Fault::Silent | Fault::Broken(_) => {
            Over::new(Ended::Lost, "the connection to the broker was lost")
        }
    };
    Over {
        said: Some(fault.to_string().into()),
        ..over
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::amqp10::codec::ErrorBody;

    /// What only people can mend is tried slowly, everything else soon. [amqp 16]
    #[test]
    fn amqp_16_a_refused_login_is_not_tried_in_a_storm() {
        let closed = |condition| Fault::Closed(Some(ErrorBody::new(condition, "why")));
        for (fault, broken) in [
            (closed(Condition::UnauthorizedAccess), true),
            (closed(Condition::NotAllowed), true),
            (closed(Condition::ConnectionForced), false),
            (closed(Condition::InternalError), false),
            (Fault::Lost, false),
        ] {
            assert_eq!(not_had(&fault).broken, broken, "{fault}");
        }
    }
}
