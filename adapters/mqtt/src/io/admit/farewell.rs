//! A session from its first packet to the goodbye: what it holds is given back before anybody waits for the client.

use std::sync::Arc;

use tokio_util::sync::CancellationToken;
use tracing::debug;

use super::super::close::close;
use super::super::driver::{Driver, End, Remains, Undecided};
use super::super::gate::Entered;
use super::super::host::{Finisher, Host};
use super::super::intake::{Intake, Intakes};
use super::super::stream::Stream;
use super::super::write::WriteBuffer;
use crate::config::WillOnShutdown;
use crate::metrics::{Closed, ListenerMetrics};
use crate::session::{Claim, Ending};
use crate::state::Connection;

/// A client that is let in, before anything is served.
pub(super) struct Connected {
    pub(super) claim: Claim,
    pub(super) counted: Counted,
    pub(super) entered: Entered,
}

/// One session of the gauge; dropped without an end, its task panicked, and that is counted as such.
pub(super) struct Counted {
    metrics: Arc<ListenerMetrics>,
    ended: bool,
}

impl Counted {
    pub(super) fn new(metrics: &Arc<ListenerMetrics>) -> Self {
        metrics.session_connected();
        Self {
            metrics: Arc::clone(metrics),
            ended: false,
        }
    }

    fn ended(&mut self, closed: Closed) {
        self.ended = true;
        self.metrics.count_closed(closed);
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        if !self.ended {
            self.metrics.count_closed(Closed::Internal);
        }
        self.metrics.session_disconnected();
    }
}

/// Serves the session, gives everything of it back, and closes the connection with the goodbye its end asks for.
pub(super) async fn run<I: Intakes>(
    host: Arc<Host<I>>,
    // Dropped last when the task panics: the key is free once the driver has given everything back.
    connected: Connected,
    mut driver: Box<Driver<I>>,
    stop: CancellationToken,
) {
    if stop.is_cancelled() {
        // The goodbye to all sessions may have been said before this one was among them.
        connected.claim.attached.end(Ending::Shutdown);
    }
    let end = driver.serve().await;
    // In a box: an end needs more room than a session that lies idle for days.
    Box::pin(part(host, connected, driver, stop, end)).await;
}

async fn part<I: Intakes>(
    host: Arc<Host<I>>,
    mut connected: Connected,
    driver: Box<Driver<I>>,
    stop: CancellationToken,
    end: End,
) {
    connected.counted.ended(end.closed);
    if matches!(end.closed, Closed::Malformed | Closed::ProtocolError) {
        connected.entered.violated();
    }
    debug!(reason = end.closed.as_str(), "connection ended");
    let session = Arc::clone(connected.claim.attached.session());
    let estate = &mut connected.claim.estate;
    if !end.will {
        estate.will = None;
    }
    if let Some(secs) = end.expiry_secs {
        estate.expiry_secs = host.session_expiry(secs, &session.key().principal);
    }
    if end.closed == Closed::QueueFull {
        estate.expiry_secs = 0;
    }
    estate.will_stays = stop.is_cancelled()
        && end.closed == Closed::Shutdown
        && estate.expiry_secs > 0
        && session.keeper().keeps()
        && host.config.options.mqtt.will_on_shutdown == WillOnShutdown::Keep;
    let will = estate.will_due_at_once();
    let Remains {
        stream,
        write,
        connection,
        mut intake,
        mut undecided,
    } = driver.release(will);
    intake.flush(|serial, verdict| undecided.settle(serial, verdict));
    // Without a route's answer to wait for, whoever is back already has to find how its exchanges stand.
    let undecided = (!intake.is_idle()).then_some(undecided);
    drop((connected.claim, connected.counted));
    if let Some(undecided) = undecided {
        Box::pin(finish(&host.finisher, intake, undecided)).await;
    }
    say_goodbye(stream, write, connection, end).await;
}

/// Hands what is still on its way through routes to the finisher, or sees it through here.
async fn finish<N: Intake>(finisher: &Finisher, mut intake: N, mut undecided: Undecided) {
    let mut room = finisher.room(&intake);
    if room.is_none() {
        // Clients that come and go in front of a full route must not fill our memory, nor the listener's places.
        intake.abandon();
        intake.flush(|serial, verdict| undecided.settle(serial, verdict));
        room = finisher.room(&intake);
    }
    if intake.is_idle() {
        return;
    }
    let abort = finisher.abort.clone();
    match room {
        Some(room) => {
            finisher.tasks.spawn(async move {
                let _room = room;
                tokio::select! {
                    () = abort.cancelled() => {}
                    () = intake.finish(|serial, verdict| undecided.settle(serial, verdict)) => {}
                }
            });
        }
        None => tokio::select! {
            () = abort.cancelled() => {}
            () = intake.finish(|serial, verdict| undecided.settle(serial, verdict)) => {}
        },
    }
}

async fn say_goodbye(stream: Stream, mut write: WriteBuffer, mut connection: Connection, end: End) {
    if end.closed == Closed::Lost {
        return;
    }
    if let Some(last) = end.reason.and_then(|reason| connection.close(reason)) {
        // What cannot be said within the client's own limits is left unsaid.
        let _: Result<usize, _> = connection.write(&last, write.control());
    }
    let left = matches!(end.closed, Closed::Client | Closed::ClientWithWill);
    if left && write.pending_bytes() == 0 && stream.is_bare() {
        // It said its last word and heard ours: closing is all that is left.
        return;
    }
    Box::pin(close(stream, write)).await;
}
