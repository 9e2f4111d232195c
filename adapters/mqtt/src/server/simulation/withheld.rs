//! How far a shard reads ahead while it withholds a PUBACK, in order to notice a lost gateway.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::sleep;
use weida_bridge::adapter::pressure::PressureLevel;

use super::clients::{Client, Connection, Step, connect_with_will, message};
use super::id_on;
use super::world::{Cluster, Fault, World};
use crate::codec::{Packet, PacketId, Publish, QoS};

const SECOND: Duration = Duration::from_secs(1);

/// The device has no keep-alive, so no timer makes the shard read once memory is available again.
#[tokio::test(start_paused = true)]
async fn reading_ahead_waits_for_the_memory_budget() {
    let world = World::new(0, None);
    let (_cluster, mut tasks) = (Box::pin(Cluster::start(&world, true)).await, JoinSet::new());
    for filter in ["status", "data"] {
        let client = Client::persistent(id_on(1, filter), [Step::Subscribe(filter.into())]);
        tasks.spawn(client.run(Arc::clone(&world)));
    }
    sleep(SECOND * 2).await;
    let mut connect = connect_with_will(&id_on(0, "device"), "status", false);
    connect.keep_alive_secs = 0;
    let mut device = Connection::open(&world, 2, &connect).await.unwrap();
    world.state().fault = Some((Fault::FullStore, 1));
    let pressure = world.state().pressures[0].clone();
    // The first publish finds the store full, the second is withheld, and the third is read ahead.
    for (id, bytes) in [(1, 1), (2, 1), (3, 24 << 10)] {
        let publish = Publish {
            packet_id: PacketId::new(id),
            ..message("data", &"x".repeat(bytes), QoS::AtLeastOnce, true)
        };
        device.send(&Packet::Publish(publish)).await;
        sleep(SECOND * 2).await;
        pressure.set(PressureLevel::Full);
    }
    world.kill(2);
    world.state().fault = None;
    let has_will = || world.state().received.iter().any(|got| got.2 == "offline");
    sleep(SECOND * 6).await;
    assert!(!has_will());
    pressure.set(PressureLevel::None);
    sleep(SECOND * 2).await;
    assert!(has_will());
}
