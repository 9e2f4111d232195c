//! Tests that a peer cannot exhaust memory with sequence number scopes.
//!
//! A receiver tracks sequence numbers separately for each scope: a combination of path, topic and
//! producer ID. See `docs/internals/wire-protocol.md#sequence-numbers`.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::task::JoinSet;
use weida::{
    Binding, GuaranteeSet, Identity, Listener, OrderingMode, Runtime, RuntimeConfig, TransferMeta,
};
use weida_testkit::wait_until;

use super::memory::settled_allocations;
use crate::common::config::TestConfig as _;
use crate::common::hostile::raw::{
    DialOptions, Raw, data, data_with, loopback, socket, text, with_step_timeout,
};

/// Encodes a HELLO that offers and requires `ordering`, like test vector G5 in
/// `weida/protocol/tests/vectors/encodings.txt`.
fn hello(ordering: OrderingMode) -> Vec<u8> {
    let level = match ordering {
        OrderingMode::PerProducerDetect => 1,
        OrderingMode::PerProducerReassemble => 2,
        other => panic!("{other:?} is not implemented"),
    };
    let hello_start = [
        0x57, 0x00, 0x18, 0xA7, 0x00, 0x81, 0x00, 0x01, 0x19, 0x40, 0x00, 0x02, 0x19, 0x04, 0x00,
        0x03, 0x80, 0x04, 0x80,
    ];
    [
        &hello_start[..],
        &[0x05, 0xA1, 0x04, level, 0x06, 0xA1, 0x04, level],
    ]
    .concat()
}

/// Encodes a numbered message whose topic, of maximum length, and producer ID are unique to
/// `scope`.
fn numbered(scope: usize, number: u8) -> Vec<u8> {
    let mut more = vec![0x05];
    more.extend(text(&format!("{scope:0>256}")));
    more.extend([0x06, number, 0x07, 0x58, 0x20]);
    let mut producer = [0; 32];
    producer[..8].copy_from_slice(&scope.to_be_bytes());
    more.extend(producer);
    data_with("/jobs", 3, &more)
}

/// A server with an ordering guarantee, a puller that counts messages, and a replier.
struct OrderedServer {
    ordering: OrderingMode,
    addr: SocketAddr,
    received: Arc<AtomicUsize>,
    _serving: (Runtime, Listener, Binding, JoinSet<()>),
}

impl OrderedServer {
    async fn serve(ordering: OrderingMode) -> Self {
        let guarantees = GuaranteeSet {
            ordering,
            ..GuaranteeSet::CORE
        };
        let runtime = Runtime::new(RuntimeConfig {
            guarantees,
            ..RuntimeConfig::for_test()
        })
        .unwrap();
        let listener = runtime.listener();
        let puller = listener.puller("/jobs").unwrap();
        let replier = listener.replier("/echo").unwrap();
        let identity = Identity::generate().unwrap();
        let binding = listener.bind_quic(loopback(), identity).await.unwrap();
        let addr = binding.local_addr();
        let received = Arc::new(AtomicUsize::new(0));
        let count = Arc::clone(&received);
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
            received,
            _serving: (runtime, listener, binding, serving),
        }
    }

    /// Connects a raw peer and negotiates the ordering. For `from`, see [`DialOptions`].
    async fn peer(&self, from: Option<quinn::Endpoint>) -> Raw {
        let dial = DialOptions {
            from,
            ..DialOptions::default()
        };
        let raw = dial.dial(self.addr).await.unwrap();
        raw.write_stream(&hello(self.ordering)).await;
        assert!(raw.read_stream().await.starts_with(&[0x57, 0x00]));
        raw
    }

    fn received(&self) -> usize {
        self.received.load(Ordering::Relaxed)
    }
}

/// Asserts that a request of `other_peer` succeeds.
async fn assert_served(other_peer: &Raw) {
    let ping = [data("/echo"), b"ping".to_vec()].concat();
    assert!(other_peer.request(&ping).await.ends_with(b"pong"));
    other_peer.assert_open();
}

/// Sends forty times as many scopes as the table holds.
#[tokio::test]
async fn scope_flood_uses_bounded_memory() {
    const SCOPES: usize = 40_000;
    if !weida_testkit::in_own_process() {
        return;
    }
    let server = OrderedServer::serve(OrderingMode::PerProducerDetect).await;
    let other_peer = server.peer(None).await;
    let hostile = server.peer(None).await;
    // Let the table and the windows fill up before taking the baseline.
    let mut before = 0;
    for scope in 0..SCOPES {
        if scope == 4_000 {
            before = settled_allocations().await;
        }
        hostile.write_stream(&numbered(scope, 7)).await;
        if scope % 4_000 == 0 {
            assert_served(&other_peer).await;
        }
    }
    wait_until(|| server.received() == SCOPES).await;
    let leaked = settled_allocations().await.saturating_sub(before);
    assert!(leaked < SCOPES * 8, "{leaked}");
    assert_served(&other_peer).await;
    hostile.assert_open();
}

/// Buffered messages are delivered when their connection closes, and nothing is leaked.
#[tokio::test]
async fn gaps_in_many_scopes_leak_no_memory() {
    const SCOPES: usize = 1_500;
    const ROUNDS: usize = 24;
    if !weida_testkit::in_own_process() {
        return;
    }
    let server = OrderedServer::serve(OrderingMode::PerProducerReassemble).await;
    let other_peer = server.peer(None).await;
    // Reuse one socket, so that any growth is the runtime's.
    let socket = socket();
    let mut before = 0;
    for round in 1..=ROUNDS {
        if round == ROUNDS / 2 {
            before = settled_allocations().await;
        }
        let hostile = server.peer(Some(socket.clone())).await;
        let mut sent_streams = Vec::new();
        for scope in 0..SCOPES {
            for number in [0, 2] {
                let mut stream = hostile.open_uni(&numbered(scope, number)).await;
                stream.finish().unwrap();
                sent_streams.push(stream);
            }
        }
        // All but `max_reorder_hold` messages are delivered while the connection is open.
        let max_buffered = RuntimeConfig::default().limits.max_reorder_hold;
        let sent = 2 * SCOPES * round;
        wait_until(|| server.received() >= sent - max_buffered).await;
        assert_served(&other_peer).await;
        hostile.assert_open();
        // Wait for the receipts, since a close discards unacknowledged data.
        for stream in &sent_streams {
            assert_eq!(with_step_timeout(stream.stopped()).await, Ok(None));
        }
        hostile.connection.close(0_u32.into(), b"");
        with_step_timeout(hostile.connection.closed()).await;
        wait_until(|| server.received() == sent).await;
    }
    // Less than the state of one of the twelve measured connections.
    let leaked = settled_allocations().await.saturating_sub(before);
    assert!(leaked < 256 << 10, "{leaked}");
    assert_served(&other_peer).await;
}
