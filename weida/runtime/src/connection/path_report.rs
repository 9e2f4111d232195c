//! Exchanges network path statistics: one REPORT stream per direction, with a record at the start
//! and then every 2 s. See `docs/internals/wire-protocol.md#report`.
//!
//! Used only on QUIC, and only if both sides list the capability. If a report stream fails, the
//! connection is unaffected and the last record remains available.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use tokio::time::Instant;
use weida_protocol::{DecodeError, Decoded, FrameKind, PathRecord, ReportHead};

use super::Connection;
use super::head::EncodedHead;
use crate::link::RecvHalf;
use crate::stats::{RemoteStats, TransportStats};

/// Interval between records.
const INTERVAL: Duration = Duration::from_secs(2);

/// Maximum number of bytes per read.
const READ_BYTES: usize = 4 << 10;

/// Number of reads before yielding, because the peer may send records continuously.
const BATCH: u32 = 16;

/// Path report state of one connection. Only the peer's latest record is kept.
#[derive(Debug, Default)]
pub(super) struct PathReports {
    latest: Mutex<Option<(PathRecord, Instant)>>,
    /// Whether the peer has opened its REPORT stream.
    stream_opened: AtomicBool,
    /// Number of record writes and reads, which do not count as connection activity.
    traffic: AtomicU64,
}

impl PathReports {
    /// Returns the peer's statistics, or `None` before its first record.
    pub(super) fn remote(&self, now: Instant) -> Option<RemoteStats> {
        let latest = self.latest.lock();
        let (record, received_at) = latest.as_ref()?;
        Some(RemoteStats::from_record(record, now - *received_at))
    }

    /// Returns how much of the connection's activity counter is caused by path reports.
    pub(super) fn traffic(&self) -> u64 {
        self.traffic.load(Ordering::Relaxed)
    }

    fn record_traffic(&self) {
        self.traffic.fetch_add(1, Ordering::Relaxed);
    }
}

/// Sends local statistics periodically until the connection closes.
///
/// # Cancel safety
///
/// Dropping the future ends the report.
pub(super) async fn send(connection: &Connection, reports: &PathReports) {
    let Ok(mut stream) = connection.open_uni().await else {
        return;
    };
    let Ok(head) = EncodedHead::encode(FrameKind::Report, &ReportHead) else {
        return;
    };
    let mut head = Some(head.into_bytes());
    while let Some(stats) = connection.link().stats() {
        let mut record = BytesMut::with_capacity(RECORD_BYTES);
        to_record(&stats).encode(&mut record);
        reports.record_traffic();
        let mut chunks = [head.take().unwrap_or_default(), record.freeze()];
        // This blocks if the peer does not read. Records are cumulative, so skipping some loses
        // nothing.
        if stream.write_chunks(&mut chunks).await.is_err() {
            return;
        }
        // End promptly on close: the connection counts against its binding's connection limit until
        // this returns.
        tokio::select! {
            biased;
            () = connection.link().closed() => return,
            () = connection.exec().sleep(INTERVAL) => {}
        }
    }
}

/// Buffer capacity for a typical record.
const RECORD_BYTES: usize = 64;

fn to_record(stats: &TransportStats) -> PathRecord {
    let micros = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
    let TransportStats { path, tx, rx, .. } = stats;
    PathRecord {
        rtt_us: micros(path.rtt),
        min_rtt_us: micros(path.min_rtt),
        cwnd: path.cwnd,
        congestion_events: path.congestion_events,
        lost_packets: path.lost_packets,
        lost_bytes: path.lost_bytes,
        sent_packets: path.sent_packets,
        current_mtu: path.current_mtu.into(),
        tx_datagrams: tx.datagrams,
        tx_bytes: tx.bytes,
        rx_datagrams: rx.datagrams,
        rx_bytes: rx.bytes,
    }
}

/// Handles a REPORT stream whose head has been read.
pub(crate) fn handle_stream(connection: &Connection, recv: RecvHalf, first: Bytes) {
    let Some(reports) = connection.path_reports() else {
        connection.close_for_violation("REPORT without the path-report capability");
        return;
    };
    if reports.stream_opened.swap(true, Ordering::Relaxed) {
        connection.close_for_violation("duplicate REPORT stream");
        return;
    }
    let read = read(connection.clone(), Arc::clone(reports), recv, first);
    connection.shared().tasks.spawn(read);
}

/// Reads until the stream or the connection ends.
async fn read(connection: Connection, reports: Arc<PathReports>, mut recv: RecvHalf, first: Bytes) {
    // Holds an incomplete record between reads.
    let mut rest = BytesMut::new();
    let mut chunk = first;
    for reads in 1u32.. {
        reports.record_traffic();
        rest.extend_from_slice(&chunk);
        if let Err(error) = consume_records(&connection, &reports, &mut rest) {
            return connection.close_for_violation(&error.to_string());
        }
        if reads.is_multiple_of(BATCH) {
            tokio::task::yield_now().await;
        }
        chunk = match recv.chunk(READ_BYTES).await {
            Ok(Some(chunk)) => chunk,
            Ok(None) if rest.is_empty() => return,
            Ok(None) => {
                return connection.close_for_violation(&DecodeError::EndInsideRecord.to_string());
            }
            // The stream was reset or the connection lost.
            Err(_) => return,
        };
    }
}

/// Consumes all complete records in `bytes` and stores the last one.
fn consume_records(
    connection: &Connection,
    reports: &PathReports,
    bytes: &mut BytesMut,
) -> Result<(), DecodeError> {
    let mut latest = None;
    while !bytes.is_empty() {
        let Decoded::Value { value, consumed } = PathRecord::decode(bytes)? else {
            break;
        };
        drop(bytes.split_to(consumed));
        latest = Some(value);
    }
    if let Some(record) = latest {
        let now = connection.exec().now();
        let mut stored = reports.latest.lock();
        *stored = Some((record, now));
    }
    Ok(())
}
