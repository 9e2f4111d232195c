//! A raw peer from which the runtime under test requests cursor reports.

use std::any::Any;
use std::collections::HashMap;
use std::net::SocketAddr;

use tokio::sync::{mpsc, oneshot};
use weida_protocol::{DataHeader, Decoded, decode_head};

use crate::common::hostile::fixture::{Case, Role};
use crate::common::hostile::implementation::Implementation;
use crate::common::hostile::raw::{Raw, RawServer, data, frame, with_step_timeout};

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
            use crate::common::config::TestConfig as _;
            use crate::common::hostile::raw::loopback;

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
                let runtime = Runtime::new(RuntimeConfig::for_test()).unwrap();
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
                let runtime = Runtime::new(RuntimeConfig::for_test()).unwrap();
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
pub(crate) struct Fixture {
    pub(crate) raw: Raw,
    /// The runtime's address, if it is the server.
    pub(crate) addr: Option<SocketAddr>,
    updates: mpsc::Receiver<ReportUpdate>,
    /// Updates that were received but not yet consumed, by report index.
    buffered: HashMap<usize, Vec<Option<u64>>>,
    /// Triggers another push if the runtime is the client.
    pub(crate) more: Option<mpsc::Sender<()>>,
    pub(crate) requested: usize,
    _guard: Box<dyn Any + Send>,
}

/// A requested report: its index and its ID.
#[derive(Clone, Copy)]
pub(crate) struct RequestedReport {
    pub(crate) index: usize,
    pub(crate) id: u64,
}

/// The value by which `next_update` signals the end of a report.
pub(crate) const REPORT_END: Option<u64> = Some(u64::MAX);

impl Fixture {
    pub(crate) async fn new(case: Case) -> Self {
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
    pub(crate) async fn request_report(&mut self) -> RequestedReport {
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
    pub(crate) async fn next_update(&mut self, report: RequestedReport) -> Option<u64> {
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
    pub(crate) async fn assert_alive(&mut self) {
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
pub(crate) fn cursor(report: RequestedReport, records: &[u8]) -> Vec<u8> {
    let id = u8::try_from(report.id).unwrap();
    assert!(id < 24);
    [&frame(6, &[0xA1, 0x00, id])[..], records].concat()
}
