//! Tests of forwarding, with topologies that are connected inside the process.

mod harness;
mod renames;
mod simulation;

use std::sync::Arc;

use tokio::time::{Instant, sleep};
use weida_bridge::cluster::Shard;
use weida_bridge::{
    AckAction, DeliveryClass, DropCause, HeaderType, Outcome, Refusal, Reply, RouteId,
    SourceHandle, Trace,
};

use self::harness::{
    Link, SECOND, TestShard, acks, at_most_once, config, deliver, message, number, routes,
};
use super::wire::{self, Response};
use crate::config::Config;
use crate::storage::tests::{FaultyStore, list};

const SMALL: &str = "buffer.messages = 2\nmax_in_flight = 2";
/// The messages that a forwarding engine holds for a route with [`SMALL`].
const WINDOW: u64 = 260;

async fn start(keys: &str) -> (Arc<Link>, TestShard, TestShard) {
    let link = Link::new();
    let primary = TestShard::start(&link, 0, config(keys, false)).await;
    let other = TestShard::start(&link, 1, config(keys, true)).await;
    (link, primary, other)
}

async fn results(source: &mut SourceHandle) -> Vec<(u64, AckAction, Outcome)> {
    let acks = acks(source).await.into_iter();
    let mut results: Vec<_> = acks.map(|ack| (ack.tag, ack.action, ack.outcome)).collect();
    results.sort_by_key(|result| result.0);
    results
}

#[tokio::test(start_paused = true)]
async fn message_arrives_unchanged_and_is_acknowledged_by_shard_0() {
    let (_link, primary, other) = start("").await;
    let (mut source, mut sink) = (other.source(), primary.sink());
    let mut sent = message("c", 1);
    let typed = HeaderType::from_code(b'i');
    sent.headers.push_typed("n", "2", typed).unwrap();
    sent.content_type = Some("text/plain".into());
    sent.expires_at = Some(Instant::now() + SECOND * 60);
    sent.trace = Some(Box::new(Trace {
        parent: "00-1-2-01".into(),
        state: None,
    }));
    source.push(Some(7), sent.clone());
    assert_eq!(acks(&mut source).await, []);

    let mut batch = Vec::new();
    sink.recv_many(&mut batch, 8).await;
    let received = &batch[0].envelope;
    sent.via = received.via.clone();
    assert_eq!(format!("{received:?}"), format!("{sent:?}"));
    assert_eq!(received.via.len(), 1);
    sink.complete([(batch[0].id, Outcome::Accepted)]);
    let expected = (7, AckAction::Acknowledge, Outcome::Accepted);
    assert_eq!(results(&mut source).await, [expected]);
    assert_eq!(primary.state.totals().delivered, 1);
    assert!(other.state.routes().is_empty());
}

#[tokio::test(start_paused = true)]
async fn results_dead_letters_and_counters_match_those_of_a_local_source() {
    for dead_letter in ["store", "discard"] {
        let keys = format!(
            "when = 'topic != \"skip\"'\nmax_message_bytes = '4B'\ndead_letter.to = '{dead_letter}'"
        );
        let mut observed = Vec::new();
        for is_forwarded in [false, true] {
            let (_link, primary, other) = start(&keys).await;
            let mut source = if is_forwarded { &other } else { &primary }.source();
            source.push(Some(1), message("skip", 1));
            source.push(Some(2), message("c", 12_345));
            source.reject(Some(3), message("c", 3), DropCause::TooLarge, "too large");
            source.discard(9, &Outcome::Dropped(DropCause::NotAuthorized));
            let results = results(&mut source).await;
            assert_eq!(results.len(), 3);
            let letters = list(primary.route().dead_letters().unwrap()).await;
            let letters = Vec::from_iter(letters.into_iter().map(|row| (row.cause, row.error)));
            observed.push((results, letters, primary.counters()));
        }
        assert_eq!(observed[0], observed[1]);
        assert_eq!(observed[1].2.received, 4);
    }
}

