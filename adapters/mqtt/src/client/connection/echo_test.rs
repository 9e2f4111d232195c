//! Runs the [`EchoProbe`](crate::client::echo_probe::EchoProbe), and holds the broker's messages
//! back meanwhile, so that its result applies to them.

use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::Instant;

use super::{BrokerDriver, CloseReason};
use crate::client::echo_probe::ProbeState;
use crate::codec::{Packet, Publish, Suback};
use crate::routes::client::PublishDefect;

/// The limits of what is held back. Beyond them, an echo is forwarded as a duplicate.
const MAX_HELD_TIME: Duration = Duration::from_secs(5);
const MAX_HELD_MESSAGES: usize = 4096;
const MAX_HELD_BYTES: usize = 1 << 20;

/// The messages that wait for the result of the test.
#[derive(Debug)]
pub(super) struct HeldMessages {
    messages: Vec<(Publish, Option<PublishDefect>)>,
    bytes: usize,
    until: Instant,
}

impl<S: AsyncRead + AsyncWrite + Unpin> BrokerDriver<'_, S> {
    /// Handles a PUBLISH, or holds it back. Starts the test if it looks like one of our own.
    pub(super) fn on_arrival(
        &mut self,
        publish: Publish,
        defect: Option<PublishDefect>,
    ) -> Result<(), CloseReason> {
        if self.dialect.is_bridge {
            self.test_for_echo(&publish)?;
        }
        let Some(held) = &mut self.held else {
            self.on_publish(publish, defect);
            return Ok(());
        };
        held.bytes += publish.topic.as_bytes().len() + publish.payload.len();
        held.messages.push((publish, defect));
        if held.messages.len() >= MAX_HELD_MESSAGES || held.bytes >= MAX_HELD_BYTES {
            self.release_held();
        }
        Ok(())
    }

    fn test_for_echo(&mut self, publish: &Publish) -> Result<(), CloseReason> {
        let session = &mut *self.session;
        let before = session.echo_probe.state();
        session.echo_probe.on_publish(publish);
        if matches!(before, ProbeState::Waiting { .. }) && session.echo_probe.state() != before {
            return self.finish_echo_test();
        }
        // Every broker sends our own retained values as part of its set.
        let may_be_in_set = publish.retain && session.retained.is_receiving_set();
        if before != ProbeState::Untested
            || self.stopping
            || may_be_in_set
            || !session.echo.expects(publish)
        {
            return Ok(());
        }
        let packet_id = self.subscriber.next_packet_id();
        let packets = session.echo_probe.start(packet_id, self.now);
        self.held = Some(HeldMessages {
            messages: Vec::new(),
            bytes: 0,
            until: self.now + MAX_HELD_TIME,
        });
        self.send_test_packets(packets.into_iter().flatten())
    }

    /// Handles a SUBACK if it is that of the test, and returns whether it is.
    pub(super) fn on_echo_test_suback(&mut self, suback: &Suback) -> Result<bool, CloseReason> {
        let probe = &mut self.session.echo_probe;
        let live = probe.on_suback(suback.packet_id, self.now);
        let is_of_test = live.is_some();
        self.send_test_packets(live)?;
        Ok(is_of_test)
    }

    /// Returns the next time at which [`check_echo_test`](Self::check_echo_test) has work.
    pub(super) fn echo_test_deadline(&self) -> Option<Instant> {
        let held_until = self.held.as_ref().map(|held| held.until);
        held_until.into_iter().chain(self.echo_due_at()).min()
    }

    fn echo_due_at(&self) -> Option<Instant> {
        if let ProbeState::Waiting { until } = self.session.echo_probe.state() {
            Some(until)
        } else {
            None
        }
    }

    pub(super) fn check_echo_test(&mut self) -> Result<(), CloseReason> {
        if self
            .held
            .as_ref()
            .is_some_and(|held| held.until <= self.now)
        {
            self.release_held();
        }
        // Otherwise the live message may be waiting unread.
        if self.is_input_drained && self.echo_due_at().is_some_and(|at| at <= self.now) {
            self.finish_echo_test()?;
        }
        Ok(())
    }

    fn finish_echo_test(&mut self) -> Result<(), CloseReason> {
        let probe = &mut self.session.echo_probe;
        let unsubscribe = probe.finish(self.subscriber.next_packet_id());
        self.release_held();
        self.send_test_packets(unsubscribe)
    }

    /// Passes the messages that were held back to their routes, and holds no further ones.
    pub(super) fn release_held(&mut self) {
        let Some(held) = self.held.take() else {
            return;
        };
        for (publish, defect) in held.messages {
            self.on_publish(publish, defect);
        }
        self.control.mark_ready();
    }

    /// Sends packets in this order, which a separate queue for PUBLISH would change.
    fn send_test_packets(
        &mut self,
        packets: impl IntoIterator<Item = Packet>,
    ) -> Result<(), CloseReason> {
        packets
            .into_iter()
            .try_for_each(|packet| self.send_control(&packet))
    }
}
