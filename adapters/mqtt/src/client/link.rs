//! One connection after the other to one broker, for ever: where to, in which version, how long to wait, and what each
//! leaves to the next. [mqtt 13]

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};
use weida_bridge::ConnectionState;

use super::config::{BrokerAddr, VersionChoice};
use super::dial::Dial;
use super::driver::{Driver, Opened};
use super::end::{End, is_broken, unreachable};
use super::greet::{ALIASES, connect, greet, max_packet};
use super::memory::Memory;
use super::metrics::{BrokerState, BrokerStatus, Ended};
use super::pacing::{Ending, Pacing};
use super::renewal::Orders;
use crate::codec::{ClientId, Packet, ReasonCode, Utf8Bytes, Version};
use crate::io::{ReadBuffer, close};
use crate::state::{ClientConnection, ClientTerms};
use crate::store::BrokerRows;

/// How long a broker that does not speak 5.0 is spoken to in 3.1.1 at once.
const REMEMBER_VERSION: Duration = Duration::from_secs(600);

/// The connections of one shard of a broker's routes.
pub(super) struct Link<D> {
    pub(super) dial: D,
    pub(super) memory: Memory,
    pub(super) client_id: ClientId,
    /// The broker is to keep our session while we are away.
    pub(super) persistent: bool,
    /// A route needs more than QoS 0: what is unfinished outlives connections, and the process where there is a store.
    pub(super) keeps: bool,
    /// Whether the connection started without a route.
    pub(super) is_unused: bool,
    /// Where the session is stored once a reload adds a route that needs one.
    pub(super) spare_rows: Option<BrokerRows>,
    pub(super) drain: Duration,
    pub(super) place: Place,
    /// Another configuration.
    pub(super) orders: Arc<Orders>,
}

/// Where to go next, and in which version.
#[derive(Debug, Default)]
pub(super) struct Place {
    /// Position in the broker's list of addresses.
    at: usize,
    /// Where the broker sent us; `true` when for good.
    redirect: Option<(BrokerAddr, bool)>,
    /// 5.0 was not understood: try once in 3.1.1.
    try_v311: bool,
    /// Whether the last connection used MQTT 5.
    spoke_v5: bool,
    /// MQTT 5 attempts that were closed without a CONNACK since the last connection.
    closes: u32,
    /// 3.1.1 was understood; until then it comes first.
    v311_until: Option<Instant>,
    /// The broker had a session of ours when we left.
    has_session: bool,
}

/// A connection, or an attempt at one, that is over.
struct Over {
    end: End,
    opened: Option<Instant>,
    useful: bool,
    /// Whether a message in flight may have ended it.
    interrupted: bool,
    version: Version,
}

impl<D: Dial> Link<D> {
    /// Keeps the broker connected until `stop`; then what is on its way has `drain` to finish.
    pub(super) async fn run(mut self, stop: CancellationToken) {
        let mut pacing = Pacing::new(self.memory.broker.reconnect);
        let orders = Arc::clone(&self.orders);
        while !stop.is_cancelled() {
            while let Some(fresh) = orders.take() {
                self.keeps |= fresh.keeps;
                if let Some(rows) = self.spare_rows.take_if(|_| self.keeps) {
                    rows.lives(&self.memory.broker.name, self.client_id.as_str());
                    self.memory.restore(rows, None);
                }
                self.memory.renew(fresh);
                self.place.redirect = None;
                self.persistent = self.keeps && !self.memory.broker.clean_start;
                pacing = Pacing::new(self.memory.broker.reconnect);
            }
            let opened = async {
                tokio::select! {
                    biased;
                    () = orders.told() => None,
                    opened = self.open() => Some(opened),
                }
            };
            let Some(opened) = stop.run_until_cancelled(opened).await else {
                break;
            };
            let Some(over) = opened else { continue };
            let over = match over {
                Ok(opened) => self.serve(opened, &stop).await,
                Err(over) => over,
            };
            if over.end.ended == Ended::Shutdown {
                self.memory.metrics.ended(Ended::Shutdown).add(1);
                break;
            }
            // The next attempt may go elsewhere.
            let addr = self.addr();
            let ending = self.judge(&over);
            let wait = pacing.next(ending, over.opened, Instant::now(), &mut rand::rng());
            self.tell(&over, &addr, wait);
            let metrics = Arc::clone(&self.memory.metrics);
            let patience = async {
                tokio::select! {
                    () = sleep(wait) => {}
                    () = metrics.asked_again() => {}
                    () = orders.told() => {}
                }
            };
            if stop.run_until_cancelled(patience).await.is_none() {
                break;
            }
        }
        let state = ConnectionState::Reconnecting("the gateway is shutting down".into());
        self.memory.ends.closed(&state);
    }

