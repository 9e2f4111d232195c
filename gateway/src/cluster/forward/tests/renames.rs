//! Tests of routes whose names differ between the shards for a while.

use std::sync::Arc;

use tokio::time::sleep;
use weida_bridge::cluster::Shard;
use weida_bridge::{AckAction, ConnectionState, SourceHandle};

use super::SMALL;
use super::harness::{Link, SECOND, TestShard, acks, at_most_once, deliver, message, routes};
use crate::storage::tests::FaultyStore;

/// The name and the topic of each route.
type Routes<'a> = &'a [(&'a str, &'a str)];

/// Shard 0 and one other shard.
struct Shards {
    shards: Vec<TestShard>,
    keys: &'static str,
    has_requests: bool,
}

impl Shards {
    async fn start(names: Routes<'_>, keys: &'static str, has_requests: bool) -> Self {
        let (link, mut shards) = (Link::new(), Vec::new());
        for index in 0..2 {
            shards.push(TestShard::start(&link, index, routes(&[], "", false)).await);
        }
        let mut started = Self {
            shards,
            keys,
            has_requests,
        };
        started.reload(0, names).await;
        started.reload(1, names).await;
        started
    }

    async fn reload(&mut self, index: usize, names: Routes<'_>) {
        let mut config = routes(names, self.keys, index > 0);
        for route in &mut config.routes {
            Arc::make_mut(&mut route.spec).route.is_request = self.has_requests;
        }
        self.shards[index].reload(config).await;
    }

    /// Sends a message to one route of shard 1, and returns the position of the route that
    /// receives it on shard 0.
    async fn destination_of(&self, index: usize) -> Option<usize> {
        let received = |index| self.shards[0].route_at(index).engine().counters().received;
        let before = Vec::from_iter((0..self.shards[0].state.routes().len()).map(received));
        let mut source = self.shards[1].route_at(index).ends().source();
        source.push(Some(1), message("c", 1));
        acks(&mut source).await;
        sleep(SECOND * 60).await;
        (0..before.len()).find(|&index| received(index) > before[index])
    }
}

/// Publishes a QoS 1 message, a will and a QoS 0 message in turn.
async fn publish(source: &mut SourceHandle, numbers: std::ops::Range<u64>) {
    for number in numbers {
        let mut envelope = message("c", number);
        envelope.redeliverable = number % 3 == 0;
        match number % 3 {
            0 => source.push(Some(number), envelope),
            1 => source.push(None, envelope),
            _ => source.push(None, at_most_once(number)),
        }
    }
    assert_eq!(acks(source).await, []);
}

async fn assert_acknowledged(source: &mut SourceHandle, messages: usize) {
    let actions = acks(source).await.into_iter().map(|ack| ack.action);
    assert_eq!(
        Vec::from_iter(actions),
        vec![AckAction::Acknowledge; messages]
    );
}

#[tokio::test(start_paused = true)]
async fn renamed_route_gets_every_message_in_order() {
    for first in [0, 1] {
        let mut cluster = Shards::start(&[("old", "x")], SMALL, false).await;
        let (mut source, mut old_sink) = (cluster.shards[1].source(), cluster.shards[0].sink());
        publish(&mut source, 0..9).await;
        cluster.reload(first, &[("new", "x")]).await;
        publish(&mut source, 9..18).await;
        cluster.reload(1 - first, &[("new", "x")]).await;
        let mut later = cluster.shards[1].source();
        publish(&mut later, 18..27).await;

        // The old route finishes what it had when shard 0 reloaded, and takes no more.
        let renamed_at = if first == 0 { 9 } else { 18 };
        assert_eq!(deliver(&mut old_sink).await, Vec::from_iter(0..renamed_at));
        let delivered = deliver(&mut cluster.shards[0].sink()).await;
        assert_eq!(delivered, Vec::from_iter(renamed_at..27));
        assert_acknowledged(&mut source, 6).await;
        assert_acknowledged(&mut later, 3).await;
    }
}

#[tokio::test(start_paused = true)]
async fn messages_for_a_paused_route_wait_through_its_rename() {
    for first in [0, 1] {
        let mut cluster = Shards::start(&[("old", "x")], SMALL, false).await;
        let (route, mut source) = (cluster.shards[0].route(), cluster.shards[1].source());
        route.engine().set_paused(true);
        let registry = cluster.shards[0].registry();
        registry.save_pause(route.config(), true).await.unwrap();
        for (index, numbers) in [(first, 0..9), (1 - first, 9..18)] {
            publish(&mut source, numbers).await;
            cluster.reload(index, &[("new", "x")]).await;
            sleep(SECOND * 120).await;
        }
        let mut sink = cluster.shards[0].sink();
        assert_eq!(deliver(&mut sink).await, [0; 0]);
        cluster.shards[0].route().engine().set_paused(false);
        assert_eq!(deliver(&mut sink).await, Vec::from_iter(0..18));
        assert_acknowledged(&mut source, 6).await;
    }
}

#[tokio::test(start_paused = true)]
async fn rename_during_an_outage_of_the_destination_loses_nothing() {
    for first in [0, 1] {
        let mut cluster = Shards::start(&[("old", "x")], SMALL, false).await;
        let mut source = cluster.shards[1].source();
        for (index, numbers) in [(first, 0..9), (1 - first, 9..18)] {
            publish(&mut source, numbers).await;
            cluster.reload(index, &[("new", "x")]).await;
            sleep(SECOND * 120).await;
        }
        // As on a single gateway, the old route spools its wills, and returns the other messages.
        let mut delivered = deliver(&mut cluster.shards[0].sink()).await;
        delivered.sort_unstable();
        assert_eq!(delivered, Vec::from_iter(0..18));
    }
}

