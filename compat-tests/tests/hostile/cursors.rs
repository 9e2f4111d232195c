//! Records of reports that were ordered, from a reporter that means harm.
//! `[wire 14, 17]`, `[weida 16: INV-11]`
//!
//! The runtime under test orders the reports: as the server in its replies, as
//! the client in what it pushes.

use std::any::Any;
use std::collections::HashMap;
use std::net::SocketAddr;

use tokio::sync::{mpsc, oneshot};
use weida_core::codes;
use weida_protocol::{DataHeader, Decoded, decode_head};

use crate::memory::{allocated, most_during};
use crate::raw::{Raw, RawServer, data, frame, soon, stopped};
use crate::subject::Subject;
use crate::world::{Case, Role};
use crate::{everywhere, ours};

everywhere! {
    wire_17_21_a_level_that_is_none
    wire_17_21_half_a_record_at_fin
    wire_14_records_in_any_shape_are_taken
    wire_14_a_reset_report_just_ends
}

ours! {
    wire_14_one_stream_for_each_report
    inv_11_records_without_end
    inv_11_reports_that_stay_open
}

/// What one report said: its place among those ordered, and the offset of
/// level 2; `None` once it is over.
type Heard = (usize, Option<u64>);

macro_rules! orders {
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

            use super::Heard;
            use crate::raw::loopback;

            const ACCEPTED: CursorLevel = CursorLevel::Known(Acknowledgement::Accepted);

            fn order() -> TransferMeta {
                let stage = CursorLevel::application(70).unwrap();
                TransferMeta::default().with_report([ACCEPTED, stage])
            }

            async fn follow(at: usize, mut cursors: Cursors, tell: mpsc::Sender<Heard>) {
                let mut last = None;
                while let Some(set) = cursors.changed().await {
                    let offset = set.offset(ACCEPTED);
                    if offset != last {
                        last = offset;
                        // One who does not listen misses steps and no more.
                        let _: Result<(), _> = tell.try_send((at, offset));
                    }
                }
                // A word that was never said is `None` above too, so the end
                // has a value of its own.
                let _: Result<(), _> = tell.send((at, Some(u64::MAX))).await;
            }

            /// Answers every request at `/echo` with an ordered report.
            pub(super) async fn serve(
                tell: mpsc::Sender<Heard>,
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

            /// Pushes one transfer with an ordered report whenever asked.
            pub(super) fn push(
                url: String,
                tell: mpsc::Sender<Heard>,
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
                    let mut at = 0;
                    while let Some(()) = more.recv().await {
                        let Ok(mut transfer) = pusher.open(order()).await else {
                            return;
                        };
                        let cursors = transfer.cursors().unwrap();
                        transfer.write_all(b"ping").await.unwrap();
                        drop(transfer.finish());
                        following.spawn(follow(at, cursors, tell.clone()));
                        at += 1;
                    }
                });
                (connected, Box::new((tasks, runtime)))
            }
        }
    };
}

orders!(ours, weida);
orders!(published, weida_published);

/// A reporter and the runtime that orders from it.
struct World {
    raw: Raw,
    /// Where the runtime serves, if it does.
    addr: Option<SocketAddr>,
    heard: mpsc::Receiver<Heard>,
    /// What was heard of reports nobody asked about yet.
    kept: HashMap<usize, Vec<Option<u64>>>,
    more: Option<mpsc::Sender<()>>,
    ordered: usize,
    _guard: Box<dyn Any + Send>,
}

/// An ordered report: its place and its number.
#[derive(Clone, Copy)]
struct Order {
    at: usize,
    id: u64,
}

/// The end of a report, as [`World::hears`] says it.
const OVER: Option<u64> = Some(u64::MAX);

impl World {
    async fn new(case: Case) -> Self {
        let (tell, heard) = mpsc::channel(4096);
        let (raw, addr, more, guard): (_, _, _, Box<dyn Any + Send>) = match case.role {
            Role::Server => {
                let (addr, guard) = match case.subject {
                    Subject::Ours => ours::serve(tell).await,
                    Subject::Published => published::serve(tell).await,
                };
                (Raw::dial(addr).await, Some(addr), None, guard)
            }
            Role::Client => {
                let server = RawServer::bind();
                let url = server.url("/jobs");
                let (more, asked) = mpsc::channel(1);
                let (connected, guard): (oneshot::Receiver<()>, _) = match case.subject {
                    Subject::Ours => ours::push(url, tell, asked),
                    Subject::Published => published::push(url, tell, asked),
                };
                let raw = server.accept().await.unwrap().greeted().await;
                soon(connected).await.unwrap();
                (raw, None, Some(more), Box::new((guard, server)))
            }
        };
        Self {
            raw,
            addr,
            heard,
            kept: HashMap::new(),
            more,
            ordered: 0,
            _guard: guard,
        }
    }

