//! Floods: what a peer can make a runtime hold, and for how long.
//! `[weida 16: INV-1, INV-4, INV-11; S8-22]`

use std::ops::Range;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};
use tokio::time::Instant;
use weida::{Identity, Runtime, RuntimeConfig};
use weida_core::codes;

use crate::everywhere;
use crate::memory::{most_during, settled};
use crate::raw::{
    Dial, HELLO, Raw, data, eventually, frame, goes_on, loopback, socket, stopped, subscription,
};
use crate::subject::Tuning;
use crate::world::{Case, World};

everywhere! {
    inv_1_heads_beyond_the_slots_wait
    inv_1_more_stalled_heads_than_are_read
    inv_1_ten_thousand_garbage_streams
    inv_11_cursors_for_reports_nobody_ordered
}

/// Less than the smallest thing that could be kept of a stream, a number with a
/// place in a table.
const LEFT_BYTES: usize = 8;

/// A head for which there is no slot is not read, whole as it may be, until the
/// time of a stalled one is over.
async fn inv_1_heads_beyond_the_slots_wait(case: Case) {
    let stall = Duration::from_millis(400);
    let tuning = Tuning {
        max_header_streams: 3,
        header_timeout_ms: 400,
        ..Tuning::default()
    };
    let mut world = World::tuned(case, &tuning).await;
    // One slot is left: nobody waits.
    let begun = Instant::now();
    let _two = [world.raw.uni(&[0x57]).await, world.raw.uni(&[0x57]).await];
    world.survives().await;
    assert!(begun.elapsed() < stall, "{:?}", begun.elapsed());

    let begun = Instant::now();
    let mut stalled = Vec::new();
    for _ in 0..3 {
        stalled.push(world.raw.uni(&[0x57]).await);
    }
    world.survives().await;
    assert!(begun.elapsed() >= stall, "{:?}", begun.elapsed());
    for stream in &stalled {
        stopped(stream, 3).await;
    }
}

/// Each announces 4 MiB. What came of a head is kept while it is read, the rest
/// is not made room for, and somebody else is served as if nothing were.
async fn inv_1_more_stalled_heads_than_are_read(case: Case) {
    const ANNOUNCED: &[u8] = b"\x57\x01\x80\x40\x00\x00";
    const ANNOUNCED_BYTES: usize = 4 << 20;
    const CAME_BYTES: usize = 16 << 10;
    if !weida_testkit::in_own_process() {
        return;
    }
    let tuning = Tuning {
        header_timeout_ms: 1_000,
        max_header_bytes: ANNOUNCED_BYTES as u64,
        ..Tuning::default()
    };
    let mut world = World::silent(case, &tuning).await;
    world.raw.say(HELLO).await;
    world.raw.hears().await;
    if let Some(outcome) = world.dialled().await {
        assert_eq!(outcome, Ok(()));
    }
    let neighbour = world.neighbour().await;
    world.survives().await;
    world.serves(&neighbour).await;
    let long = [ANNOUNCED, &vec![0; CAME_BYTES]].concat();
    let mut left = 0;
    // The first round fills the tables of streams.
    for _ in 0..2 {
        let before = settled().await;
        let stalling = async {
            let mut stalled = Vec::new();
            for at in 0..128 {
                let bytes = if at % 2 == 0 { &long[..] } else { ANNOUNCED };
                stalled.push(world.raw.uni(bytes).await);
            }
            world.serves(&neighbour).await;
            for stream in &stalled {
                assert!(
                    goes_on(stream).await,
                    "the other peer was served before the timeout"
                );
            }
            // Behind them all, and read once their time is over.
            world.survives().await;
            stalled
        };
        let (stalled, most) = most_during(stalling).await;
        assert!(most < 2 * ANNOUNCED_BYTES, "{most}");
        for stream in &stalled {
            stopped(stream, 3).await;
        }
        drop(stalled);
        world.survives().await;
        left = settled().await.saturating_sub(before);
    }
    // Less than what came of eight of them.
    assert!(left < 8 * CAME_BYTES, "{left}");
}

/// What is wrong with each stream costs that stream and nothing else.
async fn inv_1_ten_thousand_garbage_streams(case: Case) {
    const STREAMS: usize = 10_000;
    if !weida_testkit::in_own_process() {
        return;
    }
    let mut world = World::greeted(case).await;
    garbage(&mut world, STREAMS / 2).await;
    let before = settled().await;
    garbage(&mut world, STREAMS / 2).await;
    let left = settled().await.saturating_sub(before);
    assert!(left < STREAMS / 2 * LEFT_BYTES, "{left}");
    world.took_nothing();
}

