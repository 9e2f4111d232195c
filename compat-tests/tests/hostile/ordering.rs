//! Numbers from a peer that names producers and topics without end.
//! `[wire 13]`, `[weida 16: INV-6]`

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::task::JoinSet;
use weida::{
    Binding, GuaranteeSet, Identity, Listener, OrderingMode, Runtime, RuntimeConfig, TransferMeta,
};

use crate::memory::settled;
use crate::raw::{Dial, Raw, data, data_with, eventually, loopback, socket, soon, text};

/// HELLO of a side that offers and requires `ordering`. [wire 25.1: G5]
fn hello(ordering: OrderingMode) -> Vec<u8> {
    let level = match ordering {
        OrderingMode::PerProducerDetect => 1,
        OrderingMode::PerProducerReassemble => 2,
        other => panic!("{other:?} is not implemented"),
    };
    let head = [
        0x57, 0x00, 0x18, 0xA7, 0x00, 0x81, 0x00, 0x01, 0x19, 0x40, 0x00, 0x02, 0x19, 0x04, 0x00,
        0x03, 0x80, 0x04, 0x80,
    ];
    [
        &head[..],
        &[0x05, 0xA1, 0x04, level, 0x06, 0xA1, 0x04, level],
    ]
    .concat()
}

/// A numbered message of a producer and a topic of its own for every `scope`,
/// with names as long as they may be.
fn numbered(scope: usize, number: u8) -> Vec<u8> {
    let mut more = vec![0x05];
    more.extend(text(&format!("{scope:0>256}")));
    more.extend([0x06, number, 0x07, 0x58, 0x20]);
    let mut producer = [0; 32];
    producer[..8].copy_from_slice(&scope.to_be_bytes());
    more.extend(producer);
    data_with("/jobs", 3, &more)
}

/// A binding that agreed to an ordering, with a puller that is read and a
/// replier that answers.
struct Ordered {
    ordering: OrderingMode,
    addr: SocketAddr,
    taken: Arc<AtomicUsize>,
    _serving: (Runtime, Listener, Binding, JoinSet<()>),
}

impl Ordered {
    async fn serve(ordering: OrderingMode) -> Self {
        let guarantees = GuaranteeSet {
            ordering,
            ..GuaranteeSet::CORE
        };
        let runtime = Runtime::new(RuntimeConfig {
            guarantees,
            ..RuntimeConfig::default()
        })
        .unwrap();
        let listener = runtime.listener();
        let puller = listener.puller("/jobs").unwrap();
        let replier = listener.replier("/echo").unwrap();
        let identity = Identity::generate().unwrap();
        let binding = listener.bind_quic(loopback(), identity).await.unwrap();
        let addr = binding.local_addr();
        let taken = Arc::new(AtomicUsize::new(0));
        let count = Arc::clone(&taken);
        let mut serving = JoinSet::new();
        serving.spawn(async move {
            while let Ok(transfer) = puller.recv().await {
                transfer.collect(16).await.unwrap();
                count.fetch_add(1, Ordering::Relaxed);
            }
        });
        serving.spawn(async move {
            while let Ok(request) = replier.accept().await {
                let mut reply = request.reply(TransferMeta::default()).await.unwrap();
                reply.write_all(b"pong").await.unwrap();
                drop(reply.finish().unwrap());
            }
        });
        Self {
            ordering,
            addr,
            taken,
            _serving: (runtime, listener, binding, serving),
        }
    }

    /// A raw peer that agreed; `from` as in [`Dial`].
    async fn peer(&self, from: Option<quinn::Endpoint>) -> Raw {
        let dial = Dial {
            from,
            ..Dial::default()
        };
        let raw = dial.dial(self.addr).await.unwrap();
        raw.say(&hello(self.ordering)).await;
        assert!(raw.hears().await.starts_with(&[0x57, 0x00]));
        raw
    }

    fn taken(&self) -> usize {
        self.taken.load(Ordering::Relaxed)
    }
}

/// The neighbour is answered, whatever somebody else does.
async fn is_served(neighbour: &Raw) {
    let ping = [data("/echo"), b"ping".to_vec()].concat();
    assert!(neighbour.request(&ping).await.ends_with(b"pong"));
    neighbour.is_open();
}

/// Forty times as many scopes as are kept, on one connection: their names alone
/// are more than the memory that may be lost to them.
#[tokio::test]
async fn inv_6_a_flood_of_scopes_costs_no_memory_and_no_neighbour() {
    const SCOPES: usize = 40_000;
    if !weida_testkit::in_own_process() {
        return;
    }
    let served = Ordered::serve(OrderingMode::PerProducerDetect).await;
    let neighbour = served.peer(None).await;
    let hostile = served.peer(None).await;
    // The table and the windows fill up first.
    let mut before = 0;
    for scope in 0..SCOPES {
        if scope == 4_000 {
            before = settled().await;
        }
        hostile.say(&numbered(scope, 7)).await;
        if scope % 4_000 == 0 {
            is_served(&neighbour).await;
        }
    }
    eventually(|| served.taken() == SCOPES).await;
    let left = settled().await.saturating_sub(before);
    assert!(left < SCOPES * 8, "{left}");
    is_served(&neighbour).await;
    hostile.is_open();
}

/// Holes in more scopes than may hold anything, again and again: what a
/// connection held is handed out when it ends, and nothing of it stays.
#[tokio::test]
async fn inv_6_holes_in_a_flood_of_scopes_end_with_their_connection() {
    const SCOPES: usize = 1_500;
    const ROUNDS: usize = 24;
    if !weida_testkit::in_own_process() {
        return;
    }
    let served = Ordered::serve(OrderingMode::PerProducerReassemble).await;
    let neighbour = served.peer(None).await;
    // One socket, so that what grows is the runtime's and not ours.
    let socket = socket();
    let mut before = 0;
    for round in 1..=ROUNDS {
        if round == ROUNDS / 2 {
            before = settled().await;
        }
        let hostile = served.peer(Some(socket.clone())).await;
        let mut sent_streams = Vec::new();
        for scope in 0..SCOPES {
            for number in [0, 2] {
                let mut stream = hostile.uni(&numbered(scope, number)).await;
                stream.finish().unwrap();
                sent_streams.push(stream);
            }
        }
        // All but what may be held is handed out while the connection lives.
        let held = RuntimeConfig::default().limits.max_reorder_hold;
        let sent = 2 * SCOPES * round;
        eventually(|| served.taken() >= sent - held).await;
        is_served(&neighbour).await;
        hostile.is_open();
        // A close takes along what has not arrived.
        for stream in &sent_streams {
            assert_eq!(soon(stream.stopped()).await, Ok(None));
        }
        hostile.connection.close(0_u32.into(), b"");
        soon(hostile.connection.closed()).await;
        eventually(|| served.taken() == sent).await;
    }
    // What one connection held, had it stayed; there were twelve.
    let left = settled().await.saturating_sub(before);
    assert!(left < 256 << 10, "{left}");
    is_served(&neighbour).await;
}
