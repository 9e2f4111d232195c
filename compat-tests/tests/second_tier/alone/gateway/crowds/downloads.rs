//! Devices with stored sessions that lose their lines in a download.

use futures_util::future::join_all;

use super::device::{Device, Entrance, Session};
use super::plan::Downloads;

/// Sends each device its file. All read it, and then drop off without an acknowledgement.
pub(super) async fn interrupt(entrance: &Entrance, office: &mut Device, downloads: Downloads) {
    let Downloads {
        devices,
        bytes,
        qos,
    } = downloads;
    let mut fleet = join_all((0..devices).map(async |number| {
        let mut device = entrance.open(&format!("s{number}"), Session::New).await;
        device.subscribe_at(&format!("files/{number}"), qos).await;
        device
    }))
    .await;
    let send = async {
        for number in 0..devices {
            office.send_at(&format!("files/{number}"), bytes, qos).await;
        }
    };
    tokio::join!(send, join_all(fleet.iter_mut().map(Device::read_message)));

    // Their files leave room for that of a client without a stored session.
    let mut online = entrance.connect("online").await;
    online.subscribe("files/online").await;
    tokio::join!(
        office.announce("files/online", bytes, false),
        online.receive()
    );
}

/// Has all devices return at once, and asserts that each gets its file.
pub(super) async fn finish(entrance: &Entrance, downloads: Downloads) {
    join_all((0..downloads.devices).map(async |number| {
        let mut device = entrance.open(&format!("s{number}"), Session::Resumed).await;
        let (_, bytes) = device.receive().await;
        assert_eq!(bytes, downloads.bytes);
    }))
    .await;
}