async fn garbage(world: &mut World, streams: usize) {
    let whole = data(world.path());
    for at in 0..streams {
        match at % 5 {
            0 => world.raw.say(&whole[..3 + at % 5]).await,
            1 => world.raw.say(&data(&format!("/nobody/{at}"))).await,
            2 => {
                let withdrawn = subscription(4, "/md", &at.to_string());
                world.raw.say(&withdrawn).await;
            }
            3 => drop(world.raw.uni(&frame(6, &[0xA1, 0x00, 0x07])).await),
            _ => {
                let mut cut = world.raw.uni(&whole[..whole.len() - 1]).await;
                drop(cut.reset(3_u32.into()));
            }
        }
        if at % 64 == 0 {
            tokio::task::yield_now().await;
        }
    }
    world.survives().await;
}

async fn inv_11_cursors_for_reports_nobody_ordered(case: Case) {
    const CURSORS: u32 = 5_000;
    if !weida_testkit::in_own_process() {
        return;
    }
    let mut world = World::greeted(case).await;
    cursors(&mut world, 0..CURSORS).await;
    let before = settled().await;
    cursors(&mut world, CURSORS..2 * CURSORS).await;
    let left = settled().await.saturating_sub(before);
    assert!(left < CURSORS as usize * LEFT_BYTES, "{left}");
}

async fn cursors(world: &mut World, ids: Range<u32>) {
    for id in ids {
        let head = [&[0xA1, 0x00, 0x1A][..], &id.to_be_bytes()].concat();
        let records = [0x02, 0x03, 0x06, 0x00, 0x10];
        let cursor = [frame(6, &head), records.to_vec()].concat();
        let cursor = world.raw.uni(&cursor).await;
        if id % 100 == 0 {
            stopped(&cursor, 3).await;
        }
    }
    world.survives().await;
}

/// Random bytes on both kinds of stream: whatever comes of the connection,
/// nobody else notices.
#[tokio::test]
async fn inv_1_random_bytes_cost_their_sender_alone() {
    if !weida_testkit::in_own_process() {
        return;
    }
    let served = crate::subject::serve(crate::subject::Subject::Ours, &Tuning::default()).await;
    let honest = Raw::dial(served.addr).await;
    // One socket, so that what grows is the runtime's and not ours.
    let socket = socket();
    let mut before = 0;
    let mut random = StdRng::seed_from_u64(17);
    for round in 0..60 {
        // The first rounds fill the allocator and the buffers of sockets.
        if round == 30 {
            before = settled().await;
        }
        let dial = Dial {
            from: Some(socket.clone()),
            ..Dial::default()
        };
        let hostile = dial.dial(served.addr).await.unwrap().greeted().await;
        for _ in 0..50 {
            let mut bytes = vec![0; random.random_range(0..200)];
            random.fill(&mut bytes[..]);
            if random.random_bool(0.7) && bytes.len() > 3 {
                // Past the preamble more often than chance would have it.
                bytes[0] = 0x57;
                bytes[1] %= 9;
                bytes[2] %= 0x40;
            }
            hostile.say(&bytes).await;
        }
        hostile.closed_with(codes::PROTOCOL_VIOLATION).await;
    }
    let echo = [data("/echo"), b"ping".to_vec()].concat();
    assert!(honest.request(&echo).await.ends_with(b"ping"));
    honest.is_open();
    let left = settled().await.saturating_sub(before);
    assert!(left < 128 << 10, "{left}");
}

/// Past the limit the connection goes, and every filter it held with it.
#[tokio::test]
async fn inv_4_s8_22_filters_end_with_their_connection() {
    let config = RuntimeConfig::default();
    assert_eq!(config.limits.max_subscriptions, 256);
    let runtime = Runtime::new(config).unwrap();
    let listener = runtime.listener();
    let publisher = listener.publisher("/md").unwrap();
    let identity = Identity::generate().unwrap();
    let binding = listener.bind_quic(loopback(), identity).await.unwrap();

    let modest = Raw::dial(binding.local_addr()).await;
    modest.say(&subscription(3, "/md", "a.b")).await;
    let greedy = Raw::dial(binding.local_addr()).await;
    for at in 0..256 {
        greedy
            .say(&subscription(3, "/md", &format!("a.{at}")))
            .await;
    }
    eventually(|| publisher.filter_count() == 257).await;
    assert_eq!(publisher.subscriber_count(), 2);
    greedy.is_open();

    greedy.say(&subscription(3, "/md", "one more")).await;
    greedy.closed_with(codes::LIMIT_EXCEEDED).await;
    eventually(|| publisher.filter_count() == 1).await;
    assert_eq!(publisher.subscriber_count(), 1);
    modest.is_open();

    // The other ends its connection itself.
    modest.connection.close(0_u32.into(), b"");
    eventually(|| publisher.filter_count() == 0).await;
    assert_eq!(publisher.subscriber_count(), 0);
}
