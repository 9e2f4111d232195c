//! Processes what a client has already sent before its connection is closed.
//!
//! When another connection takes over the session, or a write fails, the socket may still hold
//! publishes, and a DISCONNECT that discards the will. The driver then sends no more messages and
//! reads until the input ends or falls silent. Routes spool the messages that they keep, instead of
//! slowing the client down.
//!
//! Anything else that pauses reading, such as a rate limit, still applies. When time runs out, the
//! driver reads the rest only to count what is lost.

use std::time::Duration;

use tokio::time::Instant;
use tracing::warn;
use weida_engine::Untrusted;
use weida_engine::metrics::LossCause;

use super::{CloseReason, ConnectionDriver};
use crate::codec::{Publish, QoS, TopicName};

/// The input counts as complete after this long without data. Data that was sent earlier than the
/// new CONNECT can arrive later, for example through a proxy.
const SILENCE: Duration = Duration::from_millis(50);
/// How long the publishes of a flooding or paused connection are still processed.
const PROCESSING_TIME: Duration = Duration::from_millis(1500);
/// How long the publishes behind those are counted.
const DISCARDING_TIME: Duration = Duration::from_millis(500);

/// The state of reading a connection's last input.
#[derive(Debug)]
pub(super) struct FinalInput {
    silent_at: Instant,
    /// When processing or discarding ends.
    timeout_at: Instant,
    is_discarding: bool,
    /// The number of discarded messages at QoS 0, and the topic of the first.
    lost: Option<(u64, TopicName)>,
}

impl FinalInput {
    /// Returns when the driver has to check again.
    pub(super) fn deadline(&self) -> Instant {
        self.silent_at.min(self.timeout_at)
    }

    /// Returns whether the time for processing publishes has run out.
    pub(super) const fn is_discarding(&self) -> bool {
        self.is_discarding
    }

    /// Discards a publish. One at QoS 1 or 2 stays unacknowledged, so the client still has it.
    pub(super) fn discard(&mut self, publish: &Publish) {
        if publish.qos == QoS::AtMostOnce {
            let first = || (0, publish.topic.detached());
            let (count, _) = self.lost.get_or_insert_with(first);
            *count += 1;
        }
    }
}

impl ConnectionDriver {
    /// Starts reading the last input, unless that has already started.
    pub(super) fn start_final_input(&mut self) {
        self.final_input.get_or_insert_with(|| {
            Box::new(FinalInput {
                silent_at: self.now + SILENCE,
                timeout_at: self.now + PROCESSING_TIME,
                is_discarding: false,
                lost: None,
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
        if input.timeout_at <= self.now && !input.is_discarding {
            input.is_discarding = true;
            input.timeout_at = self.now + DISCARDING_TIME;
        }
        if self.now < input.deadline() {
            return Ok(());
        }
        let request = self.client_handle.close_reason();
        Err(request.map_or(CloseReason::LOST, CloseReason::from))
    }

    /// Counts and logs the messages that were discarded.
    pub(super) fn report_discarded(&mut self) {
        let Some((messages, topic)) = self.final_input.take().and_then(|input| input.lost) else {
            return;
        };
        let metrics = &self.server.metrics;
        metrics.count_lost(LossCause::ConnectionLost, messages);
        warn!(
            parent: &self.client_handle.span(),
            code = "MQT012",
            messages,
            topic = ?Untrusted(topic.as_str()),
            "dropped the unread QoS 0 messages of a connection that has ended"
        );
    }
}
