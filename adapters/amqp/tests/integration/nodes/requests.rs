//! Tests of requests and replies through a broker, in both directions.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, timeout};
use weida_amqp::amqp10::codec::{Condition, DeliveryState, ErrorBody, Role, Value};
use weida_amqp::amqp10::state::{Event, LinkId};
use weida_engine::config::Count;
use weida_engine::{DeliveryClass, DropCause, MemoryRouteTable, Outcome, Pattern, Reply};
use weida_testkit::SteppedClock;

use crate::nodes::broker::{Broker, Peer, message, payload};
use crate::nodes::harness::{Harness, TIMEOUT, envelope, short_attach_timeout, sink, source};

/// The reply goes to the request's `reply-to`, and then the request is settled.
#[tokio::test]
async fn requester_at_the_broker_gets_its_reply() {
    let route_table = MemoryRouteTable::new();
    let response = Reply {
        payload: Bytes::from_static(b"4.2"),
        ..Reply::default()
    };
    let _probe = route_table.add_ingress("in", Outcome::Reply(Box::new(response)));
    let (harness, mut peer, link) =
        Harness::attach_source(route_table, source(Pattern::Request)).await;
    let mut request = message("price", "?");
    request.properties.reply_to = Some("mine".into());
    request.properties.message_id = Value::Ulong(7);
    for nth in 0..2 {
        let id = peer.send(link, &request).await;
        // The second reply reuses the link of the first.
        if nth == 0 {
            let (_, attach) = peer.accept_next_link().await;
            assert_eq!(attach.role, Role::Sender);
            assert_eq!(attach.target.unwrap().address(), Some("mine"));
        }
        let (reply_link, delivery, response) = peer.next_delivery().await;
        assert_eq!(payload(&response), b"4.2");
        assert_eq!(response.properties.correlation_id, Value::Ulong(7));
        peer.settle(reply_link, &delivery, DeliveryState::Accepted)
            .await;
        assert_eq!(peer.outcome(id).await, DeliveryState::Accepted);
    }
    drop(peer);
    harness.stop().await;
}

#[tokio::test]
async fn message_without_a_reply_address_is_one_way_and_keeps_its_correlation() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("in", Outcome::Accepted);
    let (harness, mut peer, link) =
        Harness::attach_source(route_table, source(Pattern::Request)).await;
    let mut event = message("price", "4.2");
    event.properties.correlation_id = Value::String("7".into());
    let id = peer.send(link, &event).await;
    assert_eq!(peer.outcome(id).await, DeliveryState::Accepted);
    let forwarded = probe.next().await;
    assert!(forwarded.is_one_way);
    assert_eq!(forwarded.headers.get("correlation-id"), Some("7"));
    drop(peer);
    harness.stop().await;
}

#[tokio::test]
async fn request_for_a_reply_outside_the_prefix_is_rejected() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("in", Outcome::Reply(Box::default()));
    let mut config = source(Pattern::Request);
    config.route.replies.prefixes = vec!["back.".into()];
    let (harness, mut peer, link) = Harness::attach_source(route_table, config).await;
    let mut request = message("price", "?");
    request.properties.reply_to = Some("commands".into());
    let id = peer.send(link, &request).await;
    assert!(matches!(peer.outcome(id).await, DeliveryState::Rejected(_)));
    assert_eq!(probe.seen(), 0);
    drop(peer);
    harness.stop().await;
}

/// The request is settled and not repeated.
#[tokio::test]
async fn undeliverable_reply_is_counted() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("in", Outcome::Reply(Box::default()));
    let (harness, mut peer, link) =
        Harness::attach_source(route_table, source(Pattern::Request)).await;
    let mut request = message("price", "?");
    request.properties.reply_to = Some("gone".into());
    let id = peer.send(link, &request).await;
    let (reply_link, _) = peer.next_attach().await;
    let error = ErrorBody::new(Condition::NotFound, "no such queue");
    peer.refuse(reply_link, error).await;
    assert_eq!(peer.outcome(id).await, DeliveryState::Accepted);
    assert_eq!(harness.metrics.reply_undeliverable.get(), 1);
    assert_eq!(probe.seen(), 1);
    drop(peer);
    harness.stop().await;
}

