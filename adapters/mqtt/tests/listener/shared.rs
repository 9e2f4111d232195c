//! Shared subscriptions between clients. [mqtt 5.5]

use std::time::Duration;

use weida_bridge::{AckOn, MemoryFabric, Outcome};
use weida_mqtt::codec::{Packet, Publish, QoS, ReasonCode};
use weida_mqtt::config::{Reassign, SessionExpiry};

use crate::common::client::message;
use crate::common::{Client, Options, World, config, egress, envelope, eventually};

const QUIET: Duration = Duration::from_millis(100);
const WORK: &str = "$share/workers/work/#";

async fn worker(world: &World, id: &str, window: u16) -> Client {
    let options = Options::v5(id).receive_maximum(window);
    let mut worker = Client::connect(world.addr, options).await;
    let granted = worker.subscribe(WORK, QoS::AtLeastOnce).await;
    assert_eq!(granted, ReasonCode::GrantedQos1);
    worker
}

/// Every message reaches one member, however small their windows are, and every ordinary subscriber too.
#[tokio::test]
async fn mqtt_5_5_every_message_reaches_one_member() {
    const MESSAGES: u16 = 600;
    let world = World::local().await;
    let mut all = world.client("all").await;
    all.subscribe("work/#", QoS::AtMostOnce).await;
    let mut workers = tokio::task::JoinSet::new();
    let (done, mut seen) = tokio::sync::mpsc::channel(usize::from(MESSAGES));
    for (id, window) in [("a", 1), ("b", 2), ("c", 3)] {
        let mut worker = worker(&world, id, window).await;
        let done = done.clone();
        workers.spawn(async move {
            while let Some(Packet::Publish(publish)) = worker.next().await {
                worker.acknowledge(&publish).await;
                done.send(publish.topic.as_str().to_owned()).await.unwrap();
            }
        });
    }
    let mut boss = world.client("boss").await;
    for at in 0..MESSAGES {
        let code = boss.publish_acked(&format!("work/{at:03}"), b"").await;
        assert_eq!(code, ReasonCode::Success);
    }
    let mut topics = Vec::new();
    for at in 0..MESSAGES {
        topics.push(seen.recv().await.unwrap());
        assert_eq!(all.message().await.topic.as_str(), format!("work/{at:03}"));
    }
    topics.sort_unstable();
    topics.dedup();
    assert_eq!(topics.len(), usize::from(MESSAGES), "no duplicates");
    eventually("the group's queue is empty", || {
        world.metrics.share_messages.get() == 0
    })
    .await;
    workers.shutdown().await;
}

/// A member that went away is fed no more, and what it had not acknowledged goes to the others. [mqtt 18 #26]
#[tokio::test]
async fn mqtt_18_26_connected_members_get_everything() {
    let world = World::local().await;
    let (mut dying, mut living) = (worker(&world, "a", 9).await, worker(&world, "b", 9).await);
    let mut boss = world.client("boss").await;
    let mut held = Vec::new();
    for at in 0..8u8 {
        boss.publish_acked("work/x", &[at]).await;
    }
    for _ in 0..4 {
        held.push(dying.message().await.payload[0]);
    }
    drop(dying);
    let mut got = Vec::new();
    for _ in 0..8 {
        let publish = living.message().await;
        living.acknowledge(&publish).await;
        assert!(!publish.dup, "it is new to this client");
        got.push(publish.payload[0]);
    }
    assert_eq!(got[4..], held, "in the original order");
    got.sort_unstable();
    assert_eq!(got, (0..8).collect::<Vec<_>>());
    for at in 8..10u8 {
        boss.publish_acked("work/x", &[at]).await;
        let publish = living.message().await;
        living.acknowledge(&publish).await;
        assert_eq!(publish.payload[0], at);
    }
}

/// A member that refuses a message has had it: nobody else is offered it. [MQTT-4.8.2-6]
#[tokio::test]
async fn mqtt_5_5_a_refused_message_is_not_offered_again() {
    let world = World::local().await;
    let (mut a, mut b) = (worker(&world, "a", 9).await, worker(&world, "b", 9).await);
    let mut boss = world.client("boss").await;
    boss.publish_acked("work/x", b"").await;
    let publish = a.message().await;
    let refused = ReasonCode::ImplementationSpecificError;
    let refusal = weida_mqtt::codec::Ack::new(publish.packet_id.unwrap(), refused);
    a.send(&Packet::PubAck(refusal)).await;
    a.ping().await;
    drop(a);
    b.silent_for(QUIET).await;
}

