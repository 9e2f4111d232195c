//! What a link sees of its route, and what the route may say through it.

use std::convert::Infallible;
use std::future::{Future, pending};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};
use weida_bridge::{Claim, ConnectionState};
use weida_net::{BrokerUrl, Disconnect};

use super::Broker;
use super::connection::{Connection, Event};
use super::notice::Notice;
use super::wire::{Facts, Heard, Line, Wire};
use crate::client::reason;
use crate::codec::MessageRef;
use crate::metrics::BrokerMetrics;

/// How long a complaint may come after the answer behind it.
const COMPLAINTS_BEHIND: Duration = Duration::from_millis(5);
/// After this a server that cannot answer us has nothing against what we asked for.
const NO_COMPLAINT: Duration = Duration::from_millis(250);

/// A kind of connection to a server.
pub(crate) trait Connect: Send + Sized {
    /// Connects to one address and logs in.
    fn open(
        broker: &Broker,
        url: &BrokerUrl,
        metrics: &Arc<BrokerMetrics>,
    ) -> impl Future<Output = Result<Self, Disconnect>> + Send;

    /// Returns what the server reported about itself.
    fn facts(&self) -> &Facts;
}

/// What the connections of one link are for.
pub(crate) trait Role: Send + 'static {
    type Connection: Connect;

    /// Serves until the connection ends; after `seat.stop` until what is on its way is finished, or its time is over.
    fn serve(
        &mut self,
        connection: Self::Connection,
        seat: &Seat,
    ) -> impl Future<Output = Disconnect> + Send;

    /// Goes on with what needs no connection.
    ///
    /// Dropped and called again as often as there is none.
    fn idle(&mut self) -> impl Future<Output = Infallible> + Send {
        pending()
    }

    /// Reports the connection's state to the route.
    fn set_state(&self, state: ConnectionState);

    /// Completes the work of a connection that has ended, also if `serve` was cancelled.
    fn disconnected(&mut self, _end: &Disconnect, _seat: &Seat) {}
}

/// Where a role sits: how it is heard above.
pub(crate) struct Seat {
    pub(crate) metrics: Arc<BrokerMetrics>,
    /// Cancelled at shutdown.
    pub(crate) stop: CancellationToken,
    /// How long a role may finish what is on its way after its stop.
    pub(crate) drain: Duration,
    /// There is no other server to go to.
    pub(super) alone: bool,
}

impl Seat {
    /// Counts and logs a notice. Fails if the server is shutting down and another one is known.
    pub(crate) fn record(&self, notice: &Notice) -> Result<(), Disconnect> {
        match notice {
            Notice::LameDuck => {
                self.metrics.lame_duck.inc();
                if !self.alone {
                    return Err(reason::LAME_DUCK);
                }
                warn!("server is in lame duck mode and no other server is known");
            }
            Notice::MayNotPublish(subject) => {
                self.metrics.denied.inc();
                warn!(subject = ?Claim(subject), "publish permission denied");
            }
            Notice::MayNotSubscribe { subject, queue } => {
                self.metrics.denied.inc();
                warn!(%subject, ?queue, "subscribe permission denied");
            }
            Notice::Other(text) => {
                self.metrics.server_errors.inc();
                debug!(text = ?Claim(text), "server reported an error");
            }
        }
        Ok(())
    }

    /// Waits until the server has processed everything written so far, and passes the messages
    /// that arrive until then to `on_message`. Fails if the server denies a subscription.
    pub(crate) async fn ping(
        &self,
        connection: &mut Connection,
        mut on_message: impl FnMut(MessageRef<'_>),
    ) -> Result<(), Disconnect> {
        let (ping, within) = (connection.ping(), connection.answer_timeout);
        let answered = timeout(within, async {
            loop {
                match connection.next_event()? {
                    None => connection.exchange().await?,
                    Some(Event::Message(message)) => on_message(message),
                    Some(Event::Pong(pong)) if pong == ping => return Ok(()),
                    Some(Event::Pong(_)) => {}
                    Some(Event::Notice(notice)) => {
                        // A server in lame duck mode still answers, and closes the connection later.
                        let _: Result<(), Disconnect> = self.record(&notice);
                        if let Notice::MayNotSubscribe { subject, .. } = notice {
                            return Err(may_not_read(&subject));
                        }
                    }
                }
            }
        });
        answered.await.unwrap_or(Err(reason::SILENT))
    }

    /// Counts what a connection said. What only the route can judge comes back.
    pub(crate) fn judge(&self, line: &Line, heard: Heard) -> Result<Heard, Disconnect> {
        match &heard {
            Heard::Ended => return Err(reason::LOST),
            Heard::Echo | Heard::NoEcho => {}
            Heard::Notice(notice) => {
                self.record(notice)?;
                if let Notice::MayNotPublish(subject) = notice {
                    line.deny(subject);
                }
            }
        }
        Ok(heard)
    }

    /// Waits until the server has judged everything that was written before.
    pub(crate) async fn round_trip(&self, wire: &mut Wire) -> Result<(), Disconnect> {
        let (within, silence) = match wire.facts.inbox {
            true => {
                let asked = wire.line.ask_echo().await;
                asked.map_err(|_gone| reason::LOST)?;
                (wire.line.answer_timeout(), Err(reason::SILENT))
            }
            // We cannot hear ourselves, only complaints.
            false => (NO_COMPLAINT, Ok(())),
        };
        let answered = timeout(within, async {
            loop {
                match self.judge(&wire.line, wire.watch.next().await)? {
                    Heard::Echo | Heard::NoEcho => return Ok(()),
                    Heard::Notice(Notice::MayNotSubscribe { subject, .. }) => {
                        return Err(may_not_read(&subject));
                    }
                    Heard::Notice(_) | Heard::Ended => {}
                }
            }
        });
        match answered.await {
            Ok(Ok(())) => {}
            Ok(Err(end)) => return Err(end),
            Err(_elapsed) => return silence,
        }
        // Complaints travel beside messages inside the library, and may be a moment later.
        let complaint = timeout(COMPLAINTS_BEHIND, self.attend(wire, pending::<()>()));
        match complaint.await {
            Ok(Err(end)) => Err(end),
            Ok(Ok(())) | Err(_) => Ok(()),
        }
    }

    /// Waits for something that needs the connection, and hears what it says meanwhile.
    pub(crate) async fn attend<T>(
        &self,
        wire: &mut Wire,
        work: impl Future<Output = T>,
    ) -> Result<T, Disconnect> {
        let mut work = pin!(work);
        loop {
            tokio::select! {
                biased;
                heard = wire.watch.next() => {
                    if let Heard::Notice(Notice::MayNotSubscribe { subject, .. }) =
                        self.judge(&wire.line, heard)?
                    {
                        return Err(may_not_read(&subject));
                    }
                }
                done = &mut work => return Ok(done),
            }
        }
    }
}

/// The route cannot read what it is for.
pub(crate) fn may_not_read(subject: &str) -> Disconnect {
    reason::misconfigured("no permission to subscribe to the subject").with_detail(subject)
}