#[tokio::test(start_paused = true)]
async fn shard_0_applies_the_overflow_policy() {
    let keys = format!("{SMALL}\ndelivery = 'at-most-once'\noverflow = 'drop-oldest'");
    let (_link, primary, other) = start(&keys).await;
    let mut source = other.source();
    source.push(Some(0), message("c", 0));
    acks(&mut source).await;
    (1..1000).for_each(|number| source.push(Some(number), message("c", number)));
    assert_eq!(acks(&mut source).await.len(), 996);
    assert_eq!(deliver(&mut primary.sink()).await, [996, 997, 998, 999]);
}

#[tokio::test(start_paused = true)]
async fn paused_route_applies_backpressure_but_spools_for_a_client_of_several_routes() {
    let (_link, primary, other) = start(SMALL).await;
    primary.route().engine().set_paused(true);
    let (mut early, mut blocked, mut late) = (other.source(), other.source(), other.source());
    early.push(Some(0), message("early", 0));
    assert_eq!(acks(&mut early).await, []);
    (1..=1000).for_each(|number| blocked.push(Some(number), message("c", number)));
    assert_eq!(acks(&mut blocked).await, []);
    assert_eq!(blocked.backlog() as u64, 1001 - WINDOW);

    let stored = [(0, AckAction::Acknowledge, Outcome::Stored)];
    late.set_spool_when_slow(true);
    late.push(Some(0), message("late", 0));
    assert_eq!(results(&mut late).await, stored);
    early.set_spool_when_slow(true);
    assert_eq!(results(&mut early).await, stored);

    primary.route().engine().set_paused(false);
    let delivered = deliver(&mut primary.sink()).await;
    assert_eq!(delivered[2..], Vec::from_iter(1..=1000));
}

#[tokio::test(start_paused = true)]
async fn messages_wait_for_an_owner_and_drops_are_counted_there() {
    let link = Link::new();
    let other = TestShard::start(&link, 1, config(SMALL, true)).await;
    let mut source = other.source();
    (0..300).for_each(|number| source.push(None, at_most_once(number)));
    source.push(Some(300), message("c", 300));
    assert_eq!(source.shed(0) as u64, 300 - WINDOW);
    sleep(SECOND * 25).await;
    assert_eq!(acks(&mut source).await, []);

    let primary = TestShard::start(&link, 0, config(SMALL, false)).await;
    let expected = Vec::from_iter((0..WINDOW).chain([300]));
    assert_eq!(deliver(&mut primary.sink()).await, expected);
    assert_eq!(acks(&mut source).await.len(), 1);
    let counters = primary.counters();
    assert_eq!(counters.dropped.of(DropCause::QueueFull), 300 - WINDOW);
    assert_eq!((counters.received, counters.difference()), (301, 0));
}

#[tokio::test(start_paused = true)]
async fn publishers_are_refused_when_shard_0_stays_without_an_owner() {
    let link = Link::new();
    let other = TestShard::start(&link, 1, config("", true)).await;
    let (mut source, mut will) = (other.source(), message("c", 0));
    will.redeliverable = false;
    source.push(None, will);
    source.push(Some(1), message("c", 1));
    assert_eq!(results(&mut source).await, []);
    sleep(SECOND * 30).await;
    source.push(Some(2), message("c", 2));
    let refused = |tag| (tag, AckAction::Reject, Outcome::Refused(Refusal::QueueFull));
    assert_eq!(results(&mut source).await, [refused(1), refused(2)]);

    let primary = TestShard::start(&link, 0, config("", false)).await;
    assert_eq!(deliver(&mut primary.sink()).await, [0]);
    source.push(Some(3), message("c", 3));
    assert_eq!(results(&mut source).await, []);
    assert_eq!(primary.counters().received, 4);
}

