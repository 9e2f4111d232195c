//! ZMTP heartbeats: sends PING commands and detects unresponsive peers (37/ZMTP).

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};

use crate::options::SocketOptions;
use crate::zmtp::Command;

/// Heartbeat state shared by a connection's reader and its timer.
#[derive(Debug)]
pub(crate) struct HeartbeatMonitor {
    start: Instant,
    /// Time of the last received byte in milliseconds since `start`. Only updated if the peer set a
    /// TTL.
    last_received: AtomicU64,
    /// Number of reads. A timestamp is not enough, because a PONG can arrive within the same
    /// millisecond.
    reads: AtomicU64,
    /// Whether the reader is paused by backpressure. Timeouts are suspended meanwhile.
    paused: AtomicBool,
    /// The TTL from the peer's last PING in milliseconds, or 0 for none.
    ttl: AtomicU64,
    changed: Notify,
}

impl HeartbeatMonitor {
    pub(crate) fn new() -> Self {
        Self {
            start: Instant::now(),
            last_received: AtomicU64::new(0),
            reads: AtomicU64::new(0),
            paused: AtomicBool::new(false),
            ttl: AtomicU64::new(0),
            changed: Notify::new(),
        }
    }

    fn now(&self) -> u64 {
        u64::try_from(self.start.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// Records that data was received.
    pub(crate) fn record_activity(&self) {
        if self.ttl.load(Ordering::Relaxed) > 0 {
            self.last_received.store(self.now(), Ordering::Relaxed);
        }
        self.reads.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn set_paused(&self, paused: bool) {
        self.paused.store(paused, Ordering::Relaxed);
        if !paused {
            self.record_activity();
        }
    }

    /// Sets the TTL from the peer's PING.
    pub(crate) fn set_peer_ttl(&self, deciseconds: u16) {
        let millis = u64::from(deciseconds) * 100;
        self.last_received.store(self.now(), Ordering::Relaxed);
        if self.ttl.swap(millis, Ordering::Relaxed) != millis {
            self.changed.notify_one();
        }
    }

    /// Sends PINGs through `ping`. Returns the cause when the heartbeat timeout or the peer's TTL
    /// expires.
    pub(crate) async fn run(
        &self,
        options: &SocketOptions,
        is_zmtp_3_1: bool,
        ping: impl Fn(Command),
    ) -> &'static str {
        let interval = if is_zmtp_3_1 {
            options.heartbeat_ivl
        } else {
            Duration::ZERO
        };
        let timeout = millis(options.heartbeat_timeout.unwrap_or(options.heartbeat_ivl));
        let deciseconds =
            u16::try_from(options.heartbeat_ttl.as_millis() / 100).unwrap_or(u16::MAX);
        let mut next_ping = (!interval.is_zero()).then(|| self.now() + millis(interval));
        // The send time of the outstanding PING, and the read count at that time.
        let mut outstanding_ping: Option<(u64, u64)> = None;
        loop {
            let ttl = self.ttl.load(Ordering::Relaxed);
            let last_received = self.last_received.load(Ordering::Relaxed);
            let reads = self.reads.load(Ordering::Relaxed);
            let now = self.now();
            if self.paused.load(Ordering::Relaxed) {
                outstanding_ping = None;
                self.record_activity();
            } else if outstanding_ping.is_some_and(|(_, reads_at_ping)| reads != reads_at_ping) {
                outstanding_ping = None;
            } else if outstanding_ping.is_some_and(|(time, _)| now >= time + timeout) {
                return "heartbeat timeout";
            } else if ttl > 0 && now >= last_received + ttl {
                return "heartbeat TTL expired";
            }
            if next_ping.is_some_and(|time| now >= time) {
                if outstanding_ping.is_none() {
                    outstanding_ping = Some((now, reads));
                    ping(Command::Ping {
                        ttl_deciseconds: deciseconds,
                        context: Bytes::new(),
                    });
                }
                next_ping = Some(now + millis(interval));
            }
            let last_received = self.last_received.load(Ordering::Relaxed);
            let wake = [
                next_ping,
                outstanding_ping.map(|(time, _)| time + timeout),
                (ttl > 0).then_some(last_received + ttl),
            ]
            .into_iter()
            .flatten()
            .min();
            match wake {
                None => self.changed.notified().await,
                Some(time) => {
                    let time = self.start + Duration::from_millis(time.max(now + 1));
                    tokio::select! {
                        () = sleep_until(time) => {}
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

    /// Regression test for libzmq#4226, where the TTL overflowed 16 bits.
    #[tokio::test(start_paused = true)]
    async fn long_ttl_does_not_overflow() {
        let heartbeat = HeartbeatMonitor::new();
        heartbeat.set_peer_ttl(700);
        let start = Instant::now();
        let reason = heartbeat
            .run(&SocketOptions::default(), true, |_| {
                panic!("heartbeats are off")
            })
            .await;
        assert_eq!(reason, "heartbeat TTL expired");
        assert!(
            (69..=71).contains(&start.elapsed().as_secs()),
            "{:?}",
            start.elapsed()
        );
    }

    /// Any received byte counts as a reply to a PING (libzmq#1245, libzmq#2709).
    #[tokio::test(start_paused = true)]
    async fn silent_peer_times_out_within_interval_plus_timeout() {
        let options = SocketOptions {
            heartbeat_ivl: Duration::from_secs(10),
            heartbeat_timeout: Some(Duration::from_secs(3)),
            ..SocketOptions::default()
        };
        let heartbeat = HeartbeatMonitor::new();
        let pings = std::cell::Cell::new(0);
        let start = Instant::now();
        let watch = heartbeat.run(&options, true, |_| pings.set(pings.get() + 1));
        let traffic = async {
            for _ in 0..50 {
                tokio::time::sleep(Duration::from_secs(2)).await;
                heartbeat.record_activity();
            }
        };
        let (reason, ()) = tokio::join!(watch, traffic);
        assert_eq!(reason, "heartbeat timeout");
        let silent = start.elapsed().as_secs() - 100;
        assert!(silent <= 13, "{silent}");
        assert!((10..=12).contains(&pings.get()), "{}", pings.get());
    }

    #[tokio::test(start_paused = true)]
    async fn paused_reader_suspends_timeouts() {
        let options = SocketOptions {
            heartbeat_ivl: Duration::from_secs(1),
            ..SocketOptions::default()
        };
        let heartbeat = HeartbeatMonitor::new();
        heartbeat.set_peer_ttl(10);
        heartbeat.set_paused(true);
        let watch = heartbeat.run(&options, true, |_| {});
        assert!(
            tokio::time::timeout(Duration::from_secs(60), watch)
                .await
                .is_err()
        );
    }
}
