//! Decides how much flow-control credit an accepted connection gets, if it has a
//! [`PeerMemory`](crate::relay::PeerMemory).
//!
//! QUIC must keep whatever follows a gap in a stream, and cannot take credit back. So the windows and
//! the stream limits start small. They grow to a few times what the line carries in a round trip, as
//! far as the account has room.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use quinn::VarInt;
use tokio::sync::Notify;
use weida_core::Limits;

use crate::quic_config::{INITIAL_STREAM_LIMIT, SEND_WINDOW_BYTES, streams, window};

/// The smallest window of a permitted connection, in each direction.
pub const MIN_WINDOW_BYTES: u64 = 32 << 10;
/// The largest window with which a connection starts.
const MAX_INITIAL_WINDOW_BYTES: u64 = 512 << 10;
/// A connection starts with this part of the room, so that a fleet of idle ones leaves most of it.
const INITIAL_DIVISOR: u64 = 1024;
const MIN_STREAMS: u64 = 32;
/// The memory of a stream whose message waits to be read.
const STREAM_BYTES: u64 = 2 << 10;
/// The credit covers this many round trips. Slow start doubles the rate in each one, and new credit
/// needs another one to take effect.
const ROUND_TRIPS: u64 = 4;
/// On a shorter line, the time that both sides take to schedule their tasks counts instead.
const MIN_RTT: Duration = Duration::from_millis(2);
/// The traffic after which an idle connection is sampled again, and what a stream counts toward it.
const WAKE_BYTES: u64 = 8 << 10;
const WAKE_BYTES_PER_STREAM: u64 = 512;
/// The most that quinn keeps of the packets of one stream, besides its data.
const PINNED_BYTES_PER_STREAM: u64 = 32 << 10;
/// The size of a packet with only acknowledgements, and of the headers of any other.
const PACKET_BYTES: u64 = 64;
/// The handshake and the probes for the packet size.
const SETUP_BYTES: u64 = 64 << 10;

/// The flow-control limits of a connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Credit {
    /// The bytes that the peer may send before the application reads them.
    pub(crate) receive: u64,
    /// The bytes that may wait for the peer's acknowledgement.
    pub(crate) send: u64,
    /// The streams of each kind that the peer may have open.
    pub(crate) streams: u64,
}

impl Credit {
    const MIN: Self = Self {
        receive: MIN_WINDOW_BYTES,
        send: MIN_WINDOW_BYTES,
        streams: MIN_STREAMS,
    };

    /// Returns the credit of a new connection whose account has `room` bytes.
    pub(crate) fn initial(room: u64) -> Self {
        let window = (room / INITIAL_DIVISOR).clamp(MIN_WINDOW_BYTES, MAX_INITIAL_WINDOW_BYTES);
        Self {
            receive: window,
            send: window,
            streams: (window / STREAM_BYTES).clamp(MIN_STREAMS, INITIAL_STREAM_LIMIT.into()),
        }
    }

    /// Gives a connection this credit, as far as `limits` allow.
    pub(crate) fn apply(self, quic: &quinn::Connection, limits: &Limits) {
        let (uni, bidi) = streams(limits);
        let granted = u32::try_from(self.streams).unwrap_or(u32::MAX);
        // Bidirectional streams may stay open for ever, so waiting for one to end is no option.
        let granted_bidi = granted.max(INITIAL_STREAM_LIMIT);
        quic.set_max_concurrent_uni_streams(VarInt::from_u32(uni.min(granted)));
        quic.set_max_concurrent_bi_streams(VarInt::from_u32(bidi.min(granted_bidi)));
        quic.set_receive_window(window(self.receive.min(limits.connection_receive_window)));
        quic.set_send_window(self.send);
    }

    /// Returns the bytes that are charged beyond the minimum.
    pub(crate) const fn extra_bytes(self) -> u64 {
        let windows = self.receive + self.send - Self::MIN.receive - Self::MIN.send;
        windows + (self.streams - Self::MIN.streams) * STREAM_BYTES
    }

