//! Tests of malformed and abusive cursor reports (`docs/internals/wire-protocol.md#cursors`).
//!
//! The runtime under test requests the reports: as a server in its replies, and as a client in its
//! pushes.

use std::any::Any;
use std::collections::HashMap;
use std::net::SocketAddr;

use tokio::sync::{mpsc, oneshot};
use weida_core::codes;
use weida_protocol::{DataHeader, Decoded, decode_head};

use crate::hostile::fixture::{Case, Role};
use crate::hostile::implementation::Implementation;
use crate::hostile::memory::{allocated, peak_during};
use crate::hostile::raw::{Raw, RawServer, assert_stopped, data, frame, with_step_timeout};
use crate::hostile::{test_both_runtimes_and_roles, test_our_runtime};

test_both_runtimes_and_roles! {
    reserved_level_closes_the_connection
    truncated_record_closes_the_connection
    unusual_but_valid_records_are_accepted
    reset_ends_a_report_without_error
}

test_our_runtime! {
    second_stream_for_a_report_is_stopped
    endless_records_use_bounded_memory
    idle_open_reports_use_little_memory
}

/// A report's index and its offset for `Accepted`. The special offset [`REPORT_END`] marks the end
/// of the report.
type ReportUpdate = (usize, Option<u64>);

macro_rules! impl_request_reports {
    ($module:ident, $weida:ident) => {
        mod $module {
            use std::any::Any;
            use std::net::SocketAddr;

            use tokio::sync::{mpsc, oneshot};
            use tokio::task::JoinSet;
            use $weida::{
                Acknowledgement, CursorLevel, Cursors, Identity, Runtime, RuntimeConfig,
                TransferMeta, Trust,
            };

            use super::ReportUpdate;
            use crate::hostile::raw::loopback;

            const ACCEPTED: CursorLevel = CursorLevel::Known(Acknowledgement::Accepted);

            fn order() -> TransferMeta {
                let stage = CursorLevel::application(70).unwrap();
                TransferMeta::default().with_report([ACCEPTED, stage])
            }

            async fn follow(at: usize, mut cursors: Cursors, tell: mpsc::Sender<ReportUpdate>) {
                let mut last = None;
                while let Some(set) = cursors.changed().await {
                    let offset = set.offset(ACCEPTED);
                    if offset != last {
                        last = offset;
                        // If the channel is full, intermediate updates are dropped.
                        let _: Result<(), _> = tell.try_send((at, offset));
                    }
                }
                // `None` means that no offset was reported, so the end needs its own value.
                let _: Result<(), _> = tell.send((at, Some(u64::MAX))).await;
            }

            /// Serves `/echo`, requesting a report for every reply.
            pub(super) async fn serve(
                tell: mpsc::Sender<ReportUpdate>,
            ) -> (SocketAddr, Box<dyn Any + Send>) {
                let runtime = Runtime::new(RuntimeConfig::default()).unwrap();
                let listener = runtime.listener();
                let replier = listener.replier("/echo").unwrap();
                let identity = Identity::generate().unwrap();
                let binding = listener.bind_quic(loopback(), identity).await.unwrap();
                let addr = binding.local_addr();
                let mut tasks = JoinSet::new();
                tasks.spawn(async move {
                    let mut following = JoinSet::new();
                    let mut at = 0;
                    while let Ok(mut request) = replier.accept().await {
                        let body = request.body().read_capped(64).await.unwrap();
                        let mut reply = request.reply(order()).await.unwrap();
                        let cursors = reply.cursors().unwrap();
                        reply.write_all(&body).await.unwrap();
                        drop(reply.finish());
                        following.spawn(follow(at, cursors, tell.clone()));
                        at += 1;
                    }
                });
                (addr, Box::new((binding, listener, tasks, runtime)))
            }

            /// Pushes one transfer that requests a report for each message on `more`.
            pub(super) fn push(
                url: String,
                tell: mpsc::Sender<ReportUpdate>,
                mut more: mpsc::Receiver<()>,
            ) -> (oneshot::Receiver<()>, Box<dyn Any + Send>) {
                let runtime = Runtime::new(RuntimeConfig::default()).unwrap();
                let pusher = runtime.pusher(Trust::by_address());
                let (connecting, connected) = oneshot::channel();
                let mut tasks = JoinSet::new();
                tasks.spawn(async move {
                    pusher.connect(&url).await.unwrap();
                    connecting.send(()).unwrap();
                    let mut following = JoinSet::new();
                    let mut index = 0;
                    while let Some(()) = more.recv().await {
                        let Ok(mut transfer) = pusher.open(order()).await else {
                            return;
                        };
                        let cursors = transfer.cursors().unwrap();
                        transfer.write_all(b"ping").await.unwrap();
                        drop(transfer.finish());
                        following.spawn(follow(index, cursors, tell.clone()));
                        index += 1;
                    }
                });
                (connected, Box::new((tasks, runtime)))
            }
        }
    };
}