    /// One more report is ordered.
    async fn order(&mut self) -> Order {
        let bytes = match &self.more {
            None => {
                let request = [data("/echo"), b"ping".to_vec()].concat();
                self.raw.request(&request).await
            }
            Some(more) => {
                more.send(()).await.unwrap();
                self.raw.hears().await
            }
        };
        let Ok(Decoded::Value { value: head, .. }) = decode_head(&bytes, 1 << 14) else {
            panic!("no head: {bytes:?}");
        };
        let header = DataHeader::decode(head.header).unwrap();
        assert_eq!(header.report.len(), 2);
        let order = Order {
            at: self.ordered,
            id: header.report_id.unwrap(),
        };
        self.ordered += 1;
        // Numbers rise from 1, and none is used twice. [wire 14]
        assert_eq!(order.id, self.ordered as u64);
        order
    }

    /// The next thing a report said.
    async fn hears(&mut self, order: Order) -> Option<u64> {
        loop {
            if let Some(kept) = self.kept.get_mut(&order.at)
                && !kept.is_empty()
            {
                return kept.remove(0);
            }
            let (at, said) = soon(self.heard.recv()).await.unwrap();
            self.kept.entry(at).or_default().push(said);
        }
    }

    /// A whole report is still taken.
    async fn survives(&mut self) {
        for _ in 0..2 {
            let order = self.order().await;
            self.raw.say(&cursor(order, &[2, 4])).await;
            assert_eq!(self.hears(order).await, Some(4));
            assert_eq!(self.hears(order).await, OVER);
        }
        self.raw.is_open();
    }
}

/// A CURSOR head and `records`.
fn cursor(order: Order, records: &[u8]) -> Vec<u8> {
    let id = u8::try_from(order.id).unwrap();
    assert!(id < 24);
    [&frame(6, &[0xA1, 0x00, id])[..], records].concat()
}

async fn wire_17_21_a_level_that_is_none(case: Case) {
    for level in [6, 15] {
        let mut world = World::new(case).await;
        world.survives().await;
        let order = world.order().await;
        let _stream = world.raw.uni(&cursor(order, &[2, 1, level, 1])).await;
        world.raw.closed_with(codes::PROTOCOL_VIOLATION).await;
    }
}

async fn wire_17_21_half_a_record_at_fin(case: Case) {
    // A level alone, half an offset, half a level.
    for half in [&[2][..], &[2, 0x40], &[2, 1, 0x80, 0, 0]] {
        let mut world = World::new(case).await;
        world.survives().await;
        let order = world.order().await;
        let mut stream = world.raw.uni(&cursor(order, half)).await;
        world.survives().await;
        stream.finish().unwrap();
        world.raw.closed_with(codes::PROTOCOL_VIOLATION).await;
    }
}

/// Cut anywhere, repeated, going back, about what was not ordered, in long
/// varints: all of it is legal.
async fn wire_14_records_in_any_shape_are_taken(case: Case) {
    let mut world = World::new(case).await;
    let order = world.order().await;
    let mut stream = world.raw.uni(&cursor(order, &[])).await;
    let wide = [0xC0, 0, 0, 0, 0, 0, 0, 2, 0xC0, 0, 0, 0, 0, 0, 0, 9];
    for (records, offset) in [
        (&[2, 4, 2, 4, 2, 3, 5, 8][..], 4),
        (&[&wide[..], &[0x41, 0x00, 0x05]].concat(), 9),
    ] {
        for byte in records {
            soon(stream.write_all(&[*byte])).await.unwrap();
            tokio::task::yield_now().await;
        }
        assert_eq!(world.hears(order).await, Some(offset));
    }
    stream.finish().unwrap();
    assert_eq!(world.hears(order).await, OVER);
    // A report that says nothing.
    let order = world.order().await;
    world.raw.say(&cursor(order, &[])).await;
    assert_eq!(world.hears(order).await, OVER);
    world.survives().await;
}