    /// Returns the credit that is closest to `wanted`, and costs at most `room` bytes more.
    pub(crate) fn grown(self, wanted: Self, limits: &Limits, mut room: u64) -> Self {
        let mut grow = |current: u64, wanted: u64, max: u64, unit_bytes: u64| {
            if wanted <= current {
                return current;
            }
            let target = wanted.checked_next_power_of_two().unwrap_or(max).min(max);
            let step = target.saturating_sub(current).min(room / unit_bytes);
            room -= step * unit_bytes;
            current + step
        };
        let max_receive = limits.connection_receive_window;
        let max_streams = limits.max_concurrent_uni_streams;
        let max_streams = max_streams.max(limits.max_concurrent_bidi_streams);
        let streams = grow(
            self.streams,
            wanted.streams,
            max_streams.into(),
            STREAM_BYTES,
        );
        let receive = grow(self.receive, wanted.receive, max_receive, 1);
        let send = grow(self.send, wanted.send, SEND_WINDOW_BYTES, 1);
        Self {
            receive,
            send,
            streams,
        }
    }
}

/// The totals of a connection at one time, or their change between two.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Traffic {
    pub(crate) received_bytes: u64,
    pub(crate) received_packets: u64,
    pub(crate) sent_bytes: u64,
    pub(crate) read_bytes: u64,
    pub(crate) streams: u64,
}

impl Traffic {
    pub(crate) const fn since(self, earlier: Self) -> Self {
        Self {
            received_bytes: self.received_bytes - earlier.received_bytes,
            received_packets: self.received_packets - earlier.received_packets,
            sent_bytes: self.sent_bytes - earlier.sent_bytes,
            read_bytes: self.read_bytes - earlier.read_bytes,
            streams: self.streams - earlier.streams,
        }
    }

    /// Returns whether this much traffic is worth another sample soon.
    pub(crate) const fn is_busy(self) -> bool {
        self.received_bytes + self.sent_bytes + self.streams * WAKE_BYTES_PER_STREAM >= WAKE_BYTES
    }

    /// Returns the credit with which a line is not slowed, if it has carried this in `elapsed`.
    pub(crate) fn wanted(self, elapsed: Duration, rtt: Duration, meter: &Meter) -> Credit {
        let round_trips = elapsed.max(MIN_RTT).div_duration_f64(rtt.max(MIN_RTT));
        let cover = |amount: u64| ((amount * ROUND_TRIPS) as f64 / round_trips) as u64;
        let receive = cover(self.received_bytes).saturating_mul(meter.shares.load(Relaxed).max(1));
        // Streams that stay open need credit too, however slowly they were opened.
        let open = meter.open_transfers.load(Relaxed);
        Credit {
            receive: receive.max(meter.requested.load(Relaxed)),
            send: cover(self.sent_bytes),
            streams: cover(self.streams).max(3 * open),
        }
    }
}

/// An estimate of the bytes that have arrived and were never read.
///
/// A peer can make quinn keep a whole packet for one byte of a stream, and can leave frame heads
/// incomplete. Neither uses up its window. Ordinary traffic keeps the estimate at zero.
#[derive(Debug, Default)]
pub(crate) struct UnreadBytes(u64);

impl UnreadBytes {
    /// Adds the latest `traffic`, and returns the bytes that `credit` does not cover.
    pub(crate) fn update(&mut self, traffic: Traffic, credit: Credit) -> u64 {
        // The factor allows for packets that were sent again.
        let explained = 2 * traffic.read_bytes + traffic.received_packets * PACKET_BYTES;
        let streams = credit.streams + credit.streams.max(INITIAL_STREAM_LIMIT.into());
        let covered = credit.receive + SETUP_BYTES;
        let max = covered + credit.receive + streams * PINNED_BYTES_PER_STREAM;
        self.0 = (self.0 + traffic.received_bytes).saturating_sub(explained);
        self.0 = self.0.min(max);
        self.0.saturating_sub(covered)
    }
}

/// The counters with which the streams of a connection report their traffic.
#[derive(Debug, Default)]
pub(crate) struct Meter {
    read_bytes: AtomicU64,
    streams: AtomicU64,
    messages: AtomicU64,
    open_transfers: AtomicU64,
    /// The number of streams among which the application divides the receive window.
    shares: AtomicU64,
    /// A receive window that the application needs, whatever the traffic.
    requested: AtomicU64,
    /// Whether `busy` is awaited, and the traffic since then.
    is_idle: AtomicBool,
    idle_bytes: AtomicU64,
    busy: Notify,
}

