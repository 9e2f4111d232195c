//! Signs of life. [zmq 10.5]

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};

use crate::options::SocketOptions;
use crate::zmtp::Command;

/// What reader and clock of one connection tell each other.
#[derive(Debug)]
pub(crate) struct Pulse {
    start: Instant,
    /// Milliseconds after `start` of the last octet received; kept only where the peer's silence has an end.
    heard: AtomicU64,
    /// Counts the times something was received: an answer may come within the same millisecond.
    beats: AtomicU64,
    /// The reader does not read: silence proves nothing.
    paused: AtomicBool,
    /// What the peer said about our silence, in milliseconds; 0 says nothing.
    ttl: AtomicU64,
    changed: Notify,
}

impl Pulse {
    pub(crate) fn new() -> Self {
        Self {
            start: Instant::now(),
            heard: AtomicU64::new(0),
            beats: AtomicU64::new(0),
            paused: AtomicBool::new(false),
            ttl: AtomicU64::new(0),
            changed: Notify::new(),
        }
    }

    fn now(&self) -> u64 {
        u64::try_from(self.start.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// An octet has arrived.
    pub(crate) fn beat(&self) {
        if self.ttl.load(Ordering::Relaxed) > 0 {
            self.heard.store(self.now(), Ordering::Relaxed);
        }
        self.beats.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn pause(&self, paused: bool) {
        self.paused.store(paused, Ordering::Relaxed);
        if !paused {
            self.beat();
        }
    }

    /// The peer allows itself this silence.
    pub(crate) fn peer_ttl(&self, deciseconds: u16) {
        let millis = u64::from(deciseconds) * 100;
        self.heard.store(self.now(), Ordering::Relaxed);
        if self.ttl.swap(millis, Ordering::Relaxed) != millis {
            self.changed.notify_one();
        }
    }

    /// Sends PINGs through `ping` and returns when the peer has been silent for too long.
    pub(crate) async fn watch(
        &self,
        options: &SocketOptions,
        speaks_3_1: bool,
        ping: impl Fn(Command),
    ) -> &'static str {
        let interval = if speaks_3_1 {
            options.heartbeat_ivl
        } else {
            Duration::ZERO
        };
        let timeout = millis(options.heartbeat_timeout.unwrap_or(options.heartbeat_ivl));
        let deciseconds =
            u16::try_from(options.heartbeat_ttl.as_millis() / 100).unwrap_or(u16::MAX);
        let mut next_ping = (!interval.is_zero()).then(|| self.now() + millis(interval));
        // When the PING that waits for an answer was sent, and what was counted then.
        let mut asked: Option<(u64, u64)> = None;
        loop {
            let ttl = self.ttl.load(Ordering::Relaxed);
            let heard = self.heard.load(Ordering::Relaxed);
            let beats = self.beats.load(Ordering::Relaxed);
            let now = self.now();
            if self.paused.load(Ordering::Relaxed) {
                asked = None;
                self.beat();
            } else if asked.is_some_and(|(_, counted)| beats != counted) {
                asked = None;
            } else if asked.is_some_and(|(at, _)| now >= at + timeout) {
                return "heartbeat timeout";
            } else if ttl > 0 && now >= heard + ttl {
                return "heartbeat TTL expired";
            }
            if next_ping.is_some_and(|at| now >= at) {
                if asked.is_none() {
                    asked = Some((now, beats));
                    ping(Command::Ping {
                        ttl_deciseconds: deciseconds,
                        context: Bytes::new(),
                    });
                }
                next_ping = Some(now + millis(interval));
            }
            let heard = self.heard.load(Ordering::Relaxed);
            let wake = [
                next_ping,
                asked.map(|(at, _)| at + timeout),
                (ttl > 0).then_some(heard + ttl),
            ]
            .into_iter()
            .flatten()
            .min();
            match wake {
                None => self.changed.notified().await,
                Some(at) => {
                    let at = self.start + Duration::from_millis(at.max(now + 1));
                    tokio::select! {
                        () = sleep_until(at) => {}
                        () = self.changed.notified() => {}
                    }
                }
            }
        }
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis())
        .unwrap_or(u64::MAX / 4)
        .max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// libzmq#4226: 70 s are 70 s and not what is left of them in 16 bits.
    #[tokio::test(start_paused = true)]
    async fn zmq_19_5_a_ttl_of_seventy_seconds_ends_after_seventy_seconds() {
        let pulse = Pulse::new();
        pulse.peer_ttl(700);
        let start = Instant::now();
        let why = pulse
            .watch(&SocketOptions::default(), true, |_| {
                panic!("heartbeats are off")
            })
            .await;
        assert_eq!(why, "heartbeat TTL expired");
        assert!(
            (69..=71).contains(&start.elapsed().as_secs()),
            "{:?}",
            start.elapsed()
        );
    }

    /// libzmq#1245, #2709: any octet is a sign of life; none within the time is the end.
    #[tokio::test(start_paused = true)]
    async fn zmq_19_8_silence_is_noticed_within_interval_and_timeout() {
        let options = SocketOptions {
            heartbeat_ivl: Duration::from_secs(10),
            heartbeat_timeout: Some(Duration::from_secs(3)),
            ..SocketOptions::default()
        };
        let pulse = Pulse::new();
        let pings = std::cell::Cell::new(0);
        let start = Instant::now();
        let watch = pulse.watch(&options, true, |_| pings.set(pings.get() + 1));
        let octets = async {
            for _ in 0..50 {
                tokio::time::sleep(Duration::from_secs(2)).await;
                pulse.beat();
            }
        };
        let (why, ()) = tokio::join!(watch, octets);
        assert_eq!(why, "heartbeat timeout");
        let silent = start.elapsed().as_secs() - 100;
        assert!(silent <= 13, "{silent}");
        assert!((10..=12).contains(&pings.get()), "{}", pings.get());
    }

    #[tokio::test(start_paused = true)]
    async fn zmq_9_a_paused_reader_suspends_the_clocks() {
        let options = SocketOptions {
            heartbeat_ivl: Duration::from_secs(1),
            ..SocketOptions::default()
        };
        let pulse = Pulse::new();
        pulse.peer_ttl(10);
        pulse.pause(true);
        let watch = pulse.watch(&options, true, |_| {});
        assert!(
            tokio::time::timeout(Duration::from_secs(60), watch)
                .await
                .is_err()
        );
    }
}
