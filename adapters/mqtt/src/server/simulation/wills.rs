//! The wills of connections whose shard does not notice the loss of their gateway in time.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::sleep;

use super::clients::{Client, Connection, Step, connect_with_will, message};
use super::id_on;
use super::world::{Cluster, Fault, Planted, World};
use crate::codec::{Disconnect, Packet, PacketId, Publish, QoS};

/// The topic of each device, whether it retains its status, and whether it comes back.
const DEVICES: [(&str, bool, bool); 4] = [
    ("s/back", true, true),
    ("s/back/live", false, true),
    ("s/gone", true, false),
    ("s/gone/live", false, false),
];

fn publish(id: u16, topic: &str, payload: &str, retain: bool) -> Packet {
    Packet::Publish(Publish {
        packet_id: PacketId::new(id),
        ..message(topic, payload, QoS::AtLeastOnce, retain)
    })
}

async fn wait(secs: u64) {
    sleep(Duration::from_secs(secs)).await;
}

/// Connects a device under a new client ID to `shard`, and publishes its status.
async fn come_online(
    world: &Arc<World>,
    gateway: usize,
    shard: usize,
    (topic, retain): (&str, bool),
) -> Connection {
    let id = id_on(shard, &format!("{topic}@{gateway}"));
    let connect = connect_with_will(&id, topic, retain);
    let mut connection = Connection::open(world, gateway, &connect).await.unwrap();
    connection.send(&publish(1, topic, "online", retain)).await;
    connection
}

/// Devices use shard 0 through gateway 2. The store of `full_shard` fills up, and each device sends
/// `count` messages, which are not acknowledged. Gateway 2 is then killed, and some devices come
/// back. Shard 0 then `crashes` too. Returns whether the wills have arrived before that.
async fn assert_wills_keep_their_order(full_shard: usize, count: u16, crashes: bool) -> bool {
    let world = World::new(0, None);
    let (mut cluster, mut tasks) = (Cluster::start(&world, true).await, JoinSet::new());
    let mut subscribe = |name, filter: &str| {
        let client = Client::persistent(id_on(1, name), [Step::Subscribe(filter.into())]);
        tasks.spawn(client.run(Arc::clone(&world)));
    };
    subscribe("reader", "s/#");
    subscribe("collector", "data");
    wait(2).await;
    let mut old = Vec::new();
    for (topic, retain, _) in DEVICES {
        old.push(come_online(&world, 2, 0, (topic, retain)).await);
    }
    wait(1).await;
    world.state().fault = Some((Fault::FullStore, full_shard));
    old[0].send(&publish(2, "data", "first", true)).await;
    wait(2).await;
    for connection in &mut old {
        for id in 3..3 + count {
            connection.send(&publish(id, "data", "next", true)).await;
        }
        wait(1).await;
        connection.send(&Packet::Pingreq).await;
    }
    wait(1).await;
    world.kill(2);
    if full_shard == 1 {
        // The new connections must be able to publish.
        world.state().fault = None;
    }
    wait(4).await;
    let mut new = Vec::new();
    for (topic, retain, _) in DEVICES.into_iter().filter(|device| device.2) {
        new.push(come_online(&world, 1, 1, (topic, retain)).await);
    }
    wait(2).await;
    let is_prompt = (world.state().received.iter()).any(|(_, _, payload)| payload == "offline");
    world.state().fault = None;
    if crashes {
        cluster.restart(0).await;
    }
    assert_final_status(&world, cluster).await;
    is_prompt
}

/// Asserts that only the devices that are gone are `offline`, for the reader and a new subscriber.
async fn assert_final_status(world: &Arc<World>, mut cluster: Cluster) {
    wait(30).await;
    let auditor = Client::persistent(id_on(1, "auditor"), [Step::Subscribe("s/#".into())]);
    let mut tasks = JoinSet::new();
    tasks.spawn(auditor.run(Arc::clone(world)));
    wait(5).await;
    cluster.check();
    let view = super::view(&world.state());
    let status = |name, topic: &str| view[&(id_on(1, name), topic.to_owned())].concat();
    let live = DEVICES.map(|(topic, ..)| status("reader", topic));
    assert_eq!(live, ["online", "online", "offline", "offline"]);
    let retained = ["s/back", "s/gone"].map(|topic| status("auditor", topic));
    assert_eq!(retained, ["online", "offline"]);
}