impl_request_reports!(ours, weida);
impl_request_reports!(published, weida_published);

/// A raw reporter connected to the runtime under test.
struct Fixture {
    raw: Raw,
    /// The runtime's address, if it is the server.
    addr: Option<SocketAddr>,
    updates: mpsc::Receiver<ReportUpdate>,
    /// Updates that were received but not yet consumed, by report index.
    buffered: HashMap<usize, Vec<Option<u64>>>,
    /// Triggers another push if the runtime is the client.
    more: Option<mpsc::Sender<()>>,
    requested: usize,
    _guard: Box<dyn Any + Send>,
}

/// A requested report: its index and its ID.
#[derive(Clone, Copy)]
struct RequestedReport {
    index: usize,
    id: u64,
}

/// The value by which `next_update` signals the end of a report.
const REPORT_END: Option<u64> = Some(u64::MAX);

impl Fixture {
    async fn new(case: Case) -> Self {
        let (updates_tx, updates) = mpsc::channel(4096);
        let (raw, addr, more, guard): (_, _, _, Box<dyn Any + Send>) = match case.role {
            Role::Server => {
                let (addr, guard) = match case.implementation {
                    Implementation::Ours => ours::serve(updates_tx).await,
                    Implementation::Published => published::serve(updates_tx).await,
                };
                (Raw::dial(addr).await, Some(addr), None, guard)
            }
            Role::Client => {
                let server = RawServer::bind();
                let url = server.url("/jobs");
                let (more, more_rx) = mpsc::channel(1);
                let (connected, guard): (oneshot::Receiver<()>, _) = match case.implementation {
                    Implementation::Ours => ours::push(url, updates_tx, more_rx),
                    Implementation::Published => published::push(url, updates_tx, more_rx),
                };
                let raw = server.accept().await.unwrap().with_hello().await;
                with_step_timeout(connected).await.unwrap();
                (raw, None, Some(more), Box::new((guard, server)))
            }
        };
        Self {
            raw,
            addr,
            updates,
            buffered: HashMap::new(),
            more,
            requested: 0,
            _guard: guard,
        }
    }

    /// Makes the runtime request another report.
    async fn request_report(&mut self) -> RequestedReport {
        let bytes = match &self.more {
            None => {
                let request = [data("/echo"), b"ping".to_vec()].concat();
                self.raw.request(&request).await
            }
            Some(more) => {
                more.send(()).await.unwrap();
                self.raw.read_stream().await
            }
        };
        let Ok(Decoded::Value { value: head, .. }) = decode_head(&bytes, 1 << 14) else {
            panic!("not a valid frame: {bytes:?}");
        };
        let header = DataHeader::decode(head.header).unwrap();
        assert_eq!(header.report.len(), 2);
        let report = RequestedReport {
            index: self.requested,
            id: header.report_id.unwrap(),
        };
        self.requested += 1;
        // Report IDs count up from 1.
        assert_eq!(report.id, self.requested as u64);
        report
    }