impl Meter {
    pub(crate) fn count_read(&self, bytes: usize) {
        self.read_bytes.fetch_add(bytes as u64, Relaxed);
        self.count_traffic(bytes as u64);
    }

    pub(crate) fn count_write(&self, bytes: usize) {
        self.count_traffic(bytes as u64);
    }

    pub(crate) fn count_stream(&self) {
        self.streams.fetch_add(1, Relaxed);
        self.count_traffic(WAKE_BYTES_PER_STREAM);
    }

    pub(crate) fn count_message(&self) {
        self.messages.fetch_add(1, Relaxed);
    }

    pub(crate) fn messages(&self) -> u64 {
        self.messages.load(Relaxed)
    }

    pub(crate) fn read_bytes(&self) -> u64 {
        self.read_bytes.load(Relaxed)
    }

    pub(crate) fn open_transfer(&self) {
        self.open_transfers.fetch_add(1, Relaxed);
    }

    pub(crate) fn close_transfer(&self) {
        self.open_transfers.fetch_sub(1, Relaxed);
    }

    pub(crate) fn set_shares(&self, streams: u64) {
        self.shares.store(streams, Relaxed);
    }

    pub(crate) fn request_window(&self, bytes: u64) {
        if self.requested.fetch_max(bytes, Relaxed) < bytes {
            self.busy.notify_one();
        }
    }

    fn count_traffic(&self, bytes: u64) {
        if self.is_idle.load(Relaxed)
            && self.idle_bytes.fetch_add(bytes, Relaxed) + bytes >= WAKE_BYTES
        {
            self.is_idle.store(false, Relaxed);
            self.busy.notify_one();
        }
    }

    /// Waits until the connection has traffic, or needs a larger window.
    pub(crate) async fn wait_until_busy(&self) {
        self.idle_bytes.store(0, Relaxed);
        self.is_idle.store(true, Relaxed);
        self.busy.notified().await;
    }

    pub(crate) fn traffic(&self, stats: &quinn::ConnectionStats) -> Traffic {
        Traffic {
            received_bytes: stats.udp_rx.bytes,
            received_packets: stats.udp_rx.datagrams,
            sent_bytes: stats.udp_tx.bytes,
            read_bytes: self.read_bytes.load(Relaxed),
            streams: self.streams.load(Relaxed),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credit_grows_only_as_far_as_it_is_wanted_allowed_and_affordable() {
        let limits = Limits::default();
        let start = Credit::initial(0);
        assert_eq!(start.extra_bytes(), 0);
        let all = Credit {
            receive: u64::MAX,
            send: u64::MAX,
            streams: u64::MAX,
        };
        assert_eq!(start.grown(Credit::default(), &limits, u64::MAX), start);
        for room in [0, 1000, 1 << 20, 10 << 20] {
            assert_eq!(start.grown(all, &limits, room).extra_bytes(), room);
        }
        let most = start.grown(all, &limits, u64::MAX);
        assert_eq!(most.receive, limits.connection_receive_window);
        assert_eq!(most.streams, u64::from(limits.max_concurrent_uni_streams));
    }

    #[test]
    fn padding_counts_as_unread_and_ordinary_traffic_does_not() {
        let credit = Credit::initial(0);
        let packets = |received_packets: u64, size: u64, read: u64| Traffic {
            received_packets,
            received_bytes: received_packets * size,
            read_bytes: received_packets * read,
            ..Traffic::default()
        };
        let mut unread = UnreadBytes::default();
        for ordinary in [(1_000_000, 40, 0), (1_000_000, 1200, 900), (20, 1200, 0)] {
            let (count, size, read) = ordinary;
            assert_eq!(unread.update(packets(count, size, read), credit), 0);
        }
        assert!(unread.update(packets(1000, 1200, 1), credit) > 1_000_000);
        assert!(unread.update(packets(1_000_000, 1200, 1), credit) < 6 << 20);
    }
}
