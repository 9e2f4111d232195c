//! Tests that a peer cannot exhaust memory with segment topics. A receiver remembers the latest
//! segment number of each topic; see `docs/internals/wire-protocol.md#segments`.

use weida::{Runtime, RuntimeConfig};

use super::memory::settled_allocations;
use crate::common::config::TestConfig as _;
use crate::common::hostile::raw::{Raw, assert_stopped, data_with, loopback, with_step_timeout};

/// Encodes a segment for `/jobs` with a 200-byte topic derived from `topic`. `number` must be
/// below 24.
fn segment(topic: u32, number: u8) -> Vec<u8> {
    let topic = format!("{topic:0>200}");
    let mut more = vec![0x05, 0x78, 200];
    more.extend_from_slice(topic.as_bytes());
    more.extend_from_slice(&[0x0D, number]);
    data_with("/jobs", 2, &more)
}

/// The table of segment numbers evicts its oldest topics.
#[tokio::test]
async fn segment_topic_flood_uses_bounded_memory() {
    if !weida_testkit::in_own_process() {
        return;
    }
    let runtime = Runtime::new(RuntimeConfig::for_test()).unwrap();
    let listener = runtime.listener();
    let puller = listener.puller("/jobs").unwrap();
    let identity = weida::Identity::generate().unwrap();
    let binding = listener.bind_quic(loopback(), identity).await.unwrap();
    let hostile = Raw::dial(binding.local_addr()).await;
    let mut before = 0;
    for topic in 0..12_000 {
        // The first topics fill the table.
        if topic == 4000 {
            before = settled_allocations().await;
        }
        hostile.write_stream(&segment(topic, 5)).await;
        let incoming = with_step_timeout(puller.recv()).await.unwrap();
        assert_eq!(incoming.meta().segment, Some(5));
    }
    // The topics alone amount to 1.6 MB.
    let leaked = settled_allocations().await.saturating_sub(before);
    assert!(leaked < 128 << 10, "{leaked}");
    // The newest topic is still tracked, and the oldest has been evicted.
    let late = hostile.open_uni(&segment(11_999, 4)).await;
    assert_stopped(&late, 3).await;
    hostile.write_stream(&segment(0, 0)).await;
    with_step_timeout(puller.recv()).await.unwrap();
    hostile.assert_open();
}
