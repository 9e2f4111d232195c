//! Segments without end on topics nobody asked for. `[wire 15.4]`,
//! `[weida 16: INV-6]`

use weida::{Runtime, RuntimeConfig};

use crate::memory::settled;
use crate::raw::{Raw, data_with, loopback, soon, stopped};

/// DATA to `/jobs` with a topic of `topic` and a segment of `number`, below 24.
fn segment(topic: u32, number: u8) -> Vec<u8> {
    let topic = format!("{topic:0>200}");
    let mut more = vec![0x05, 0x78, 200];
    more.extend_from_slice(topic.as_bytes());
    more.extend_from_slice(&[0x0D, number]);
    data_with("/jobs", 2, &more)
}

/// Each topic is remembered, up to the bound; the sender pays with its own
/// oldest topics and nobody else notices.
#[tokio::test]
async fn inv_6_segment_topics_without_end() {
    if !weida_testkit::in_own_process() {
        return;
    }
    let runtime = Runtime::new(RuntimeConfig::default()).unwrap();
    let listener = runtime.listener();
    let puller = listener.puller("/jobs").unwrap();
    let identity = weida::Identity::generate().unwrap();
    let binding = listener.bind_quic(loopback(), identity).await.unwrap();
    let hostile = Raw::dial(binding.local_addr()).await;
    let mut before = 0;
    for topic in 0..12_000 {
        // The first topics fill the table.
        if topic == 4000 {
            before = settled().await;
        }
        hostile.say(&segment(topic, 5)).await;
        let arrived = soon(puller.recv()).await.unwrap();
        assert_eq!(arrived.meta().segment, Some(5));
    }
    // Their names alone are 1.6 MB.
    let left = settled().await.saturating_sub(before);
    assert!(left < 128 << 10, "{left}");
    // The newest is known, and what is older than it is late.
    let late = hostile.uni(&segment(11_999, 4)).await;
    stopped(&late, 3).await;
    hostile.say(&segment(0, 0)).await;
    soon(puller.recv()).await.unwrap();
    hostile.is_open();
}