/// A publish for the full shard is not acknowledged. If the wills waited for that to time out, a
/// new owner of shard 0 would publish them without their order.
#[tokio::test(start_paused = true)]
async fn shard_notices_a_lost_gateway_while_an_acknowledgement_is_withheld() {
    assert!(Box::pin(assert_wills_keep_their_order(1, 1, false)).await);
}

/// Too many acknowledgements wait for the store. Afterwards, the shard reads an old PINGREQ.
#[tokio::test(start_paused = true)]
async fn will_precedes_later_messages_if_a_paused_connection_resumes() {
    Box::pin(assert_wills_keep_their_order(0, 1300, false)).await;
}

#[tokio::test(start_paused = true)]
async fn will_precedes_later_messages_if_the_shard_of_a_paused_connection_crashes() {
    assert!(!Box::pin(assert_wills_keep_their_order(0, 1300, true)).await);
}

#[tokio::test(start_paused = true)]
async fn wills_keep_their_order_if_all_shards_crash_before_they_notice_a_lost_gateway() {
    Box::pin(assert_order_after_crashes(None)).await;
}

#[tokio::test(start_paused = true)]
#[should_panic(expected = r#"left: ["online", "offline", "offline", "offline"]"#)]
async fn planted_loss_of_birth_messages_is_caught() {
    Box::pin(assert_order_after_crashes(Some(
        Planted::BirthsAreForgotten,
    )))
    .await;
}

/// Only the stores tell the new owners which devices are back, and when the others were last alive.
async fn assert_order_after_crashes(planted: Option<Planted>) {
    let world = World::new(0, planted);
    let (mut cluster, mut tasks) = (Cluster::start(&world, true).await, JoinSet::new());
    let reader = Client::persistent(id_on(1, "reader"), [Step::Subscribe("s/#".into())]);
    tasks.spawn(reader.run(Arc::clone(&world)));
    wait(2).await;
    let mut old = Vec::new();
    for (topic, retain, _) in DEVICES {
        old.push(come_online(&world, 2, 0, (topic, retain)).await);
    }
    // Other clients publish the same status, and leave without a will.
    let visit = async |is_back: bool| {
        sleep(Duration::from_millis(500)).await;
        for (topic, retain, _) in DEVICES.into_iter().filter(|device| device.2 == is_back) {
            let mut connection = come_online(&world, 1, 1, (topic, retain)).await;
            (connection.send(&Packet::Disconnect(Disconnect::default()))).await;
        }
        wait(1).await;
    };
    // These messages precede the last input of the devices, so they must not suppress their wills.
    visit(false).await;
    for connection in &mut old {
        connection.send(&Packet::Pingreq).await;
    }
    wait(1).await;
    world.kill(2);
    visit(true).await;
    assert!(world.state().received.iter().all(|got| got.2 == "online"));
    cluster.restart(1).await;
    cluster.restart(0).await;
    assert_final_status(&world, cluster).await;
}

/// A full store cannot record that a device is back, so the shard's next owner publishes the will.
/// Decision 0063 lists this limit. The other shards still skip the will.
#[tokio::test(start_paused = true)]
async fn late_will_of_a_shard_that_crashes_with_a_full_store_reaches_no_other_shard() {
    for is_full in [false, true] {
        let world = World::new(0, None);
        let mut cluster = Box::pin(Cluster::start(&world, true)).await;
        let mut connect = connect_with_will(&id_on(0, "old"), "s/back", false);
        // The will of a persistent session is delayed, so the readers can subscribe first.
        connect.clean_start = false;
        let _old = Connection::open(&world, 2, &connect).await.unwrap();
        wait(1).await;
        world.state().fault = is_full.then_some((Fault::FullStore, 0));
        world.kill(2);
        let _new = come_online(&world, 1, 1, ("s/back", false)).await;
        wait(1).await;
        world.state().fault = None;
        cluster.restart(0).await;
        let mut tasks = JoinSet::new();
        for id in [0, 1].map(|shard| id_on(shard, "reader")) {
            let reader = Client::persistent(id, [Step::Subscribe("s/#".into())]);
            tasks.spawn(reader.run(Arc::clone(&world)));
        }
        wait(40).await;
        let late = is_full.then(|| (id_on(0, "reader"), "s/back".into(), "offline".into()));
        assert_eq!(world.state().received, Vec::from_iter(late));
    }
}
