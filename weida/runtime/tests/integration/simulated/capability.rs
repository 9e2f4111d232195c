//! Tests of `RuntimeConfig::private_capability`, and of rejections in cursor reports. See
//! `docs/internals/wire-protocol.md#cursors`.
//!
//! A private capability is an application-defined code that a runtime lists in its HELLO. It is
//! enabled on a connection if both peers list the same code.

use std::time::Duration;

use tokio::time::sleep;
use weida::{
    ExtensionValue, Pusher, REFUSED_LEVEL, Runtime, RuntimeConfig, TransferMeta, Trust, codes,
};

use super::fixture::{CAPABILITY, Fixture, unreliable_link, with_timeout};

async fn connect(fixture: &Fixture, private_capability: Option<u64>) -> (Runtime, Pusher) {
    let (runtime, _) = fixture.client_with(RuntimeConfig {
        private_capability,
        ..RuntimeConfig::default()
    });
    let pusher = runtime.pusher(Trust::by_address());
    with_timeout(pusher.connect(&fixture.url("/push")))
        .await
        .unwrap();
    (runtime, pusher)
}

#[tokio::test(start_paused = true)]
async fn only_the_same_capability_is_shared() {
    let fixture = Fixture::start(1).await;
    let _puller = fixture.listener().puller("/push").unwrap();
    for code in [None, Some(CAPABILITY + 1), Some(CAPABILITY)] {
        let (_runtime, pusher) = connect(&fixture, code).await;
        let is_shared = code == Some(CAPABILITY);
        assert_eq!(pusher.peers_have_capability(), is_shared);
    }
}

#[tokio::test(start_paused = true)]
async fn transfers_arrive_in_order_despite_loss_and_a_full_queue() {
    let fixture = Fixture::start(2).await;
    let puller = fixture.listener().puller("/push").unwrap();
    let (_runtime, pusher) = connect(&fixture, Some(CAPABILITY)).await;
    fixture.net.set_link(unreliable_link());
    let send = async {
        for number in 0..600_u16 {
            // Some headers span several packets.
            let padding = vec![0; usize::from(number % 7) * 500];
            let meta = TransferMeta::default().with_extension(64, &ExtensionValue::from(&*padding));
            let body = number.to_be_bytes();
            pusher.send_with(meta.unwrap(), &body).await.unwrap();
        }
    };
    let receive = async {
        sleep(Duration::from_secs(8)).await;
        for number in 0..600_u16 {
            let transfer = with_timeout(puller.recv()).await.unwrap();
            let body = with_timeout(transfer.collect(2)).await.unwrap();
            assert_eq!(body, number.to_be_bytes());
        }
    };
    tokio::join!(send, receive);
}

#[tokio::test(start_paused = true)]
async fn unknown_path_is_reported_for_a_short_transfer() {
    let fixture = Fixture::start(3).await;
    let (_runtime, pusher) = connect(&fixture, None).await;
    let meta = TransferMeta::default().with_report([REFUSED_LEVEL]);
    let mut transfer = with_timeout(pusher.open(meta)).await.unwrap();
    let mut cursors = transfer.cursors().unwrap();
    transfer.write_all(b"job").await.unwrap();
    drop(transfer.finish().unwrap());
    let report = with_timeout(cursors.changed()).await.unwrap();
    assert_eq!(report.offset(REFUSED_LEVEL), Some(codes::UNKNOWN_ENDPOINT));
}
