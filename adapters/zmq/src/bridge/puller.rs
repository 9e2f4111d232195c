//! A PULL socket as the source of a route.
//!
//! The socket is read only while the route has admitted everything read before, so a full route
//! applies backpressure to the PUSH peers.

use std::sync::Arc;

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
    pub(super) async fn run(mut self, stop: CancellationToken) {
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
            super::pace(self.read_batch(message)).await;
        }
        // Peers do not resend the messages that the socket has already received.
        let mut left = self.station.socket.shared.waiting_in();
        self.intake.flush().await;
        while left > 0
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
