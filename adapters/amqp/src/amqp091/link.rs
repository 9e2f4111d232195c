//! One connection after the other to one broker, for ever; routes see only which one is there now. [amqp 1] [gateway 14]
//!
//! ```text
//!  dial ──> open: next generation ──> blocked <──> unblocked ──> ended: its reason ──> wait ──> dial
//! ```
//!
//! Everything that belongs to a connection is owned by it and ends with it. A route that hears of a new generation starts
//! anew on it; nothing of an older one can be settled there by mistake.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tracing::{Instrument, debug, error_span, info, warn};
use weida_bridge::{Backoff, ConnectionState, Reconnect};

use super::config::Broker;
use super::io::{Change, Connection, Fault, OpenError, open};
use super::metrics::{BrokerMetrics, BrokerState, BrokerStatus, Ended};

/// A connection that held for so long was a good one.
const STABLE: Duration = Duration::from_secs(60);
/// A good connection that held for so long is followed by the next one at once.
const USEFUL: Duration = Duration::from_secs(1);
/// At least between two attempts at a broker that refuses our login, so that nobody locks us out. [amqp 16]
const REFUSED_WAIT: Duration = Duration::from_secs(5);

/// What routes see of a connection.
#[derive(Debug, Clone)]
pub(crate) struct LinkState {
    /// Counts connections; 0 before the first.
    pub(crate) generation: u64,
    /// The open connection.
    pub(crate) connection: Option<Arc<Connection>>,
    /// The state that routes report. An open connection is not `Connected` while the broker
    /// blocks publishing on it.
    pub(crate) state: ConnectionState,
}

impl LinkState {
    pub(super) const START: Self = Self {
        generation: 0,
        connection: None,
        state: ConnectionState::Reconnecting(Cow::Borrowed("the broker was not reached yet")),
    };

    /// Returns the connection if it is open and not blocked.
    pub(crate) fn usable(&self) -> Option<&Arc<Connection>> {
        let is_connected = matches!(self.state, ConnectionState::Connected);
        self.connection.as_ref().filter(|_| is_connected)
    }
}

/// The connections of one purpose to one broker.
pub(crate) struct Link {
    pub(super) broker: Arc<Broker>,
    pub(super) metrics: Arc<BrokerMetrics>,
    pub(super) state: watch::Sender<LinkState>,
    /// Its place in the broker's status.
    pub(super) number: usize,
    /// `reads` or `writes`, for the broker's own tools.
    pub(super) purpose: &'static str,
}

/// How a connection, or an attempt at one, ended.
pub(crate) struct Over {
    pub(crate) ended: Ended,
    pub(crate) why: &'static str,
    /// In the broker's words.
    pub(crate) said: Option<Box<str>>,
    pub(crate) broken: bool,
    pub(crate) opened: Option<Instant>,
}

impl Link {
    /// Returns the state of the connections that [`run_during`](Self::run_during) opens.
    pub(crate) fn subscribe(&self) -> watch::Receiver<LinkState> {
        self.state.send_replace(LinkState::START);
        self.state.subscribe()
    }

    /// Keeps the broker connected until `work` ends. Afterwards the link no longer affects the
    /// broker's status.
    pub(crate) async fn run_during<T>(&self, work: impl Future<Output = T>) -> T {
        let stop = CancellationToken::new();
        let work = async {
            let _stop = stop.clone().drop_guard();
            work.await
        };
        let span = error_span!("broker", broker = %self.broker.name, purpose = self.purpose);
        let ((), output) = tokio::join!(self.run(stop.clone()).instrument(span), work);
        self.set_state(BrokerState::Running, None);
        output
    }

