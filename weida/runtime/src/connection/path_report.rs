//! What each side tells the other about the path: a REPORT stream per
//! direction, a record at once and then one every 2 s. `[wire 8.8]`
//!
//! Only on QUIC, and only when both sides list the capability; otherwise a
//! connection holds nothing of this. A broken report stream fails nothing: the
//! latest record just gets older.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::time::Instant;
use weida_protocol::{DecodeError, Decoded, FrameKind, PathRecord, ReportHead};

use super::{Connection, RecvHalf, head};
use crate::stats::{RemoteStats, TransportStats};

/// Time between two records of one side.
const INTERVAL: Duration = Duration::from_secs(2);

/// Most bytes of records taken at a time.
const READ_BYTES: usize = 4 << 10;

/// Reads in a row before other tasks get a turn: records may come without end.
const BATCH: u32 = 16;

/// The reports of one connection: the peer's latest record and nothing older.
#[derive(Debug, Default)]
pub(super) struct PathReports {
    latest: Mutex<Option<(PathRecord, Instant)>>,
    /// The peer's one stream is there.
    taken: AtomicBool,
    /// Records written and reads of records, which are no use of the connection.
    traffic: AtomicU64,
}

impl PathReports {
    /// The peer's view of the path, `None` before its first record.
    pub(super) fn remote(&self, now: Instant) -> Option<RemoteStats> {
        let latest = self.latest.lock().unwrap_or_else(PoisonError::into_inner);
        let (record, at) = latest.as_ref()?;
        Some(RemoteStats::of(record, now - *at))
    }

    /// How much of the connection's stream traffic is reports.
    pub(super) fn traffic(&self) -> u64 {
        self.traffic.load(Ordering::Relaxed)
    }

    fn count(&self) {
        self.traffic.fetch_add(1, Ordering::Relaxed);
    }
}

/// Sends this side's view for as long as the connection lives.
///
/// # Cancel safety
///
/// Dropping the future ends the report.
pub(super) async fn send(connection: &Connection, reports: &PathReports) {
    let Ok(mut stream) = connection.open_uni().await else {
        return;
    };
    let Ok(head) = head::Frame::encode(FrameKind::Report, &ReportHead) else {
        return;
    };
    let mut head = Some(head.into_bytes());
    while let Some(stats) = connection.link().stats() {
        let mut record = BytesMut::with_capacity(RECORD_BYTES);
        record_of(&stats).encode(&mut record);
        reports.count();
        let mut chunks = [head.take().unwrap_or_default(), record.freeze()];
        // A peer that reads none of it is told nothing more; the next record
        // says what the lost ones would have.
        if stream.write_chunks(&mut chunks).await.is_err() {
            return;
        }
        // The connection keeps its place at the binding as long as this.
        tokio::select! {
            biased;
            () = connection.link().closed() => return,
            () = connection.shared().exec.sleep(INTERVAL) => {}
        }
    }
}

/// Room for a record of ordinary numbers.
const RECORD_BYTES: usize = 64;

fn record_of(stats: &TransportStats) -> PathRecord {
    let micros = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
    let TransportStats { path, tx, rx } = stats;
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

/// Takes in a REPORT stream after its head. `[wire 17]`
pub(super) fn arrived(connection: &Connection, recv: RecvHalf, first: Bytes) {
    let Some(reports) = connection.path_reports() else {
        connection.violation("REPORT without the path-report capability");
        return;
    };
    if reports.taken.swap(true, Ordering::Relaxed) {
        connection.violation("duplicate REPORT stream");
        return;
    }
    let read = read(connection.clone(), Arc::clone(reports), recv, first);
    connection.shared().tasks.spawn(read);
}

/// Reads until the stream or the connection ends.
async fn read(connection: Connection, reports: Arc<PathReports>, mut recv: RecvHalf, first: Bytes) {
    // What is left of a record that is not whole; shorter than one.
    let mut rest = BytesMut::new();
    let mut chunk = first;
    for reads in 1u32.. {
        reports.count();
        rest.extend_from_slice(&chunk);
        if let Err(error) = take(&connection, &reports, &mut rest) {
            return connection.violation(&error.to_string());
        }
        if reads.is_multiple_of(BATCH) {
            tokio::task::yield_now().await;
        }
        chunk = match recv.chunk(READ_BYTES).await {
            Ok(Some(chunk)) => chunk,
            Ok(None) if rest.is_empty() => return,
            Ok(None) => return connection.violation(&DecodeError::EndInsideRecord.to_string()),
            // Reset, or lost with the connection.
            Err(_) => return,
        };
    }
}

/// Keeps the last whole record of `bytes`, and what follows it in there.
fn take(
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
        let now = connection.shared().exec.now();
        let mut kept = reports
            .latest
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        *kept = Some((record, now));
    }
    Ok(())
}