/// Requests carry a dynamic reply address, and only the first reply counts.
#[tokio::test]
async fn responder_at_the_broker_replies_to_a_route() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_egress("out", 16);
    let broker = Broker::start().await;
    let harness = Harness::start(route_table, &broker, vec![], vec![sink(Pattern::Reply)]);
    let mut peer = broker.accept().await;
    let (reply_link, attach) = peer.accept_next_link().await;
    assert!(attach.role == Role::Receiver && attach.source.unwrap().dynamic);
    peer.accept_next_link().await;
    let until = Instant::now() + TIMEOUT * 2;
    let pending = probe.request(envelope("price", "?"), until);
    let (link, delivery, request) = peer.next_delivery().await;
    let address = request.properties.reply_to.as_deref();
    assert_eq!(address, Some("made/for-answers"));
    peer.settle(link, &delivery, DeliveryState::Accepted).await;
    let mut response = message("", "4.2");
    response.properties.correlation_id = request.properties.correlation_id;
    for _ in 0..2 {
        peer.send(reply_link, &response).await;
    }
    let Outcome::Reply(reply) = timeout(TIMEOUT, pending).await.unwrap() else {
        panic!("no reply");
    };
    assert_eq!(&*reply.payload, b"4.2");
    let orphan = || harness.metrics.reply_orphan.get() == 1;
    assert!(weida_testkit::eventually(orphan, TIMEOUT).await);
    // Without a consumer the request fails immediately, not at its timeout.
    let pending = probe.request(envelope("price", "?"), until);
    let (link, delivery, _) = peer.next_delivery().await;
    peer.settle(link, &delivery, DeliveryState::Released).await;
    let absent = Outcome::Dropped(DropCause::NoSubscriber);
    assert_eq!(timeout(TIMEOUT, pending).await.unwrap(), absent);
    // A one-way message ends when the broker accepts it.
    let mut event = envelope("price", "4.2");
    event.is_one_way = true;
    let pending = probe.request(event, until);
    let (link, delivery, event) = peer.next_delivery().await;
    assert_eq!(event.properties.reply_to, None);
    peer.settle(link, &delivery, DeliveryState::Accepted).await;
    let outcome = timeout(TIMEOUT, pending).await.unwrap();
    assert!(matches!(outcome, Outcome::Reply(_)), "{outcome:?}");
    drop(peer);
    harness.stop().await;
}

/// Some brokers end the whole session if an address does not exist.
#[tokio::test]
async fn invalid_reply_address_affects_only_its_own_reply() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("in", Outcome::Reply(Box::default()));
    let (harness, mut peer, link) =
        Harness::attach_source(route_table, source(Pattern::Request)).await;
    let mut request = message("price", "?");
    request.properties.reply_to = Some("honest".into());
    let valid = peer.send(link, &request).await;
    let (reply_link, _) = peer.accept_next_link().await;
    let (_, delivery, _) = peer.next_delivery().await;
    request.properties.reply_to = Some("made-up".into());
    let other = peer.send(link, &request).await;
    let (_, attach) = peer.next_attach().await;
    assert_eq!(attach.target.unwrap().address(), Some("made-up"));
    // Channel 0 has the route's link, and channel 1 the valid reply link.
    peer.machine.close_session(2);
    peer.flush().await;
    assert_eq!(peer.outcome(other).await, DeliveryState::Accepted);
    assert_eq!(harness.metrics.reply_undeliverable.get(), 1);
    peer.settle(reply_link, &delivery, DeliveryState::Accepted)
        .await;
    assert_eq!(peer.outcome(valid).await, DeliveryState::Accepted);
    assert_eq!(harness.metrics.reply_undeliverable.get(), 1);
    assert_eq!(probe.seen(), 2);
    drop(peer);
    harness.stop().await;
}