#[tokio::test(start_paused = true)]
async fn broken_channel_repeats_only_at_least_once_messages() {
    let (link, primary, other) = start("").await;
    let (mut source, mut sink, mut batch) = (other.source(), primary.sink(), Vec::new());
    source.push(None, at_most_once(1));
    source.push(Some(2), message("c", 2));
    acks(&mut source).await;
    sink.recv_many(&mut batch, 8).await;
    assert_eq!(Vec::from_iter(batch.iter().map(number)), [1, 2]);
    link.cut();
    assert_eq!(deliver(&mut sink).await, [2]);
    assert_eq!(acks(&mut source).await.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn handover_of_shard_0_is_quick_and_loses_no_waiting_message() {
    let (link, primary, other) = start(SMALL).await;
    let mut source = other.source();
    (0..10).for_each(|number| source.push(Some(number), message("c", number)));
    (10..20).for_each(|number| source.push(None, at_most_once(number)));
    acks(&mut source).await;
    let report = primary.drain().await;
    assert!(
        report.is_complete() && report.took < SECOND / 2,
        "{report:?}"
    );
    assert_eq!(acks(&mut source).await, []);

    let primary = TestShard::start(&link, 0, config(SMALL, false)).await;
    assert_eq!(deliver(&mut primary.sink()).await, Vec::from_iter(0..20));
    assert_eq!(acks(&mut source).await.len(), 10);
}

#[tokio::test(start_paused = true)]
async fn handover_of_a_forwarding_shard_returns_unconfirmed_messages() {
    // At-most-once only because of the destination, so the message must not be acknowledged.
    let keys = |is_forwarded| {
        let mut config = config("", is_forwarded);
        Arc::make_mut(&mut config.routes[0].spec).route.delivery = DeliveryClass::AtMostOnce;
        config
    };
    let link = Link::new();
    let _primary = TestShard::start(&link, 0, keys(false)).await;
    let other = TestShard::start(&link, 1, keys(true)).await;
    let mut source = other.source();
    source.push(Some(1), message("c", 1));
    acks(&mut source).await;
    let report = other.drain().await;
    assert!(report.is_complete() && report.took <= SECOND, "{report:?}");
    assert_eq!(acks(&mut source).await[0].action, AckAction::Requeue);
}

#[tokio::test(start_paused = true)]
async fn shard_whose_log_was_lost_can_forward_with_a_lower_epoch() {
    let link = Link::new();
    let primary = TestShard::start(&link, 0, config("", false)).await;
    let _sink = primary.sink();
    for (epoch, received) in [(5000, 1), (1, 2)] {
        let (shard, disk) = (Shard { index: 1, epoch }, FaultyStore::new());
        let other = TestShard::start_with(&link, shard, config("", true), &disk).await;
        let mut source = other.source();
        source.push(Some(1), message("c", epoch));
        acks(&mut source).await;
        assert_eq!(primary.counters().received, received);
    }
}

#[tokio::test(start_paused = true)]
async fn handover_counts_the_wills_that_shard_0_has_not_confirmed() {
    for has_primary in [false, true] {
        let (_link, primary, other) = start("").await;
        let _primary = has_primary.then_some(primary);
        let mut source = other.source();
        let mut will = message("c", 1);
        will.redeliverable = false;
        source.push(None, will);
        source.push(Some(2), message("d", 2));
        acks(&mut source).await;
        assert_eq!(other.drain().await.lost, 1);
    }
}

#[tokio::test(start_paused = true)]
async fn request_gets_its_reply_or_times_out() {
    let requests = |is_forwarded| -> Config {
        let mut config = config("timeout = '10s'", is_forwarded);
        Arc::make_mut(&mut config.routes[0].spec).route.is_request = true;
        config
    };
    let link = Link::new();
    let other = TestShard::start(&link, 1, requests(true)).await;
    let mut source = other.source();
    source.push(Some(1), message("c", 1));
    acks(&mut source).await;
    sleep(SECOND * 10).await;
    let expired = (1, AckAction::Reject, Outcome::Dropped(DropCause::Expired));
    assert_eq!(results(&mut source).await, [expired]);

    let primary = TestShard::start(&link, 0, requests(false)).await;
    let (mut sink, mut batch) = (primary.sink(), Vec::new());
    source.push(Some(2), message("c", 2));
    acks(&mut source).await;
    sink.recv_many(&mut batch, 8).await;
    let mut reply = Reply {
        payload: "answer".into(),
        ..Reply::default()
    };
    reply.headers.push("status", "200").unwrap();
    let reply = Outcome::Reply(Box::new(reply));
    sink.complete([(batch[0].id, reply.clone())]);
    let replied = (2, AckAction::Acknowledge, reply);
    assert_eq!(results(&mut source).await, [replied]);
    assert_eq!(primary.counters().received, 2);
}

#[tokio::test(start_paused = true)]
async fn stored_messages_follow_a_route_to_shard_0() {
    let keys =
        "overflow = 'spill'\nmax_message_bytes = '4B'\ntransform = 'string(payload) + \"0\"'";
    for restarts in [false, true] {
        let (link, disk) = (Link::new(), FaultyStore::new());
        let shard = Shard { index: 1, epoch: 1 };
        let mut other = TestShard::start_with(&link, shard, config(keys, false), &disk).await;
        let mut source = other.source();
        for number in [1, 2, 12_345] {
            source.push(Some(number), message("c", number));
        }
        assert_eq!(acks(&mut source).await.len(), 3);
        if restarts {
            other.drain().await;
            other = TestShard::start_with(&link, shard, config(keys, true), &disk).await;
        } else {
            other.reload(config(keys, true)).await;
        }
        let mut source = other.source();
        source.push(Some(3), message("c", 3));
        acks(&mut source).await;
        assert_eq!(other.state.orphaned_spools(), [("r".into(), 3)]);

        let primary = TestShard::start(&link, 0, config(keys, false)).await;
        assert_eq!(deliver(&mut primary.sink()).await, [10, 20, 30]);
        assert_eq!(list(primary.route().dead_letters().unwrap()).await.len(), 1);
        assert_eq!(other.state.orphaned_spools(), []);
    }
}

#[tokio::test(start_paused = true)]
async fn spool_moves_to_a_route_on_shard_0() {
    let mut old = config("overflow = 'spill'\nmax_message_bytes = '4B'", false);
    Arc::make_mut(&mut old.routes[0].spec).route.id = RouteId::new("old");
    let (link, disk, shard) = (
        Link::new(),
        FaultyStore::new(),
        Shard { index: 1, epoch: 1 },
    );
    let other = TestShard::start_with(&link, shard, old, &disk).await;
    let mut source = other.source();
    for number in [1, 2, 12_345] {
        source.push(Some(number), message("c", number));
    }
    assert_eq!(acks(&mut source).await.len(), 3);
    other.drain().await;

    let primary = TestShard::start(&link, 0, config("", false)).await;
    let other = TestShard::start_with(&link, shard, config("", true), &disk).await;
    let target = other.state.forwarded_route("r").unwrap();
    assert_eq!(
        other.state.orphan("old").unwrap().start_move(&target).await,
        Ok(3)
    );
    assert_eq!(deliver(&mut primary.sink()).await, [1, 2]);
    assert_eq!(list(primary.route().dead_letters().unwrap()).await.len(), 1);
    assert_eq!(other.state.orphaned_spools(), []);
}

#[tokio::test(start_paused = true)]
async fn route_that_leaves_shard_0_first_finishes_its_forwarded_messages() {
    let (_link, primary, mut other) = start("").await;
    let mut before = other.source();
    before.push(Some(1), message("c", 1));
    acks(&mut before).await;
    other.reload(config("", false)).await;
    let (mut after, mut sink) = (other.source(), other.sink());
    after.push(Some(2), message("c", 2));
    acks(&mut after).await;
    assert_eq!(deliver(&mut sink).await, [0; 0]);
    assert_eq!(deliver(&mut primary.sink()).await, [1]);
    assert_eq!(deliver(&mut sink).await, [2]);
}

#[tokio::test(start_paused = true)]
async fn route_that_leaves_shard_0_spools_until_shard_0_has_delivered_its_spool() {
    let spill = |is_forwarded| config("overflow = 'spill'", is_forwarded);
    for (reloads, restarts) in [(true, false), (true, true), (false, true)] {
        let (link, disk) = (Link::new(), FaultyStore::new());
        let start = async |epoch, config| {
            TestShard::start_with(&link, Shard { index: 1, epoch }, config, &disk).await
        };
        let publish = async |shard: &TestShard, number| {
            let mut source = shard.source();
            source.push(Some(number), message("c", number));
            assert_eq!(acks(&mut source).await[0].outcome, Outcome::Stored);
        };
        let primary = TestShard::start(&link, 0, spill(false)).await;
        let mut other = start(1, spill(true)).await;
        publish(&other, 1).await;
        if reloads {
            other.reload(spill(false)).await;
        }
        if restarts {
            other.drain().await;
            other = start(2, spill(false)).await;
        }
        let mut sink = other.sink();
        sleep(SECOND).await;
        publish(&other, 2).await;
        assert_eq!(deliver(&mut sink).await, [0; 0]);

        // The route does not wait for the messages that shard 0 has received since.
        publish(&primary, 3).await;
        let (mut first_sink, mut batch) = (primary.sink(), Vec::new());
        first_sink.recv_many(&mut batch, 1).await.unwrap();
        assert_eq!(number(&batch[0]), 1);
        assert_eq!(deliver(&mut sink).await, [0; 0]);
        first_sink.complete([(batch[0].id, Outcome::Receipt)]);
        assert_eq!(deliver(&mut sink).await, [2]);

        // The next owner does not wait again.
        drop(sink);
        other.drain().await;
        let other = start(3, spill(false)).await;
        publish(&other, 4).await;
        assert_eq!(deliver(&mut other.sink()).await, [4]);
    }
}

#[tokio::test(start_paused = true)]
async fn route_without_order_leaves_shard_0_without_waiting() {
    let (_link, primary, mut other) = start("overflow = 'spill'").await;
    let mut source = primary.source();
    source.push(Some(1), message("c", 1));
    acks(&mut source).await;
    let mut unordered = config("overflow = 'spill'", false);
    let spec = Arc::make_mut(&mut unordered.routes[0].spec);
    spec.source.out_of_order_reason = Some("across the members of a group");
    other.reload(unordered).await;
    let mut source = other.source();
    source.push(Some(2), message("c", 2));
    acks(&mut source).await;
    assert_eq!(deliver(&mut other.sink()).await, [2]);
    assert_eq!(deliver(&mut primary.sink()).await, [1]);
}

#[tokio::test(start_paused = true)]
async fn local_route_does_not_wait_for_a_removed_one_with_the_same_ends() {
    let mut both = routes(&[("r", "*"), ("old", "*")], "", false);
    both.routes[1].is_forwarded = true;
    // Shard 0 is absent.
    let mut other = TestShard::start(&Link::new(), 1, both).await;
    other.reload(config("", false)).await;
    let mut source = other.source();
    source.push(Some(1), message("c", 1));
    acks(&mut source).await;
    assert_eq!(deliver(&mut other.sink()).await, [1]);
}

#[tokio::test(start_paused = true)]
async fn shards_can_remove_and_add_a_route_at_different_times() {
    let (_link, mut primary, mut other) = start("").await;
    let without_routes = || Config {
        routes: Vec::new(),
        ..config("", false)
    };
    let mut source = other.source();
    primary.reload(without_routes()).await;
    sleep(SECOND).await;
    source.push(Some(1), message("c", 1));
    acks(&mut source).await;
    sleep(SECOND * 20).await;
    primary.reload(config("", false)).await;
    assert_eq!(deliver(&mut primary.sink()).await, [1]);
    assert_eq!(acks(&mut source).await[0].action, AckAction::Acknowledge);

    primary.reload(without_routes()).await;
    sleep(SECOND).await;
    source.push(Some(2), message("c", 2));
    acks(&mut source).await;
    other.reload(without_routes()).await;
    sleep(SECOND * 2).await;
    assert_eq!(acks(&mut source).await[0].action, AckAction::Requeue);
}

/// Pins the format, which has no names.
#[test]
fn encoding_of_results_is_stable() {
    let id = wire::decode(&[5, 6]).unwrap();
    for (outcome, expected) in [
        (Outcome::Refused(Refusal::RateLimited), &[6, 8][..]),
        (Outcome::Dropped(DropCause::Internal), &[7, 17]),
        (Outcome::Indeterminate, &[12]),
    ] {
        let frame = wire::encode(&Response::Ack(id, AckAction::Requeue, outcome)).unwrap();
        assert_eq!(frame, [&[0, 5, 6, 2], expected].concat());
    }
}