    /// Returns the next update of a report.
    async fn next_update(&mut self, report: RequestedReport) -> Option<u64> {
        loop {
            if let Some(buffered) = self.buffered.get_mut(&report.index)
                && !buffered.is_empty()
            {
                return buffered.remove(0);
            }
            let (index, offset) = with_step_timeout(self.updates.recv()).await.unwrap();
            self.buffered.entry(index).or_default().push(offset);
        }
    }

    /// Asserts that valid reports are still accepted.
    async fn assert_alive(&mut self) {
        for _ in 0..2 {
            let report = self.request_report().await;
            self.raw.write_stream(&cursor(report, &[2, 4])).await;
            assert_eq!(self.next_update(report).await, Some(4));
            assert_eq!(self.next_update(report).await, REPORT_END);
        }
        self.raw.assert_open();
    }
}

/// Encodes a CURSOR frame followed by `records`.
fn cursor(report: RequestedReport, records: &[u8]) -> Vec<u8> {
    let id = u8::try_from(report.id).unwrap();
    assert!(id < 24);
    [&frame(6, &[0xA1, 0x00, id])[..], records].concat()
}

async fn reserved_level_closes_the_connection(case: Case) {
    for level in [6, 15] {
        let mut fixture = Fixture::new(case).await;
        fixture.assert_alive().await;
        let report = fixture.request_report().await;
        let _stream = fixture
            .raw
            .open_uni(&cursor(report, &[2, 1, level, 1]))
            .await;
        fixture
            .raw
            .assert_closed_with(codes::PROTOCOL_VIOLATION)
            .await;
    }
}

async fn truncated_record_closes_the_connection(case: Case) {
    // A missing offset, a truncated offset and a truncated level.
    for half in [&[2][..], &[2, 0x40], &[2, 1, 0x80, 0, 0]] {
        let mut fixture = Fixture::new(case).await;
        fixture.assert_alive().await;
        let report = fixture.request_report().await;
        let mut stream = fixture.raw.open_uni(&cursor(report, half)).await;
        fixture.assert_alive().await;
        stream.finish().unwrap();
        fixture
            .raw
            .assert_closed_with(codes::PROTOCOL_VIOLATION)
            .await;
    }
}

/// Records may be split, repeated, decreasing, non-minimal or for unrequested levels.
async fn unusual_but_valid_records_are_accepted(case: Case) {
    let mut fixture = Fixture::new(case).await;
    let report = fixture.request_report().await;
    let mut stream = fixture.raw.open_uni(&cursor(report, &[])).await;
    let wide = [0xC0, 0, 0, 0, 0, 0, 0, 2, 0xC0, 0, 0, 0, 0, 0, 0, 9];
    for (records, offset) in [
        (&[2, 4, 2, 4, 2, 3, 5, 8][..], 4),
        (&[&wide[..], &[0x41, 0x00, 0x05]].concat(), 9),
    ] {
        for byte in records {
            with_step_timeout(stream.write_all(&[*byte])).await.unwrap();
            tokio::task::yield_now().await;
        }
        assert_eq!(fixture.next_update(report).await, Some(offset));
    }
    stream.finish().unwrap();
    assert_eq!(fixture.next_update(report).await, REPORT_END);
    // An empty report.
    let report = fixture.request_report().await;
    fixture.raw.write_stream(&cursor(report, &[])).await;
    assert_eq!(fixture.next_update(report).await, REPORT_END);
    fixture.assert_alive().await;
}

async fn reset_ends_a_report_without_error(case: Case) {
    let mut fixture = Fixture::new(case).await;
    for records in [&[][..], &[2, 4], &[2, 4, 2]] {
        let report = fixture.request_report().await;
        let mut stream = fixture.raw.open_uni(&cursor(report, records)).await;
        if !records.is_empty() {
            assert_eq!(fixture.next_update(report).await, Some(4));
        } else {
            // Let the header arrive first, or the reset would discard the report ID.
            fixture.assert_alive().await;
        }
        stream.reset(3_u32.into()).unwrap();
        assert_eq!(fixture.next_update(report).await, REPORT_END);
    }
    fixture.assert_alive().await;
}

