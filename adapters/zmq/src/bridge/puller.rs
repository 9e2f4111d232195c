//! A PULL socket as the source of a route.
//!
//! The socket is read only while the route has admitted everything read before, so a full route
//! applies backpressure to the PUSH peers.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;

use tokio_util::sync::CancellationToken;

use super::intake::Intake;
use super::station::Station;
use crate::message::Message;

/// The task of a PULL socket.
#[derive(Debug)]
pub(super) struct Puller {
    pub(super) station: Arc<Station>,
    pub(super) intake: Intake,
}

impl Puller {
    /// Reads until `stop`. Unless that is a `shutdown`, unread messages stay for the next route.
    pub(super) async fn run(mut self, stop: CancellationToken, shutdown: &CancellationToken) {
        loop {
            let next = async {
                self.intake.flush().await;
                self.station.recv().await
            };
            let message = tokio::select! {
                biased;
                () = stop.cancelled() => break,
                message = next => message,
            };
            let Some(message) = message else { return };
            let count = self.read_batch(message);
            // A reload may close the route as soon as this task yields.
            let _: Poll<()> = poll_fn(|cx| Poll::Ready(self.intake.poll_flush(cx))).await;
            super::pace(count).await;
        }
        // Peers do not resend the messages that the socket has already received.
        let mut left = self.station.socket.shared.waiting_in();
        self.intake.flush().await;
        while left > 0
            && shutdown.is_cancelled()
            && let Some(message) = self.station.try_recv()
        {
            left = left.saturating_sub(self.read_batch(message));
            self.intake.flush().await;
        }
    }

    fn read_batch(&mut self, first: Message) -> usize {
        let Self { station, intake } = self;
        station.read_batch(first, |peer, frames, now| intake.push(peer, frames, now))
    }
}