    /// Keeps the broker connected until `stop`.
    pub(super) async fn run(&self, stop: CancellationToken) {
        let reconnect = self.broker.reconnect;
        let mut backoff = Backoff::from(reconnect);
        let mut at = 0_usize;
        loop {
            let addr = &self.broker.addrs[at % self.broker.addrs.len()];
            debug!(%addr, "dialling");
            let opened = open(&self.broker, addr, self.purpose);
            let over = match stop.run_until_cancelled(opened).await {
                None => break,
                Some(Ok(connection)) => {
                    info!(%addr, purpose = self.purpose, "connected");
                    match self.serve(connection, &stop).await {
                        Some(over) => over,
                        None => break,
                    }
                }
                Some(Err(error)) => {
                    at = at.wrapping_add(1);
                    not_opened(&error)
                }
            };
            let wait = over.wait(reconnect, &mut backoff);
            self.tell(&over, wait);
            if stop.run_until_cancelled(sleep(wait)).await.is_none() {
                break;
            }
        }
        self.metrics.ended(Ended::Shutdown).add(1);
        self.state.send_modify(|state| {
            state.connection = None;
            state.state = ConnectionState::Reconnecting("the gateway is shutting down".into());
        });
    }

    /// Hands the connection to the routes until it ends; `None` when we end it.
    async fn serve(&self, connection: Connection, stop: &CancellationToken) -> Option<Over> {
        let opened = Instant::now();
        let connection = Arc::new(connection);
        let mut events = connection.events();
        self.metrics.connects.add(1);
        self.set_state(BrokerState::Running, None);
        self.state.send_modify(|state| {
            *state = LinkState {
                generation: state.generation + 1,
                connection: Some(Arc::clone(&connection)),
                state: ConnectionState::Connected,
            };
        });
        let fault = loop {
            let Some(change) = stop.run_until_cancelled(events.next()).await else {
                self.metrics.set_blocked(false, Instant::now());
                connection.close().await;
                return None;
            };
            match change {
                Change::Blocked(reason) => {
                    warn!(%reason, "broker blocked publishing");
                    self.set_state(
                        BrokerState::Blocked,
                        Some("the broker has blocked publishing; check its memory and disk alarms"),
                    );
                    self.set_blocked(Some(&reason));
                }
                Change::Unblocked => {
                    info!("broker unblocked publishing");
                    self.set_state(BrokerState::Running, None);
                    self.set_blocked(None);
                }
                Change::Ended(fault) => break fault,
            }
        };
        self.metrics.set_blocked(false, Instant::now());
        Some(Over {
            opened: Some(opened),
            ..broke(&fault)
        })
    }

    fn set_blocked(&self, reason: Option<&str>) {
        self.metrics.set_blocked(reason.is_some(), Instant::now());
        let state = reason.map_or(ConnectionState::Connected, |reason| {
            let broker = &self.broker.name;
            let reason = format!("broker {broker:?} has blocked publishing: {reason}");
            ConnectionState::Reconnecting(reason.into())
        });
        self.state.send_modify(|link| link.state = state);
    }

    fn set_state(&self, state: BrokerState, reason: Option<&'static str>) {
        let status = BrokerStatus {
            state,
            reason,
            since: Instant::now(),
        };
        self.metrics.set_status(self.number, status);
    }

    /// Says how it ended, to the routes too.
    fn tell(&self, over: &Over, wait: Duration) {
        over.tell(&self.metrics, self.number, wait);
        self.state.send_modify(|state| {
            state.connection = None;
            state.state = over.state();
        });
    }
}

impl Over {
    /// How long to wait before the next attempt.
    pub(crate) fn wait(&self, reconnect: Reconnect, backoff: &mut Backoff) -> Duration {
        let held = self.opened.map_or(Duration::ZERO, |at| at.elapsed());
        if held >= STABLE {
            backoff.reset();
        }
        match self.broken {
            true => reconnect.max.max(REFUSED_WAIT),
            false if held >= USEFUL => reconnect.min,
            false => backoff.next(&mut rand::rng()),
        }
    }

    /// Says it to the counters, to the status of this connection, and once per reason to the log.
    pub(crate) fn tell(&self, metrics: &BrokerMetrics, number: usize, wait: Duration) {
        let why = self.why;
        metrics.ended(self.ended).add(1);
        let said = self.said.as_deref().unwrap_or_default();
        let news = metrics.status().reason != Some(why);
        if news {
            warn!(reason = why, detail = said, retry_in = ?wait, "no connection to the broker");
        } else {
            debug!(reason = why, detail = said, retry_in = ?wait, "no connection to the broker");
        }
        let state = match self.broken {
            true => BrokerState::Broken,
            false => BrokerState::Connecting,
        };
        let status = BrokerStatus {
            state,
            reason: Some(why),
            since: Instant::now(),
        };
        metrics.set_status(number, status);
    }

