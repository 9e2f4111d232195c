//! Connections whose ends share a private capability, and refusals in reports.

use std::time::Duration;

use tokio::time::sleep;
use weida::{
    Error, ExtensionValue, Pusher, REFUSED_LEVEL, Runtime, RuntimeConfig, TransferMeta, Trust,
    codes,
};

use super::world::{CAPABILITY, World, rough, soon};

async fn connect(world: &World, private_capability: Option<u64>) -> (Runtime, Pusher) {
    let (runtime, _) = world.client_with(RuntimeConfig {
        private_capability,
        ..RuntimeConfig::default()
    });
    let pusher = runtime.pusher(Trust::by_address());
    soon(pusher.connect(&world.url("/push"))).await.unwrap();
    (runtime, pusher)
}

#[tokio::test(start_paused = true)]
async fn transfer_that_needs_the_capability_reaches_no_other_peer() {
    let world = World::start(1).await;
    let _puller = world.listener().puller("/push").unwrap();
    for code in [None, Some(CAPABILITY + 1), Some(CAPABILITY)] {
        let (_runtime, pusher) = connect(&world, code).await;
        let is_shared = code == Some(CAPABILITY);
        assert_eq!(pusher.peers_have_capability(), is_shared);
        let meta = TransferMeta {
            needs_capability: true,
            ..TransferMeta::default()
        };
        match soon(pusher.open(meta)).await {
            Ok(_) => assert!(is_shared),
            Err(error) => assert!(!is_shared && matches!(error, Error::Unsupported), "{error}"),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn transfers_arrive_in_order_despite_loss_and_a_full_queue() {
    let world = World::start(2).await;
    let puller = world.listener().puller("/push").unwrap();
    let (_runtime, pusher) = connect(&world, Some(CAPABILITY)).await;
    world.net.set_link(rough());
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
            let transfer = soon(puller.recv()).await.unwrap();
            let body = soon(transfer.collect(2)).await.unwrap();
            assert_eq!(body, number.to_be_bytes());
        }
    };
    tokio::join!(send, receive);
}

#[tokio::test(start_paused = true)]
async fn short_transfer_to_an_unknown_path_is_refused_in_its_report() {
    let world = World::start(3).await;
    let (_runtime, pusher) = connect(&world, None).await;
    let meta = TransferMeta::default().with_report([REFUSED_LEVEL]);
    let mut transfer = soon(pusher.open(meta)).await.unwrap();
    let mut cursors = transfer.cursors().unwrap();
    transfer.write_all(b"job").await.unwrap();
    drop(transfer.finish().unwrap());
    let report = soon(cursors.changed()).await.unwrap();
    assert_eq!(report.offset(REFUSED_LEVEL), Some(codes::UNKNOWN_ENDPOINT));
}