async fn second_stream_for_a_report_is_stopped(case: Case) {
    let mut fixture = Fixture::new(case).await;
    let report = fixture.request_report().await;
    let mut first = fixture.raw.open_uni(&cursor(report, &[2, 1])).await;
    assert_eq!(fixture.next_update(report).await, Some(1));
    for _ in 0..100 {
        let second = fixture.raw.open_uni(&cursor(report, &[2, 9, 6, 6])).await;
        assert_stopped(&second, 3).await;
    }
    with_step_timeout(first.write_all(&[2, 2])).await.unwrap();
    assert_eq!(fixture.next_update(report).await, Some(2));
    first.finish().unwrap();
    assert_eq!(fixture.next_update(report).await, REPORT_END);
    fixture.assert_alive().await;
}

async fn endless_records_use_bounded_memory(case: Case) {
    if !weida_testkit::in_own_process() {
        return;
    }
    let mut fixture = Fixture::new(case).await;
    fixture.assert_alive().await;
    let endless = fixture.request_report().await;
    let mut stream = fixture.raw.open_uni(&cursor(endless, &[])).await;
    let mut records = Vec::new();
    for offset in 0_u64..8 << 10 {
        records.push(2);
        records.extend((offset | 0xC000_0000_0000_0000).to_be_bytes());
    }
    let writing = async {
        for _ in 0..300 {
            // 21 MiB of repeated records in total.
            stream.write_all(&records).await.unwrap();
        }
    };
    let other_traffic = async {
        match fixture.addr {
            // Use a separate connection.
            Some(addr) => {
                let other = Raw::dial(addr).await;
                let request = [data("/echo"), b"ping".to_vec()].concat();
                for _ in 0..50 {
                    assert!(other.request(&request).await.ends_with(b"ping"));
                }
            }
            None => {
                // Use the same connection.
                for _ in 0..10 {
                    fixture.more.as_ref().unwrap().send(()).await.unwrap();
                    assert!(fixture.raw.read_stream().await.ends_with(b"ping"));
                }
            }
        }
    };
    let both = Box::pin(async { tokio::join!(writing, other_traffic) });
    let (result, peak) = peak_during(tokio::time::timeout(
        std::time::Duration::from_secs(60),
        both,
    ))
    .await;
    result.unwrap();
    // Allows for the windows and buffers of both peers.
    assert!(peak < 10 << 20, "{peak}");
    stream.finish().unwrap();
    fixture.raw.assert_open();
}

async fn idle_open_reports_use_little_memory(case: Case) {
    if !weida_testkit::in_own_process() {
        return;
    }
    let mut fixture = Fixture::new(case).await;
    fixture.assert_alive().await;
    let before = allocated();
    let mut open = Vec::new();
    for _ in 0..1000 {
        let RequestedReport { id, .. } = fixture.request_report().await;
        let id = u16::try_from(id).unwrap().to_be_bytes();
        let cursor_frame = frame(6, &[0xA1, 0x00, 0x19, id[0], id[1]]);
        // A partial record.
        open.push(
            fixture
                .raw
                .open_uni(&[&cursor_frame[..], &[2]].concat())
                .await,
        );
    }
    let used = allocated() - before;
    assert!(used < 1000 * (16 << 10), "{used}");
    // The reports still work.
    let mut last = open.pop().unwrap();
    with_step_timeout(last.write_all(&[7])).await.unwrap();
    last.finish().unwrap();
    let report = RequestedReport {
        index: fixture.requested - 1,
        id: fixture.requested as u64,
    };
    assert_eq!(fixture.next_update(report).await, Some(7));
    assert_eq!(fixture.next_update(report).await, REPORT_END);
    fixture.raw.assert_open();
}