/// The scripted broker has 32 channels, and each reply address needs one. Channels are reclaimed
/// from idle links and from links whose `attach` gets no response.
#[tokio::test]
async fn more_requesters_than_channels_get_their_replies() {
    let _clock = SteppedClock::start();
    const REQUESTERS: usize = 40;
    for ignored in [0, REQUESTERS] {
        let route_table = MemoryRouteTable::new();
        let _probe = route_table.add_ingress("in", Outcome::Reply(Box::default()));
        let broker = Broker::start().await;
        let mut config = source(Pattern::Request);
        config.from.credit = Count::new(64);
        config.route.timeout = Some(Duration::from_secs(2));
        let harness = Harness::start_with(
            route_table,
            &broker,
            vec![config],
            vec![],
            short_attach_timeout,
        );
        let mut peer = broker.accept().await;
        let (link, _) = peer.accept_next_link().await;
        let mut send_requests = async |accepts_links: bool, requesters: usize| {
            let mut unsent = 0..requesters;
            let mut settled = 0;
            let mut replied = 0;
            while settled < requesters {
                while peer.machine.credit(link) > 0
                    && let Some(nth) = unsent.next()
                {
                    let mut request = message("price", "?");
                    request.properties.reply_to = Some(format!("{accepts_links}-{nth}").into());
                    peer.send(link, &request).await;
                }
                match peer.event().await {
                    Event::Attached(reply_link, attach) if accepts_links => {
                        peer.accept(reply_link, &attach).await
                    }
                    Event::Delivered(reply_link, response) => {
                        peer.settle(reply_link, &response, DeliveryState::Accepted)
                            .await;
                        replied += 1;
                    }
                    Event::Settled(..) => settled += 1,
                    _ => {}
                }
            }
            replied
        };
        assert_eq!(send_requests(false, ignored).await, 0);
        assert_eq!(send_requests(true, REQUESTERS).await, REQUESTERS);
        drop(peer);
        harness.stop().await;
    }
}

const REQUESTS: usize = 10;

/// Sends as many requests as the credit allows, each with its own reply address.
async fn send_requests(peer: &mut Peer, link: LinkId, sent: &mut usize) {
    while *sent < REQUESTS && peer.machine.credit(link) > 0 {
        let mut request = message("price", "?");
        request.properties.reply_to = Some(format!("requester-{sent}").into());
        peer.send(link, &request).await;
        *sent += 1;
    }
}

/// An at-most-once request is settled before its reply is sent. Undelivered replies are bounded
/// anyway: further requests wait at the broker.
#[tokio::test]
async fn undelivered_replies_apply_backpressure() {
    let _clock = SteppedClock::start();
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_ingress("in", Outcome::Reply(Box::default()));
    let mut config = source(Pattern::Request);
    config.from.credit = Count::new(2);
    config.route = config.route.with_delivery(DeliveryClass::AtMostOnce);
    let (harness, mut peer, link) = Harness::attach_source(route_table, config).await;
    let mut sent = 0;
    let mut reply_links = Vec::new();
    // Each reply needs a link, and no `attach` gets a response.
    let fifth = async {
        while reply_links.len() < 5 {
            send_requests(&mut peer, link, &mut sent).await;
            if let Event::Attached(link, attach) = peer.event().await {
                reply_links.push((link, attach));
            }
        }
    };
    let fifth = timeout(Duration::from_millis(300), fifth).await;
    assert!(fifth.is_err(), "pending replies are not bounded");
    assert!((1..=4).contains(&probe.seen()), "{}", probe.seen());
    // Now the broker accepts the links.
    let mut replied = 0;
    while replied < REQUESTS {
        for (link, attach) in std::mem::take(&mut reply_links) {
            peer.accept(link, &attach).await;
        }
        send_requests(&mut peer, link, &mut sent).await;
        match peer.event().await {
            Event::Attached(link, attach) => reply_links.push((link, attach)),
            Event::Delivered(link, delivery) => {
                peer.settle(link, &delivery, DeliveryState::Accepted).await;
                replied += 1;
            }
            _ => {}
        }
    }
    assert_eq!(probe.seen(), 10);
    assert_eq!(harness.metrics.reply_undeliverable.get(), 0);
    drop(peer);
    harness.stop().await;
}

#[tokio::test]
async fn pending_requests_are_limited() {
    let route_table = MemoryRouteTable::new();
    let probe = route_table.add_egress("out", 1);
    let broker = Broker::start().await;
    let harness = Harness::start(route_table, &broker, vec![], vec![sink(Pattern::Reply)]);
    let mut peer = broker.accept().await;
    peer.accept_next_link().await;
    peer.accept_next_link().await;
    let until = Instant::now() + TIMEOUT;
    let first = probe.request(envelope("price", "1"), until);
    let second = probe.request(envelope("price", "2"), until);
    let (link, delivery, _) = peer.next_delivery().await;
    let early = timeout(Duration::from_millis(200), peer.next_delivery()).await;
    assert!(early.is_err(), "the second request stays in its route");
    peer.settle(link, &delivery, DeliveryState::Released).await;
    let (link, delivery, _) = peer.next_delivery().await;
    peer.settle(link, &delivery, DeliveryState::Released).await;
    for pending in [first, second] {
        assert_eq!(pending.await, Outcome::Dropped(DropCause::NoSubscriber));
    }
    drop(peer);
    harness.stop().await;
}
