//! A client with a persistent session. It reconnects with backoff, and then resends its
//! unacknowledged messages.

use std::io;
use std::time::Duration;

use rand::random_range;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::connection::{Connection, Login, Packet};
use super::ledger::{Flow, Invariant, payload};
use super::load::Recorder;

/// The number of messages that a device publishes at once.
const BURST: u32 = 2;
/// The most unacknowledged messages of one client.
const WINDOW: u32 = 8;

pub(super) struct Client {
    pub(super) login: Login,
    pub(super) filters: Vec<String>,
    pub(super) source: Option<usize>,
    pub(super) is_monitor: bool,
    pub(super) is_offline: bool,
    pub(super) interval: Duration,
    pub(super) next_burst: Instant,
    /// How long the client waits for a CONNACK, or for any packet. It pings halfway through.
    pub(super) timeout: Duration,
    /// Whether the session's subscriptions have been acknowledged.
    pub(super) is_established: bool,
    pub(super) recorder: Recorder,
}

const fn packet_id(number: u32) -> u16 {
    (number % 65_535) as u16 + 1
}

impl Client {
    pub(super) async fn run(mut self) {
        let mut backoff = self.timeout / 20;
        loop {
            sleep(backoff.mul_f64(random_range(0.5..1.0))).await;
            if self.is_offline && self.is_established && !self.recorder.lock().is_collecting {
                continue;
            }
            let Ok(Ok(connection)) = timeout(self.timeout, Connection::open(&self.login)).await
            else {
                backoff = (backoff * 2).min(self.timeout / 5);
                continue;
            };
            backoff = self.timeout / 20;
            self.recorder.lock().connected += usize::from(!self.is_offline);
            drop(self.serve(connection).await);
            let mut seen = self.recorder.lock();
            seen.connected -= usize::from(!self.is_offline);
            seen.reconnects += 1;
        }
    }

    async fn serve(&mut self, mut connection: Connection) -> io::Result<()> {
        if self.is_established && !connection.has_session {
            let text = format!("{} has lost its session", self.login.id);
            self.recorder.violate(Invariant::SessionPresent, &text);
        }
        // A resumed session is not subscribed again, so that a lost subscription shows.
        if !self.is_established || !connection.has_session {
            connection.subscribe(&self.filters).await?;
        }
        self.publish(&mut connection, true).await?;
        let mut silent_since = Instant::now();
        let mut has_pinged = false;
        loop {
            let limit = if has_pinged {
                self.timeout
            } else {
                self.timeout / 2
            };
            tokio::select! {
                biased;
                packet = connection.receive() => {
                    self.handle(packet?)?;
                    silent_since = Instant::now();
                    has_pinged = false;
                }
                () = sleep_until(silent_since + limit) => {
                    if std::mem::replace(&mut has_pinged, true) {
                        return Err(io::ErrorKind::TimedOut.into());
                    }
                    connection.ping().await?;
                }
                () = sleep_until(self.next_burst) => {
                    // The phase stays, so that an outage does not synchronize the devices.
                    while self.next_burst <= Instant::now() {
                        self.next_burst += self.interval;
                    }
                    self.publish(&mut connection, false).await?;
                }
            }
        }
    }

    /// Sends the unacknowledged messages again, or else the next burst.
    async fn publish(&self, connection: &mut Connection, is_resend: bool) -> io::Result<()> {
        let Some(index) = self.source else {
            return Ok(());
        };
        let (topic, flags, numbers) = {
            let mut seen = self.recorder.lock();
            let burst = if self.is_monitor { 1 } else { BURST };
            let burst = if seen.is_publishing && !is_resend {
                burst
            } else {
                0
            };
            let source = &mut seen.ledger.sources[index];
            let first = if is_resend {
                source.acknowledged
            } else {
                source.published
            };
            source.published = (source.published + burst).min(source.acknowledged + WINDOW);
            let flags = u8::from(is_resend) << 3 | u8::from(source.is_retained);
            (source.topic.clone(), flags, first..source.published)
        };
        for number in numbers {
            connection
                .publish(&topic, packet_id(number), flags, &payload(index, number))
                .await?;
        }
        Ok(())
    }

    fn handle(&mut self, packet: Packet) -> io::Result<()> {
        let mut seen = self.recorder.lock();
        match packet {
            Packet::Publish { topic, payload, .. } => {
                let flow = match self.source {
                    Some(_) => Flow::Subscription,
                    None if self.is_offline => Flow::OfflineSession,
                    None if topic.starts_with("jobs/") => Flow::UnorderedRoute,
                    None => Flow::SharedSubscription,
                };
                seen.ledger.deliver(flow, &payload);
            }
            Packet::PubAck { id, reason } => {
                let source = &mut seen.ledger.sources[self.source.unwrap()];
                let expected = packet_id(source.acknowledged);
                if id != expected || reason >= 0x80 {
                    let topic = &source.topic;
                    let text = format!("{topic}: PUBACK {id} ({reason:#x}), expected {expected}");
                    let invariant = if id == expected {
                        Invariant::NoRefusal
                    } else {
                        Invariant::Order
                    };
                    seen.ledger.violate(invariant, &text);
                    return Err(io::Error::other(text));
                }
                source.acknowledged += 1;
                if self.is_monitor {
                    seen.pulses.push(self.recorder.now());
                } else if let Some(times) = seen.device_pulses.get_mut(self.source.unwrap()) {
                    times.push(self.recorder.now());
                }
            }
            Packet::SubAck => {
                seen.subscribing -= usize::from(!std::mem::replace(&mut self.is_established, true));
                if self.is_offline && !seen.is_collecting {
                    return Err(io::Error::other("going offline"));
                }
            }
            Packet::PingResponse => {}
        }
        Ok(())
    }
}
