//! Processes what a client has already sent before its connection is closed.
//!
//! When another connection takes over the session, or a write fails, the socket may still hold
//! publishes, and a DISCONNECT that discards the will. The driver then sends no more messages and
//! reads until the input ends, falls silent or runs out of time.

use std::time::Duration;

use tokio::time::Instant;

use super::{CloseReason, ConnectionDriver};

/// The input counts as complete after this long without data. Data that was sent earlier than the
/// new CONNECT can arrive later, for example through a proxy.
const SILENCE: Duration = Duration::from_millis(50);
/// The longest time that a flooding or paused connection can delay a takeover.
const TIMEOUT: Duration = Duration::from_millis(1500);

/// The deadlines for reading a connection's last input.
#[derive(Debug)]
pub(super) struct FinalInput {
    silent_at: Instant,
    timeout_at: Instant,
}

impl FinalInput {
    /// Returns when the driver has to check again.
    pub(super) fn deadline(&self) -> Instant {
        self.silent_at.min(self.timeout_at)
    }
}

impl ConnectionDriver {
    /// Starts reading the last input, unless that has already started.
    pub(super) fn start_final_input(&mut self) {
        self.final_input.get_or_insert_with(|| {
            Box::new(FinalInput {
                silent_at: self.now + SILENCE,
                timeout_at: self.now + TIMEOUT,
            })
        });
    }

    /// Ends the connection if no more input is expected.
    pub(super) fn check_final_input(&mut self) -> Result<(), CloseReason> {
        let Some(input) = &mut self.final_input else {
            return Ok(());
        };
        if !self.is_input_drained {
            input.silent_at = self.now + SILENCE;
        }
        if self.now < input.deadline() {
            return Ok(());
        }
        let request = self.client_handle.close_reason();
        Err(request.map_or(CloseReason::LOST, CloseReason::from))
    }
}
