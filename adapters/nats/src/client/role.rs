//! What a link sees of its route, and what the route may say through it.

use std::convert::Infallible;
use std::future::{Future, pending};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};
use weida_bridge::{Claim, Direction, Fabric, Reach, RouteId};

use super::end::End;
use super::notice::Notice;
use super::wire::{Heard, Line, Wire};
use crate::metrics::{BrokerMetrics, Ended};

/// How long a complaint may come after the answer behind it.
pub(crate) const COMPLAINTS_BEHIND: Duration = Duration::from_millis(5);
/// After this a server that cannot answer us has nothing against what we asked for.
const NO_COMPLAINT: Duration = Duration::from_millis(250);

/// What the connections of one link are for.
pub(crate) trait Role: Send + 'static {
    /// Serves until the connection ends; after `stop` until what is on its way is finished, or its time is over.
    fn serve(
        &mut self,
        wire: &mut Wire,
        seat: &Seat,
        stop: &CancellationToken,
    ) -> impl Future<Output = End> + Send;

    /// Goes on with what needs no connection.
    ///
    /// Dropped and called again as often as there is none.
    fn idle(&mut self) -> impl Future<Output = Infallible> + Send;
}

/// Where a role sits: how it is heard above.
pub(crate) struct Seat {
    pub(super) fabric: Arc<dyn Fabric>,
    pub(super) route: Option<(RouteId, Direction)>,
    pub(crate) metrics: Arc<BrokerMetrics>,
    /// How long a role may finish what is on its way after its stop.
    pub(crate) drain: Duration,
    /// There is no other server to go to.
    pub(super) alone: bool,
}

impl Seat {
    /// Messages can go and come.
    pub(crate) fn here(&self) {
        self.say(Reach::Here);
    }

    pub(super) fn say(&self, reach: Reach) {
        if let Some((route, end)) = &self.route {
            self.fabric.reach(route, *end, reach);
        }
    }

    /// Counts what a connection said. What only the route can judge comes back.
    pub(crate) fn judge(&self, line: &Line, heard: Heard) -> Result<Option<Heard>, End> {
        match &heard {
            Heard::Ended => return Err(End::LOST),
            // How many messages a slow reader lost is counted by the route that has it.
            Heard::Echo(_) | Heard::NoEcho | Heard::Notice(Notice::SlowReader) => {}
            Heard::Notice(Notice::LameDuck) => {
                self.metrics.lame_duck.add(1);
                if !self.alone {
                    return Err(End::LAME_DUCK);
                }
                warn!("server is in lame duck mode and no other server is known");
                return Ok(None);
            }
            Heard::Notice(Notice::MayNotPublish(subject)) => {
                self.metrics.denied.add(1);
                warn!(subject = ?Claim(subject), "publish permission denied");
                line.deny(subject);
            }
            Heard::Notice(Notice::MayNotSubscribe { subject, queue }) => {
                self.metrics.denied.add(1);
                warn!(%subject, ?queue, "subscribe permission denied");
            }
            Heard::Notice(Notice::Other(text)) => {
                self.metrics.server_errors.add(1);
                debug!(text = ?Claim(text), "server reported an error");
                return Ok(None);
            }
        }
        Ok(Some(heard))
    }

    /// Waits until the server has judged everything that was written before.
    pub(crate) async fn round_trip(&self, wire: &mut Wire) -> Result<(), End> {
        let (within, silence) = match wire.facts.inbox {
            true => {
                let asked = wire.line.ask_echo(0).await;
                asked.map_err(|_gone| End::LOST)?;
                let silence = End::new(Ended::Silent, "the server did not respond in time");
                (wire.line.answer_timeout(), Err(silence))
            }
            // We cannot hear ourselves, only complaints.
            false => (NO_COMPLAINT, Ok(())),
        };
        let answered = timeout(within, async {
            loop {
                match self.judge(&wire.line, wire.watch.next().await)? {
                    Some(Heard::Echo(_) | Heard::NoEcho) => return Ok(()),
                    Some(Heard::Notice(Notice::MayNotSubscribe { subject, .. })) => {
                        return Err(may_not_read(&subject));
                    }
                    Some(Heard::Notice(_) | Heard::Ended) | None => {}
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
    ) -> Result<T, End> {
        let mut work = pin!(work);
        loop {
            tokio::select! {
                biased;
                heard = wire.watch.next() => {
                    if let Some(Heard::Notice(Notice::MayNotSubscribe { subject, .. })) =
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
pub(crate) fn may_not_read(subject: &str) -> End {
    End::broken(Ended::Unfit, "no permission to subscribe to the subject").saying(subject)
}
