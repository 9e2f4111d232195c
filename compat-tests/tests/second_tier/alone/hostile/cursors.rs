//! Tests that abusive cursor reports use bounded memory.

use super::memory::{allocated, peak_during};
use crate::common::hostile::cursors::{Fixture, REPORT_END, RequestedReport, cursor};
use crate::common::hostile::fixture::Case;
use crate::common::hostile::raw::{Raw, data, frame, with_step_timeout};
use crate::common::hostile::test_our_runtime;

test_our_runtime! {
    endless_records_use_bounded_memory
    idle_open_reports_use_little_memory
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
