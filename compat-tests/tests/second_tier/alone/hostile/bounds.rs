//! Tests that floods of streams and subscriptions use bounded memory.
//!
//! A runtime reads at most `max_header_streams` frame headers at a time on each connection. Each
//! stream whose header is being read occupies one of these slots.

use std::ops::Range;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::time::Instant;
use weida_core::codes;

use super::memory::{peak_during, settled_allocations};
use crate::common::hostile::fixture::{Case, Fixture};
use crate::common::hostile::implementation::Tuning;
use crate::common::hostile::raw::{
    DialOptions, HELLO, Raw, assert_stopped, data, frame, is_unstopped, socket, subscription,
};
use crate::common::hostile::test_both_runtimes_and_roles;

test_both_runtimes_and_roles! {
    headers_wait_when_all_slots_are_stalled
    stalled_headers_use_bounded_memory
    invalid_streams_leak_no_memory
    unrequested_cursor_streams_leak_no_memory
}

/// Allowed leak per stream, less than any per-stream state could occupy.
const MAX_LEAK_BYTES: usize = 8;

/// When all header slots are stalled, even a complete header waits until one times out.
async fn headers_wait_when_all_slots_are_stalled(case: Case) {
    let stall = Duration::from_millis(2_000);
    let tuning = Tuning {
        max_header_streams: 3,
        header_timeout_ms: 2_000,
        ..Tuning::default()
    };
    let mut fixture = Fixture::connect_with(case, &tuning).await;
    // One slot is still free. Our runtime lets a message overtake before these time out. Other
    // traffic, such as MTU probes, extends both waits.
    let two = [
        fixture.raw.open_uni(&[0x57]).await,
        fixture.raw.open_uni(&[0x57]).await,
    ];
    fixture.assert_alive().await;
    for stream in &two {
        assert!(is_unstopped(stream).await);
    }

    let started = Instant::now();
    let mut stalled = Vec::new();
    for _ in 0..3 {
        stalled.push(fixture.raw.open_uni(&[0x57]).await);
    }
    fixture.assert_alive().await;
    assert!(started.elapsed() >= stall, "{:?}", started.elapsed());
    for stream in &stalled {
        assert_stopped(stream, 3).await;
    }
}

/// Each stream declares a 4 MiB header. Only received bytes are buffered, and another peer is still
/// served.
async fn stalled_headers_use_bounded_memory(case: Case) {
    const PREAMBLE: &[u8] = b"\x57\x01\x80\x40\x00\x00";
    const DECLARED_BYTES: usize = 4 << 20;
    const RECEIVED_BYTES: usize = 16 << 10;
    if !weida_testkit::in_own_process() {
        return;
    }
    let tuning = Tuning {
        header_timeout_ms: 1_000,
        max_header_bytes: DECLARED_BYTES as u64,
        ..Tuning::default()
    };
    let mut fixture = Fixture::without_hello(case, &tuning).await;
    fixture.raw.write_stream(HELLO).await;
    fixture.raw.read_stream().await;
    if let Some(outcome) = fixture.connect_result().await {
        assert_eq!(outcome, Ok(()));
    }
    let other_peer = fixture.connect_other_peer().await;
    fixture.assert_alive().await;
    fixture.assert_serves(&other_peer).await;
    let long = [PREAMBLE, &vec![0; RECEIVED_BYTES]].concat();
    let mut leaked = 0;
    // The first round warms up the stream tables.
    for _ in 0..2 {
        let before = settled_allocations().await;
        let stalling = async {
            let mut stalled = Vec::new();
            for index in 0..128 {
                let bytes = if index % 2 == 0 { &long[..] } else { PREAMBLE };
                stalled.push(fixture.raw.open_uni(bytes).await);
            }
            fixture.assert_serves(&other_peer).await;
            for stream in &stalled {
                assert!(
                    is_unstopped(stream).await,
                    "the other peer was served before the timeout"
                );
            }
            // This transfer is read once the stalled streams have timed out.
            fixture.assert_alive().await;
            stalled
        };
        let (stalled, peak) = peak_during(stalling).await;
        assert!(peak < 2 * DECLARED_BYTES, "{peak}");
        for stream in &stalled {
            assert_stopped(stream, 3).await;
        }
        drop(stalled);
        fixture.assert_alive().await;
        leaked = settled_allocations().await.saturating_sub(before);
    }
    assert!(leaked < 8 * RECEIVED_BYTES, "{leaked}");
}

