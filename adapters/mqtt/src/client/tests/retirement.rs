//! The end of a gateway's subscriptions.

use weida_engine::adapter::Retirement;

use super::*;
use crate::codec::{AckProperties, Packet, QoS, ReasonCode, Unsuback, Unsubscribe};

fn shared_source() -> BrokerSource {
    source("r", "$share/workers/a/#", 1)
}

fn retire(fixture: &Fixture) -> Arc<Retirement> {
    let retirement = fixture.client.sessions.lock().cx.shared::<Retirement>();
    retirement.begin();
    retirement
}

async fn expect_unsubscribe(peer: &mut ScriptedBroker) -> Unsubscribe {
    match timeout(Duration::from_secs(5), peer.next()).await {
        Ok(Some(Packet::Unsubscribe(unsubscribe))) => unsubscribe,
        other => panic!("expected UNSUBSCRIBE, got {other:?}"),
    }
}

/// Answers pings for this many seconds.
async fn stay_silent(peer: &mut ScriptedBroker, seconds: u64) {
    timeout(Duration::from_secs(seconds), peer.next())
        .await
        .unwrap_err();
}

#[tokio::test(start_paused = true)]
async fn retiring_session_is_drained_and_never_subscribes_again() {
    for version in [VersionChoice::V5, VersionChoice::V311] {
        let mut broker = broker();
        broker.options.mqtt.version = version;
        let (mut fixture, probe) = Fixture::with_source(broker, shared_source());
        let mut peer = fixture.accept_connection(false).await;
        peer.expect_idle().await;
        let retirement = retire(&fixture);
        expect_unsubscribe(&mut peer).await;

        drop(peer);
        let mut peer = fixture.accept_connection(true).await;
        let unsubscribe = expect_unsubscribe(&mut peer).await;
        peer.unsuback(&unsubscribe).await;
        probe.hold();
        peer.publish("a/1", "queued", QoS::AtLeastOnce, 1).await;
        stay_silent(&mut peer, 60).await;
        assert_eq!(retirement.remaining().len(), 1, "a message is undelivered");
        probe.release_all();
        assert!(matches!(peer.next().await, Some(Packet::PubAck(_))));
        stay_silent(&mut peer, 9).await;
        assert_eq!(retirement.remaining().len(), 1, "more may follow");
        stay_silent(&mut peer, 2).await;
        assert_eq!(retirement.remaining(), []);
        assert_eq!(peer.subscribes, []);

        fixture.reload(vec![shared_source()], Vec::new(), &["r"]);
        assert!(matches!(peer.next().await, Some(Packet::Disconnect(_))));
        let mut peer = fixture.accept_connection(true).await;
        expect_unsubscribe(&mut peer).await;
        assert_eq!(peer.subscribes, []);
    }
}

#[tokio::test(start_paused = true)]
async fn refused_unsubscribe_keeps_the_retirement_unfinished() {
    let (mut fixture, _probe) = Fixture::with_source(broker(), shared_source());
    let retirement = retire(&fixture);
    let mut peer = fixture.accept_connection(true).await;
    let refusal = Unsuback {
        packet_id: expect_unsubscribe(&mut peer).await.packet_id,
        properties: AckProperties::default(),
        codes: vec![ReasonCode::NotAuthorized],
    };
    peer.write(&Packet::Unsuback(refusal)).await;
    stay_silent(&mut peer, 60).await;
    assert!(retirement.remaining()[0].1.contains("refused"));
}

#[tokio::test(start_paused = true)]
async fn removed_broker_leaves_a_shared_subscription_unless_its_route_stays() {
    for next_route in ["r", "other"] {
        let (mut fixture, _probe) = Fixture::with_source(broker(), shared_source());
        let mut peer = fixture.accept_connection(false).await;
        peer.expect_idle().await;
        fixture
            .client
            .leave_shared_subscriptions(&[next_route.into()]);
        fixture.stop.cancel();
        if next_route == "other" {
            let unsubscribe = expect_unsubscribe(&mut peer).await;
            peer.unsuback(&unsubscribe).await;
        }
        assert!(matches!(peer.next().await, Some(Packet::Disconnect(_))));
    }
}

#[tokio::test(start_paused = true)]
async fn removed_route_leaves_its_shared_subscription_despite_a_backlog() {
    let mut broker = broker();
    broker.options.mqtt.version = VersionChoice::V311;
    let (mut fixture, _probe) = Fixture::with_source(broker.clone(), shared_source());
    let mut peer = fixture.accept_connection(false).await;
    peer.expect_idle().await;
    let next = config(broker, Vec::new(), Vec::new());
    let cx = context(&fixture.route_table, None);
    fixture.client.prepare(&next, &cx, &[]).unwrap()();
    assert!(matches!(peer.next().await, Some(Packet::Disconnect(_))));
    let mut peer = fixture.accept_connection(true).await;
    peer.publish("a/1", "queued", QoS::AtLeastOnce, 1).await;
    expect_unsubscribe(&mut peer).await;
}