#[tokio::test(start_paused = true)]
async fn routes_that_swap_names_keep_their_messages() {
    for (first, has_requests) in [(0, false), (1, false), (0, true), (1, true)] {
        let names = [("a", "x"), ("b", "y")];
        let mut cluster = Shards::start(&names, "timeout = '10s'", has_requests).await;
        for reloads in [None, Some(first), Some(1 - first)] {
            if let Some(index) = reloads {
                cluster.reload(index, &[("b", "x"), ("a", "y")]).await;
                sleep(SECOND * 60).await;
            }
            for index in 0..2 {
                assert_eq!(cluster.destination_of(index).await, Some(index));
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn removed_route_sends_nothing_to_the_route_that_took_its_name() {
    let mut cluster = Shards::start(&[("a", "x"), ("b", "y")], "", false).await;
    cluster.reload(0, &[("a", "y")]).await;
    assert_eq!(cluster.destination_of(0).await, None);
    assert_eq!(cluster.destination_of(1).await, Some(0));
}

#[tokio::test(start_paused = true)]
async fn routes_with_the_same_ends_are_paired_one_to_one() {
    let mut cluster = Shards::start(&[("a", "x"), ("b", "x")], "", false).await;
    cluster.reload(0, &[("c", "x"), ("d", "x")]).await;
    for index in 0..2 {
        assert_eq!(cluster.destination_of(index).await, Some(index));
    }
}

#[tokio::test(start_paused = true)]
async fn open_channel_follows_a_better_match() {
    let mut cluster = Shards::start(&[("a", "x")], "timeout = '10s'", true).await;
    cluster.reload(0, &[("a", "y")]).await;
    assert_eq!(cluster.destination_of(0).await, Some(0));
    cluster.reload(0, &[("a", "y"), ("b", "x")]).await;
    sleep(SECOND).await;
    assert_eq!(cluster.destination_of(0).await, Some(1));
}

#[tokio::test(start_paused = true)]
async fn edit_does_not_wait_for_the_messages_in_flight() {
    for first in [0, 1] {
        let mut cluster = Shards::start(&[("a", "x")], "", false).await;
        let mut source = cluster.shards[1].source();
        publish(&mut source, 0..3).await;
        for (index, next) in [(first, 6), (1 - first, 9)] {
            cluster.reload(index, &[("a", "y")]).await;
            publish(&mut source, next - 3..next).await;
            assert_eq!(cluster.shards[0].counters().received, next);
        }
        let delivered = deliver(&mut cluster.shards[0].sink()).await;
        assert_eq!(delivered, Vec::from_iter(0..9));
    }
}

#[tokio::test(start_paused = true)]
async fn pause_follows_its_route_when_names_change() {
    for (next, expected) in [
        ([("b", "x"), ("a", "y")], [true, false]),
        ([("c", "x"), ("a", "z")], [true, false]),
        ([("a", "y"), ("c", "z")], [false, false]),
        ([("a", "z"), ("b", "y")], [true, false]),
        ([("a", "z"), ("b", "x")], [false, true]),
    ] {
        let mut cluster = Shards::start(&[("a", "x"), ("b", "y")], "", false).await;
        let (route, registry) = (cluster.shards[0].route(), cluster.shards[0].registry());
        route.engine().set_paused(true);
        registry.save_pause(route.config(), true).await.unwrap();
        cluster.reload(0, &next).await;
        sleep(SECOND * 60).await;
        let is_paused = |index| cluster.shards[0].route_at(index).engine().is_paused();
        assert_eq!([0, 1].map(is_paused), expected, "{next:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn waiting_request_keeps_its_responder_when_routes_swap_names() {
    let mut cluster = Shards::start(&[("a", "x"), ("b", "y")], "timeout = '1m'", true).await;
    for names in [[("b", "x"), ("a", "y")], [("a", "x"), ("b", "y")]] {
        let (route, mut source) = (cluster.shards[0].route(), cluster.shards[0].source());
        source.push(Some(1), message("c", 1));
        assert_eq!(acks(&mut source).await, []);
        cluster.reload(0, &names).await;
        assert_eq!(deliver(&mut cluster.shards[0].sink_at(1)).await, [0; 0]);
        let mut responder = route.ends().sink().unwrap();
        responder.set_state(ConnectionState::Connected);
        assert_eq!(deliver(&mut responder).await, [1]);
    }
}

#[tokio::test(start_paused = true)]
async fn stored_pause_follows_its_route_at_the_next_owner() {
    let disk = FaultyStore::new();
    let start = async |epoch, names: Routes<'_>| {
        let mut config = routes(names, "", false);
        Arc::make_mut(&mut config.settings).cluster_lease = Some(SECOND);
        TestShard::start_with(&Link::new(), Shard { index: 0, epoch }, config, &disk).await
    };
    let shard = start(1, &[("a", "x"), ("b", "y")]).await;
    let (route, registry) = (shard.route(), shard.registry());
    registry.save_pause(route.config(), true).await.unwrap();
    drop(shard);
    let shard = start(2, &[("b", "x"), ("a", "y")]).await;
    sleep(SECOND * 60).await;
    let is_paused = |index| shard.route_at(index).engine().is_paused();
    assert_eq!([0, 1].map(is_paused), [true, false]);
}