/// What a member received at QoS 2 and did not finish dies with its session, and is counted; what it was not sent goes to the
/// others. [MQTT-4.8.2-5]
#[tokio::test]
async fn mqtt_5_5_a_qos_2_message_stays_with_its_client() {
    let world = World::local().await;
    let (mut a, mut b) = (worker(&world, "a", 1).await, world.client("b").await);
    a.subscribe(WORK, QoS::ExactlyOnce).await;
    let mut boss = world.client("boss").await;
    for payload in [b"1", b"2"] {
        boss.publish("work/x", payload, QoS::ExactlyOnce).await;
        boss.pubrec().await;
    }
    let had = a.message().await;
    assert_eq!((&had.payload[..], had.qos), (&b"1"[..], QoS::ExactlyOnce));
    b.subscribe(WORK, QoS::ExactlyOnce).await;
    assert_eq!(&b.message().await.payload[..], b"2");
    drop(a);
    let policy = weida_mqtt::config::QueueFull::DropNewest;
    eventually("the drop is counted", || {
        world.metrics.queue_dropped(policy).get() == 1
    })
    .await;
    b.silent_for(QUIET).await;
}

/// Who subscribes both ways gets a copy for each; ordinary subscriptions alone are merged. [mqtt 5.4]
#[tokio::test]
async fn mqtt_5_4_a_shared_subscription_counts_apart() {
    let world = World::local().await;
    let mut a = worker(&world, "a", 9).await;
    a.subscribe("work/#", QoS::AtMostOnce).await;
    a.subscribe("work/+", QoS::AtMostOnce).await;
    let mut boss = world.client("boss").await;
    boss.publish_acked("work/x", b"").await;
    let mut got = [a.message().await.qos, a.message().await.qos];
    got.sort_unstable();
    assert_eq!(got, [QoS::AtMostOnce, QoS::AtLeastOnce]);
    a.silent_for(QUIET).await;
}

/// Retained messages are never sent to a shared subscription; live ones are, like any.
#[tokio::test]
async fn mqtt_5_5_retained_messages_are_not_shared() {
    let world = World::local().await;
    let mut boss = world.client("boss").await;
    let retained = |payload| Publish {
        retain: true,
        ..message("work/x", payload, QoS::AtMostOnce)
    };
    boss.publish_with(retained(b"old")).await;
    boss.ping().await;
    let mut a = worker(&world, "a", 9).await;
    a.silent_for(QUIET).await;
    boss.publish_with(retained(b"new")).await;
    let got = a.message().await;
    assert_eq!((&got.payload[..], got.retain), (&b"new"[..], false));
}

/// A weida request goes to one of the responders, and its answer counts.
#[tokio::test]
async fn mqtt_11_4_a_request_goes_to_one_of_shared_responders() {
    let fabric = MemoryFabric::new();
    let probe = fabric.add_egress("ask", 16);
    let mut config = config();
    config.egress = vec![egress("ask", AckOn::Reply)];
    let world = World::start(config, fabric).await;
    let (mut a, mut b) = (worker(&world, "a", 9).await, worker(&world, "b", 9).await);
    let deadline = tokio::time::Instant::now() + Duration::from_secs(5);
    for turn in 0..2 {
        let request = envelope("work.x", b"?");
        let answer = probe.request(request, deadline);
        let (asked, other) = match turn {
            0 => (&mut a, &mut b),
            _ => (&mut b, &mut a),
        };
        let request = asked.message().await;
        asked.acknowledge(&request).await;
        let address = request.properties.message.response_topic.clone().unwrap();
        let mut reply = message(address.as_str(), b"!", QoS::AtMostOnce);
        reply.properties.message.correlation_data =
            request.properties.message.correlation_data.clone();
        asked.publish_with(reply).await;
        let Outcome::Reply(reply) = answer.await else {
            panic!("expected a reply");
        };
        assert_eq!(&reply.payload[..], b"!");
        other.silent_for(QUIET).await;
    }
}

/// What a member was sent and did not acknowledge waits for its session, or not, as `reassign` says. [mqtt 5.5]
#[tokio::test]
async fn mqtt_5_5_reassign_decides_when_others_get_a_message() {
    for reassign in [Reassign::OnSessionEnd, Reassign::OnDisconnect] {
        let mut config = config();
        let listener = &mut config.listeners[0];
        listener.options.mqtt.reassign = reassign;
        listener.options.anonymous_sessions = true;
        listener.options.session_expiry_max = Some(SessionExpiry::Never);
        let world = World::start(config, MemoryFabric::new()).await;
        let stays = || Options::v5("a").not_clean().expiry(60);
        let mut a = Client::connect(world.addr, stays()).await;
        a.subscribe(WORK, QoS::AtLeastOnce).await;
        let mut boss = world.client("boss").await;
        boss.publish_acked("work/x", b"1").await;
        a.message().await;
        let mut b = worker(&world, "b", 9).await;
        drop(a);
        eventually("the session is offline", || {
            world.metrics.sessions_away.get() == 1
        })
        .await;
        if reassign == Reassign::OnDisconnect {
            let got = b.message().await;
            assert_eq!((&got.payload[..], got.dup), (&b"1"[..], false));
            b.acknowledge(&got).await;
        }
        let mut a = Client::connect(world.addr, stays()).await;
        if reassign == Reassign::OnSessionEnd {
            let got = a.message().await;
            assert_eq!((&got.payload[..], got.dup), (&b"1"[..], true));
            a.acknowledge(&got).await;
        }
        a.silent_for(QUIET).await;
        b.silent_for(QUIET).await;
    }
}
