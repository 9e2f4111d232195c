//! An MQTT 3.1.1 client whose PUBACK is withheld because another shard cannot store its message.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::clients::{Client, Connection, Step, connect_with_will, message, subscribe};
use super::id_on;
use super::world::{Cluster, Fault, World};
use crate::codec::{Packet, PacketId, Publish, QoS};

const SECOND: Duration = Duration::from_secs(1);

fn publish(id: u16, topic: &str, qos: QoS) -> Packet {
    Packet::Publish(Publish {
        packet_id: PacketId::new(id),
        ..message(topic, &id.to_string(), qos, false)
    })
}

async fn exchange(connection: &mut Connection, request: Packet) -> Packet {
    connection.send(&request).await;
    let answer = timeout(SECOND * 2, connection.next()).await;
    answer.unwrap().unwrap()
}

#[tokio::test(start_paused = true)]
async fn withheld_acknowledgement_delays_only_the_later_acknowledged_publishes() {
    let world = World::new(0, None);
    let (_cluster, mut tasks) = (Box::pin(Cluster::start(&world, true)).await, JoinSet::new());
    let mut start_reader = |shard, filter: &str| {
        let client = Client::persistent(id_on(shard, filter), [Step::Subscribe(filter.into())]);
        tasks.spawn(client.run(Arc::clone(&world)))
    };
    start_reader(2, "other");
    // Shard 1 must store the messages of this reader, because it is offline.
    let reader = start_reader(1, "stored");
    sleep(SECOND * 2).await;
    reader.abort();
    sleep(SECOND).await;
    let mut connect = connect_with_will(&id_on(0, "device"), "status", false);
    connect.clean_start = false;
    let mut device = Connection::open(&world, 0, &connect).await.unwrap();
    world.state().fault = Some((Fault::FullStore, 1));
    // This publish finds the store full.
    device.send(&publish(1, "stored", QoS::AtLeastOnce)).await;
    assert!(matches!(device.next().await, Some(Packet::PubAck(_))));
    sleep(SECOND).await;
    let withheld = [
        publish(2, "stored", QoS::AtLeastOnce),
        publish(3, "other", QoS::ExactlyOnce),
    ];
    for packet in &withheld {
        device.send(packet).await;
    }

    let pong = exchange(&mut device, Packet::Pingreq).await;
    assert!(matches!(pong, Packet::Pingresp));
    let suback = exchange(&mut device, subscribe(PacketId::new(4).unwrap(), "echo")).await;
    assert!(matches!(suback, Packet::Suback(_)));
    let echo = exchange(&mut device, publish(0, "echo", QoS::AtMostOnce)).await;
    assert!(matches!(echo, Packet::Publish(_)));

    world.state().fault = None;
    start_reader(1, "stored");
    assert!(timeout(SECOND * 20, device.next()).await.unwrap().is_none());
    let payloads = || Vec::from_iter(world.state().received.iter().map(|got| got.2.clone()));
    assert_eq!(payloads(), ["1"]);
    let mut device = Connection::open(&world, 0, &connect).await.unwrap();
    for packet in withheld {
        let ack = exchange(&mut device, packet).await;
        assert!(matches!(ack, Packet::PubAck(_) | Packet::PubRec(_)));
        sleep(SECOND).await;
    }
    assert_eq!(payloads(), ["1", "2", "3"]);
}