    /// Returns the state for routes to report, including the broker's error text.
    pub(crate) fn state(&self) -> ConnectionState {
        let reason = match self.said.as_deref().filter(|said| *said != self.why) {
            Some(said) => format!("{}: {said}", self.why).into(),
            None => self.why.into(),
        };
        match self.broken {
            true => ConnectionState::Failed(reason),
            false => ConnectionState::Reconnecting(reason),
        }
    }

    pub(crate) const fn new(ended: Ended, why: &'static str) -> Self {
        Self {
            ended,
            why,
            said: None,
            broken: false,
            opened: None,
        }
    }

    pub(crate) const fn broken(mut self) -> Self {
        self.broken = true;
        self
    }
}

pub(crate) fn not_opened(error: &OpenError) -> Over {
    let source = std::error::Error::source(error).map(ToString::to_string);
    debug!(%error, source, "failed to connect to broker");
    let over = match error {
        OpenError::Unreachable(_) => Over::new(Ended::Unreachable, "the broker cannot be reached"),
        OpenError::TooSlow => Over::new(
            Ended::Unreachable,
            "the broker did not respond within connect_timeout",
        ),
        OpenError::Files(_) => {
            Over::new(Ended::Tls, "cannot load the TLS files for the broker").broken()
        }
        OpenError::Secret(_) => {
            Over::new(Ended::Refused, "cannot read the password for the broker").broken()
        }
        OpenError::Tls(error) => Over::new(Ended::Tls, not_secured(error)),
        OpenError::Refused(fault) => match fault.code() {
            Some(403) => Over::new(Ended::Refused, "the broker rejected the credentials").broken(),
            Some(530 | 402) => Over::new(
                Ended::Refused,
                "the broker denied access to the virtual host",
            )
            .broken(),
            _ => broke(fault),
        },
    };
    Over {
        said: source.map(Into::into),
        ..over
    }
}

/// Each of these is mended elsewhere. [amqp 21 A-14]
fn not_secured(error: &std::io::Error) -> &'static str {
    use rustls::{AlertDescription, CertificateError, Error};
    match error.get_ref().and_then(|it| it.downcast_ref()) {
        Some(Error::InvalidCertificate(why)) => match why {
            CertificateError::Expired | CertificateError::ExpiredContext { .. } => {
                "the broker's certificate has expired"
            }
            CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. } => {
                "the broker's certificate does not match the host name"
            }
            _ => "the broker's certificate is not trusted",
        },
        Some(
            Error::PeerIncompatible(_) | Error::AlertReceived(AlertDescription::ProtocolVersion),
        ) => "the broker offers no compatible TLS 1.2 or 1.3 configuration",
        Some(Error::AlertReceived(AlertDescription::CertificateRequired)) => {
            "the broker requires a client certificate"
        }
        _ => "the TLS handshake with the broker failed",
    }
}

fn broke(fault: &Fault) -> Over {
    let over = match fault.code() {
        // An operator's word, or the broker's own end.
        Some(320) => Over::new(Ended::Refused, "the broker closed the connection"),
        Some(_) => Over::new(
            Ended::Refused,
            "the broker closed the connection with an error",
        ),
        None => Over::new(Ended::Lost, "the connection to the broker was lost"),
    };
    Over {
        said: Some(fault.to_string().into()),
        ..over
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refused(code: u16) -> OpenError {
        let text = "why".into();
        OpenError::Refused(Fault::Refused { code, text })
    }

    /// What only people can mend is tried slowly, everything else soon. [amqp 16]
    #[test]
    fn amqp_16_a_refused_login_is_not_tried_in_a_storm() {
        for (error, broken) in [
            (refused(403), true),
            (refused(530), true),
            (refused(320), false),
            (refused(541), false),
            (OpenError::TooSlow, false),
            (OpenError::Secret(std::io::ErrorKind::NotFound.into()), true),
        ] {
            assert_eq!(not_opened(&error).broken, broken, "{error}");
        }
    }
}