/// Asserts that memory does not grow with the number of streams. `send` opens one for each ID.
///
/// A table of open streams can double once at any time. Its cost per stream falls as more streams
/// follow, and that of a leak does not.
async fn assert_no_leak(mut send: impl AsyncFnMut(Range<u32>)) {
    const STREAMS: u32 = 5_000;
    send(0..STREAMS).await;
    let before = settled_allocations().await;
    let mut growth = Vec::new();
    for round in 1..=10 {
        let sent = round * STREAMS;
        send(sent..sent + STREAMS).await;
        let grown = settled_allocations().await.saturating_sub(before);
        if grown < sent as usize * MAX_LEAK_BYTES {
            return;
        }
        growth.push(grown);
    }
    panic!("bytes of growth after every {STREAMS} streams: {growth:?}");
}

async fn invalid_streams_leak_no_memory(case: Case) {
    if !weida_testkit::in_own_process() {
        return;
    }
    let mut fixture = Fixture::connect(case).await;
    assert_no_leak(async |ids| send_invalid_streams(&mut fixture, ids.len()).await).await;
    fixture.assert_nothing_delivered();
}

async fn send_invalid_streams(fixture: &mut Fixture, streams: usize) {
    let complete = data(fixture.path());
    for index in 0..streams {
        match index % 5 {
            0 => {
                fixture
                    .raw
                    .write_stream(&complete[..3 + index / 5 % 5])
                    .await
            }
            1 => {
                fixture
                    .raw
                    .write_stream(&data(&format!("/absent/{index}")))
                    .await
            }
            2 => {
                let unsubscribe = subscription(4, "/md", &index.to_string());
                fixture.raw.write_stream(&unsubscribe).await;
            }
            3 => drop(fixture.raw.open_uni(&frame(6, &[0xA1, 0x00, 0x07])).await),
            _ => {
                let mut truncated = fixture.raw.open_uni(&complete[..complete.len() - 1]).await;
                drop(truncated.reset(3_u32.into()));
            }
        }
        if index % 64 == 0 {
            tokio::task::yield_now().await;
        }
    }
    fixture.assert_alive().await;
}

async fn unrequested_cursor_streams_leak_no_memory(case: Case) {
    if !weida_testkit::in_own_process() {
        return;
    }
    let mut fixture = Fixture::connect(case).await;
    assert_no_leak(async |ids| send_cursor_streams(&mut fixture, ids).await).await;
}

async fn send_cursor_streams(fixture: &mut Fixture, ids: Range<u32>) {
    for id in ids {
        let header = [&[0xA1, 0x00, 0x1A][..], &id.to_be_bytes()].concat();
        let records = [0x02, 0x03, 0x06, 0x00, 0x10];
        let cursor = [frame(6, &header), records.to_vec()].concat();
        let cursor = fixture.raw.open_uni(&cursor).await;
        if id % 100 == 0 {
            assert_stopped(&cursor, 3).await;
        }
    }
    fixture.assert_alive().await;
}

#[tokio::test]
async fn random_bytes_affect_only_their_sender() {
    if !weida_testkit::in_own_process() {
        return;
    }
    let server = crate::common::hostile::implementation::serve(
        crate::common::hostile::implementation::Implementation::Ours,
        &Tuning::default(),
    )
    .await;
    let other_peer = Raw::dial(server.addr).await;
    // Reuse one socket, so that any growth is the runtime's.
    let socket = socket();
    let mut before = 0;
    let mut random = StdRng::seed_from_u64(17);
    for round in 0..60 {
        // The first rounds warm up the allocator and the socket buffers.
        if round == 30 {
            before = settled_allocations().await;
        }
        let dial = DialOptions {
            from: Some(socket.clone()),
            ..DialOptions::default()
        };
        let hostile = dial.dial(server.addr).await.unwrap().with_hello().await;
        for _ in 0..50 {
            let mut bytes = vec![0; random.random_range(0..200)];
            random.fill(&mut bytes[..]);
            if random.random_bool(0.7) && bytes.len() > 3 {
                // Make most preambles valid.
                bytes[0] = 0x57;
                bytes[1] %= 9;
                bytes[2] %= 0x40;
            }
            hostile.write_stream(&bytes).await;
        }
        hostile.assert_closed_with(codes::PROTOCOL_VIOLATION).await;
    }
    let echo = [data("/echo"), b"ping".to_vec()].concat();
    assert!(other_peer.request(&echo).await.ends_with(b"ping"));
    other_peer.assert_open();
    let leaked = settled_allocations().await.saturating_sub(before);
    assert!(leaked < 128 << 10, "{leaked}");
}