async fn wire_14_a_reset_report_just_ends(case: Case) {
    let mut world = World::new(case).await;
    for records in [&[][..], &[2, 4], &[2, 4, 2]] {
        let order = world.order().await;
        let mut stream = world.raw.uni(&cursor(order, records)).await;
        if !records.is_empty() {
            assert_eq!(world.hears(order).await, Some(4));
        } else {
            // It must have arrived, or the reset takes the number with it.
            world.survives().await;
        }
        stream.reset(3_u32.into()).unwrap();
        assert_eq!(world.hears(order).await, OVER);
    }
    world.survives().await;
}

/// The first stream has the number; another finds it released.
async fn wire_14_one_stream_for_each_report(case: Case) {
    let mut world = World::new(case).await;
    let order = world.order().await;
    let mut first = world.raw.uni(&cursor(order, &[2, 1])).await;
    assert_eq!(world.hears(order).await, Some(1));
    for _ in 0..100 {
        let second = world.raw.uni(&cursor(order, &[2, 9, 6, 6])).await;
        stopped(&second, 3).await;
    }
    soon(first.write_all(&[2, 2])).await.unwrap();
    assert_eq!(world.hears(order).await, Some(2));
    first.finish().unwrap();
    assert_eq!(world.hears(order).await, OVER);
    world.survives().await;
}

/// Records that never end are read, cost no memory, and let others be served.
async fn inv_11_records_without_end(case: Case) {
    if !weida_testkit::in_own_process() {
        return;
    }
    let mut world = World::new(case).await;
    world.survives().await;
    let endless = world.order().await;
    let mut stream = world.raw.uni(&cursor(endless, &[])).await;
    let mut records = Vec::new();
    for offset in 0_u64..8 << 10 {
        records.push(2);
        records.extend((offset | 0xC000_0000_0000_0000).to_be_bytes());
    }
    let writing = async {
        for _ in 0..300 {
            // 21 MiB of the same words over and over: nothing of it is news.
            stream.write_all(&records).await.unwrap();
        }
    };
    let honest = async {
        match world.addr {
            // A connection of its own.
            Some(addr) => {
                let other = Raw::dial(addr).await;
                let request = [data("/echo"), b"ping".to_vec()].concat();
                for _ in 0..50 {
                    assert!(other.request(&request).await.ends_with(b"ping"));
                }
            }
            None => {
                // Beside it on the same one.
                for _ in 0..10 {
                    world.more.as_ref().unwrap().send(()).await.unwrap();
                    assert!(world.raw.hears().await.ends_with(b"ping"));
                }
            }
        }
    };
    let both = Box::pin(async { tokio::join!(writing, honest) });
    let (done, most) = most_during(tokio::time::timeout(
        std::time::Duration::from_secs(60),
        both,
    ))
    .await;
    done.unwrap();
    // Windows and buffers of both ends.
    assert!(most < 10 << 20, "{most}");
    stream.finish().unwrap();
    world.raw.is_open();
}

/// Reports that begin and then say nothing hold a number each and nothing else.
async fn inv_11_reports_that_stay_open(case: Case) {
    if !weida_testkit::in_own_process() {
        return;
    }
    let mut world = World::new(case).await;
    world.survives().await;
    let before = allocated();
    let mut open = Vec::new();
    for _ in 0..1000 {
        let Order { id, .. } = world.order().await;
        let id = u16::try_from(id).unwrap().to_be_bytes();
        let head = frame(6, &[0xA1, 0x00, 0x19, id[0], id[1]]);
        // Half of a record, which may yet become one.
        open.push(world.raw.uni(&[&head[..], &[2]].concat()).await);
    }
    let held = allocated() - before;
    assert!(held < 1000 * (16 << 10), "{held}");
    // Each goes on as if nothing had been.
    let mut last = open.pop().unwrap();
    soon(last.write_all(&[7])).await.unwrap();
    last.finish().unwrap();
    let order = Order {
        at: world.ordered - 1,
        id: world.ordered as u64,
    };
    assert_eq!(world.hears(order).await, Some(7));
    assert_eq!(world.hears(order).await, OVER);
    world.raw.is_open();
}