    fn addr(&self) -> BrokerAddr {
        let addrs = &self.memory.broker.addrs;
        match &self.place.redirect {
            Some((addr, _)) => addr.clone(),
            None => addrs[self.place.at % addrs.len()].clone(),
        }
    }

    fn version(&self) -> Version {
        let known = self.place.v311_until.is_some_and(|at| Instant::now() < at);
        match self.memory.broker.version {
            VersionChoice::V5 => Version::V5,
            VersionChoice::V311 => Version::V311,
            VersionChoice::Auto if self.place.try_v311 || known => Version::V311,
            VersionChoice::Auto => Version::V5,
        }
    }

    /// Dials, says CONNECT and hears CONNACK.
    #[expect(
        clippy::needless_pass_by_ref_mut,
        reason = "held across an await, a shared reference would ask the routes to be Sync"
    )]
    async fn open(&mut self) -> Result<Opened<D::Stream>, Over> {
        let version = self.version();
        let over = |end| Over {
            end,
            opened: None,
            useful: false,
            interrupted: false,
            version,
        };
        let addr = self.addr();
        debug!(%addr, ?version, "dialling");
        let dialled = self.dial.dial(&self.memory.broker, &addr).await;
        let mut stream = dialled.map_err(|error| over(unreachable(&error)))?;
        let connect = connect(
            &self.memory.broker,
            &self.client_id,
            version,
            self.persistent,
        );
        let terms = ClientTerms {
            max_packet_bytes: max_packet(&self.memory.broker),
            max_inflight: self.memory.broker.max_inflight,
            topic_aliases: ALIASES,
        };
        let now = Instant::now().into_std();
        let mut connection = ClientConnection::new(&connect, terms, now);
        let mut read = ReadBuffer::new();
        let connect = Packet::Connect(Box::new(connect));
        let granted = greet(&mut stream, &mut read, &mut connection, &connect).await;
        let granted = granted.map_err(over)?;
        Ok(Opened {
            stream,
            read,
            connection,
            granted,
        })
    }

    async fn serve(&mut self, open: Opened<D::Stream>, stop: &CancellationToken) -> Over {
        let opened = Instant::now();
        let granted = open.granted;
        let version = granted.version;
        let place = &mut self.place;
        (place.spoke_v5, place.closes) = (version == Version::V5, 0);
        if version == Version::V311 && self.memory.broker.version == VersionChoice::Auto {
            place.try_v311 = false;
            place.v311_until = Some(opened + REMEMBER_VERSION);
        }
        let metrics = Arc::clone(&self.memory.metrics);
        metrics.connects.add(1);
        if place.has_session && !granted.session_present {
            metrics.session_lost.add(1);
            warn!("broker lost the session, messages may be missing");
        }
        place.has_session = self.persistent;
        if self.persistent && granted.session_expiry_secs == 0 {
            warn!(
                "broker does not persist the session, messages published while disconnected will be lost"
            );
        }
        info!(addr = %self.addr(), ?version, session_present = granted.session_present, "connected");
        metrics.set_status(
            self.memory.link,
            BrokerStatus {
                state: BrokerState::Running,
                reason: None,
                since: opened,
                version: Some(version),
            },
        );
        let orders = Arc::clone(&self.orders);
        let mut driver = Driver::new(&mut self.memory, open, stop.clone());
        let cut = async {
            stop.cancelled().await;
            sleep(self.drain).await;
        };
        let end = tokio::select! {
            biased;
            end = driver.serve() => end,
            () = cut => End::new(Ended::Shutdown, "the gateway is shutting down").saying(ReasonCode::Success),
            () = metrics.asked_again() => {
                End::new(Ended::Asked, "an operator requested a reconnect").saying(ReasonCode::Success)
            }
            () = orders.told() => {
                driver.close_soon(End::new(Ended::Asked, "the configuration has changed"));
                driver.serve().await
            }
        };
        let useful = driver.was_useful();
        let (stream, write) = driver.farewell(&end);
        let interrupted = self.memory.outbox.on_wire() > 0 && end.may_be_caused_by_message();
        let reason = end.explain(&self.addr());
        self.memory
            .disconnected(&end, &reason, useful, orders.is_left());
        if end.say.is_some() {
            close(stream, write).await;
        }
        Over {
            end,
            opened: Some(opened),
            useful,
            interrupted,
            version,
        }
    }

    /// What the end means for the next attempt: another address, another version, patience.
    fn judge(&mut self, over: &Over) -> Ending {
        let place = &mut self.place;
        let auto = self.memory.broker.version == VersionChoice::Auto;
        let code = over.end.code;
        // Some 3.1.1 brokers just close the connection, but so does a proxy during an outage.
        let is_closed = over.end.ended == Ended::Handshake && over.version == Version::V5;
        place.closes = place.closes.saturating_add(is_closed.into());
        let closes_needed = if place.spoke_v5 { 16 } else { 2 };
        let foreign = code == Some(ReasonCode::UnsupportedProtocolVersion)
            || (is_closed && place.closes >= closes_needed);
        if over.opened.is_none() && foreign && auto && over.version == Version::V5 {
            place.try_v311 = true;
            return Ending::Redirected;
        }
        if over.opened.is_none() {
            place.try_v311 = false;
            place.at = place.at.wrapping_add(1);
            // A place that was only lent is given up when it does not answer.
            if matches!(place.redirect, Some((_, false))) {
                place.redirect = None;
            }
        }
        match over.end.ended {
            Ended::Redirected if self.memory.broker.follow_redirect => {
                let tls = self.addr().tls;
                let reference = over.end.reference.as_ref().map(Utf8Bytes::as_str);
                let named = reference.unwrap_or_default().split(' ');
                let found = named
                    .filter_map(|text| BrokerAddr::from_host(text, tls).ok())
                    .next();
                match found {
                    Some(addr) => {
                        info!(%addr, "following broker redirect");
                        let moved = code == Some(ReasonCode::ServerMoved);
                        self.place.redirect = Some((addr, moved));
                        Ending::Barren
                    }
                    None => Ending::Refused,
                }
            }
            Ended::Redirected => Ending::Refused,
            Ended::TakenOver => Ending::TakenOver,
            Ended::Asked => Ending::Redirected,
            _ if over.interrupted && over.useful => Ending::InterruptedProgress,
            _ if over.interrupted => Ending::Interrupted,
            Ended::Refused
                if matches!(
                    code,
                    Some(
                        ReasonCode::BadUserNameOrPassword
                            | ReasonCode::NotAuthorized
                            | ReasonCode::Banned
                    )
                ) =>
            {
                Ending::Refused
            }
            _ if over.useful => Ending::Progress,
            _ => Ending::Barren,
        }
    }

    /// Says how it ended: to the counters, the status, the routes, and once per reason to the log.
    fn tell(&mut self, over: &Over, addr: &BrokerAddr, wait: Duration) {
        let Over { end, .. } = over;
        let metrics = &self.memory.metrics;
        metrics.ended(end.ended).add(1);
        let broken = is_broken(end);
        let state = match broken {
            true => BrokerState::Broken,
            false => BrokerState::Connecting,
        };
        let (why, code) = (end.why, end.code.map(tracing::field::debug));
        let detail = end.detail.as_deref();
        if end.ended == Ended::Asked {
            info!(reason = why, "reconnecting to broker");
        } else if metrics.status().reason != Some(why) {
            warn!(reason = why, %addr, code, detail, retry_in = ?wait, "no connection to the broker");
        } else {
            debug!(reason = why, %addr, code, detail, retry_in = ?wait, "no connection to the broker");
        }
        metrics.set_status(
            self.memory.link,
            BrokerStatus {
                state,
                reason: Some(why),
                since: Instant::now(),
                version: None,
            },
        );
        self.memory.ends.closed(&match broken {
            true => ConnectionState::Failed(end.explain(addr)),
            false => ConnectionState::Reconnecting(end.explain(addr)),
        });
    }
}
