//! The connections of one route, one after the other, for ever. [nats 13]

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};
use weida_bridge::{Backoff, ConnectionState};

use super::approach::Approach;
use super::end::End;
use super::role::{Connect, Role, Seat};
use crate::metrics::{BrokerState, BrokerStatus, Ended};

/// A connection that held for so long was a good one, and the next one is due soon.
const STABLE: Duration = Duration::from_secs(5);
/// Between two attempts at what only somebody else can repair. [nats 1: permission_retry]
const REPAIR: Duration = Duration::from_secs(60);

/// One route and its connections.
pub(super) struct Link<R> {
    pub(super) approach: Arc<Approach>,
    /// Which of the broker's connections this is.
    pub(super) number: usize,
    /// Names the broker and the subject, stream or bucket, for the route's status.
    pub(super) object: String,
    pub(super) seat: Seat,
    pub(super) role: R,
}

impl<R: Role> Link<R> {
    /// Keeps the route connected until `stop`.
    pub(super) async fn run(mut self, stop: CancellationToken) {
        self.seat.stop = stop.clone();
        let reconnect = self.approach.broker.reconnect;
        let mut pause = Backoff::from(reconnect);
        let metrics = Arc::clone(&self.seat.metrics);
        loop {
            let opened = Instant::now();
            let end = self.connect_and_serve(&stop).await;
            self.seat.metrics.ended(end.ended).add(1);
            if end.ended == Ended::Shutdown {
                break;
            }
            if opened.elapsed() >= STABLE {
                pause.reset();
            }
            let wait = match end.ended {
                Ended::LameDuck => Duration::ZERO,
                Ended::Lost if end == End::ASKED => Duration::ZERO,
                Ended::Unfit if end.broken => REPAIR,
                // The way to the broker has waits of its own, for all its connections.
                Ended::Unreachable | Ended::Tls | Ended::Handshake | Ended::Refused => {
                    Duration::ZERO
                }
                Ended::Lost | Ended::Silent | Ended::Unfit | Ended::Shutdown => {
                    pause.next(&mut rand::rng())
                }
            };
            self.tell(&end, wait);
            tokio::select! {
                biased;
                () = stop.cancelled() => break,
                () = sleep(wait) => {}
                () = metrics.asked_again() => {}
                never = self.role.idle() => match never {},
            }
        }
    }

    async fn connect_and_serve(&mut self, stop: &CancellationToken) -> End {
        let dialled = tokio::select! {
            biased;
            () = stop.cancelled() => return End::SHUTDOWN,
            dialled = self.approach.dial::<R::Connection>() => dialled,
            never = self.role.idle() => match never {},
        };
        let (connection, addr) = match dialled {
            Ok(opened) => opened,
            Err(end) => return end,
        };
        let version = connection.facts().version.clone();
        info!(%addr, %version, "connected");
        self.seat.metrics.connects.add(1);
        let status = BrokerStatus {
            state: BrokerState::Running,
            reason: None,
            since: Instant::now(),
            version: Some(version),
        };
        self.seat.metrics.set_status(self.number, status);
        self.seat.alone = !self.approach.has_other(&addr);
        let asked_again = async {
            match stop.is_cancelled() {
                true => std::future::pending().await,
                false => self.seat.metrics.asked_again().await,
            }
        };
        let end = tokio::select! {
            biased;
            () = asked_again => End::ASKED,
            end = self.role.serve(connection, &self.seat) => end,
        };
        // Before the messages in flight are completed, so that the route does not resend them yet.
        self.report(&end);
        self.role.disconnected(&end, &self.seat);
        if end.ended == Ended::LameDuck {
            self.approach.leave(&addr);
        }
        end
    }

    /// Says how it ended: to the status, the route, and once per reason to the log.
    fn tell(&self, end: &End, wait: Duration) {
        let (why, detail) = (end.why, end.detail.as_deref().map(weida_bridge::Claim));
        let detail = detail.map(tracing::field::debug);
        match self.seat.metrics.reason_of(self.number) == Some(why) {
            false => warn!(reason = why, detail, retry_in = ?wait, "no connection to the server"),
            true => debug!(reason = why, detail, retry_in = ?wait, "no connection to the server"),
        }
        let status = BrokerStatus {
            state: match end.broken {
                true => BrokerState::Broken,
                false => BrokerState::Connecting,
            },
            reason: Some(why),
            since: Instant::now(),
            version: None,
        };
        self.seat.metrics.set_status(self.number, status);
        self.report(end);
    }

    /// Reports to the route that its connection is down.
    fn report(&self, end: &End) {
        if end.ended == Ended::Shutdown {
            return;
        }
        let (why, object) = (end.why, &self.object);
        let reason = match &end.detail {
            Some(detail) => format!("{why}: {detail} ({object})"),
            None => format!("{why} ({object})"),
        };
        self.role.set_state(match end.broken {
            true => ConnectionState::Failed(reason.into()),
            false => ConnectionState::Reconnecting(reason.into()),
        });
    }
}
