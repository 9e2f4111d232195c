//! Tests of `report.every`, in virtual time. `WEIDA_SEEDS=n` runs the simulation with `n` seeds.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use weida_engine::{
    AckAction, ConnectionState, Envelope, GatewayId, Outcome, Resent, ReservedNames, SinkHandle,
    SourceHandle, SourceMode, Topic, WEIDA,
};

use super::expressions::message;
use super::{REJECTED, SECOND, open_persistence, route_configs};
use crate::plan::totals_id;
use crate::route::rules::Neighbors;
use crate::route::summary::EndPeriods;
use crate::route::{NewerValues, RouteHandle};
use crate::storage::tests::{FaultyStore, list};
use crate::storage::{Persistence, TotalsStore};

const EVERY: &str = "report.every = '1m'";
const MINUTE: Duration = Duration::from_secs(60);
const STEP: Duration = Duration::from_millis(100);

/// The route of the readings, and that of their summaries. Dropping this is a crash.
struct Gateway {
    persistence: Arc<Persistence>,
    routes: [Arc<RouteHandle>; 2],
    source: SourceHandle,
    sink: SinkHandle,
    _tasks: JoinSet<()>,
}

impl Gateway {
    async fn start(disk: &FaultyStore, keys: &str) -> Self {
        let persistence = Arc::new(open_persistence(disk).await);
        let configs = route_configs("r", "*", &format!("{EVERY}\n{keys}"));
        let mut tasks = JoinSet::new();
        let routes = [0, 1].map(|index| {
            let config = configs[index].clone();
            let route = RouteHandle::detached(config, GatewayId([1; 8]), Some(&persistence));
            let never = CancellationToken::new();
            tasks.spawn(Arc::clone(route.shared()).run(never.clone(), never));
            route
        });
        let gateway = Self {
            persistence,
            source: routes[0].ends().source(),
            sink: routes[1].ends().sink().unwrap(),
            routes,
            _tasks: tasks,
        };
        gateway.connect();
        gateway
    }

    /// Like [`start`](Self::start), and waits until a period has just begun.
    async fn start_with_a_period(disk: &FaultyStore, keys: &str) -> Self {
        let gateway = Self::start(disk, keys).await;
        let elapsed = message("").arrival_nanos() % MINUTE.as_nanos() as u64;
        sleep(MINUTE - Duration::from_nanos(elapsed) + SECOND).await;
        gateway
    }

    fn connect(&self) {
        let store = TotalsStore::open(&self.persistence, &totals_id(self.routes[0].id()));
        self.routes[0].connect_summaries(Some(&self.routes[1]), store);
    }

    fn reload(&mut self, keys: &str) {
        let configs = route_configs("r", "*", &format!("{EVERY}\n{keys}"));
        let neighbors = Neighbors::new(&[], GatewayId([1; 8]));
        for (route, config) in self.routes.iter_mut().zip(configs) {
            *route = RouteHandle::new(config, Arc::clone(route.shared()));
            route.update_dependent_state(&neighbors, &Arc::default(), &[], &Arc::default(), None);
            route.ends().activate();
        }
        self.sink = self.routes[1].ends().sink().unwrap();
        self.connect();
    }

    /// Returns the tags of the readings that have been acknowledged since the last call.
    async fn acknowledged(&mut self) -> Vec<u64> {
        let mut acks = Vec::new();
        for _ in 0..2 {
            self.source.acks(&mut acks).now_or_never();
            sleep(STEP).await;
        }
        acks.retain(|ack| ack.action == AckAction::Acknowledge);
        acks.iter().map(|ack| ack.tag).collect()
    }

    /// Sends readings such as `a 1`, and returns how many are acknowledged.
    async fn send(&mut self, readings: &[&str]) -> usize {
        for text in readings {
            self.source.push(Some(0), reading(text));
        }
        self.acknowledged().await.len()
    }

    /// Completes the summaries that are there with `outcome`, and returns their names and payloads.
    async fn receive(&mut self, outcome: Outcome) -> Vec<(String, Value)> {
        self.sink.set_state(ConnectionState::Connected);
        let route = &self.routes[1].config().route;
        let mut summaries = Vec::new();
        loop {
            sleep(STEP).await;
            let mut batch = Vec::new();
            if self.sink.recv_many(&mut batch, 64).now_or_never().is_none() {
                return summaries;
            }
            for delivery in batch {
                let name = route.destination_name(&delivery.envelope, &ReservedNames::NONE);
                let payload = serde_json::from_slice(&delivery.envelope.payload).unwrap();
                summaries.push((name.unwrap(), payload));
                self.sink.complete([(delivery.id, outcome.clone())]);
            }
        }
    }

    /// Accepts the summaries that are there, and returns each as `NAME COUNT`.
    async fn counts(&mut self) -> Vec<String> {
        let summaries = self.receive(Outcome::Receipt).await.into_iter();
        let counts = summaries.map(|(name, summary)| format!("{name} {}", summary["count"]));
        counts.collect()
    }

    /// Like [`counts`](Self::counts), sorted, after the period has ended.
    async fn counts_of_the_period(&mut self) -> Vec<String> {
        sleep(MINUTE).await;
        let mut counts = self.counts().await;
        counts.sort();
        counts
    }
}

fn reading(text: &str) -> Envelope {
    let (topic, payload) = text.split_once(' ').unwrap();
    Envelope {
        topic: Topic::new(&WEIDA, topic),
        ..message(payload)
    }
}

#[tokio::test(start_paused = true)]
async fn each_topic_and_name_gets_one_summary_at_the_end_of_its_period() {
    let keys = "when = 'json.on'\nsplit = 'json.all'\nto.topic = '{topic}.{json.id}'\n\
                transform = '[json.count, json.mean.t]'";
    let disk = FaultyStore::new();
    let mut gateway = Gateway::start_with_a_period(&disk, keys).await;
    let readings = [
        r#"a {"on":true,"all":[{"id":"x","t":1},{"id":"y","t":5},{"id":"x","t":2}]}"#,
        r#"a {"on":false,"all":[{"id":"x","t":100}]}"#,
        r#"b {"on":true,"all":[{"id":"x","t":7},{"id":"x"}]}"#,
    ];
    assert_eq!(gateway.send(&readings).await, 3);
    sleep(SECOND * 55).await;
    assert!(gateway.counts().await.is_empty());
    sleep(SECOND * 5).await;
    let summaries = BTreeMap::from_iter(gateway.receive(Outcome::Receipt).await);
    let expected = json!({"a.x": [2, 1.5], "a.y": [1, 5], "b.x": [1, 7]});
    assert_eq!(json!(summaries), expected);
    assert!(gateway.counts_of_the_period().await.is_empty());
    assert_eq!(disk.rows(b'P').await, 0);
}

#[tokio::test(start_paused = true)]
async fn messages_that_are_no_readings_are_filtered_and_broken_ones_are_dead_letters() {
    let mut gateway = Gateway::start_with_a_period(&FaultyStore::new(), "").await;
    let mut resent = reading("a 1");
    Resent::Value.mark(&mut resent);
    let mut deletion = reading("a ");
    deletion.mark_deletion().unwrap();
    gateway.source.push(Some(0), resent);
    gateway.source.push(Some(0), deletion);
    assert_eq!(
        gateway.send(&["a online", r#"a {"cut": 1"#, "a 2"]).await,
        5
    );
    let dead_letters = list(gateway.routes[0].dead_letters().unwrap()).await;
    assert_eq!(dead_letters[0].payload, r#"{"cut": 1"#);
    assert_eq!(gateway.routes[0].engine().counters().filtered, 3);
    assert_eq!(gateway.counts_of_the_period().await, ["a 1"]);
}

#[tokio::test(start_paused = true)]
async fn outage_and_pause_yield_one_summary_for_each_period() {
    for is_paused in [false, true] {
        let mut gateway = Gateway::start_with_a_period(&FaultyStore::new(), super::SPILL).await;
        gateway.routes[0].engine().set_paused(is_paused);
        for readings in [&["a 1"][..], &["a 1", "a 1"], &[], &["a 1", "a 1", "a 1"]] {
            gateway.send(readings).await;
            sleep(MINUTE).await;
        }
        gateway.routes[0].engine().set_paused(false);
        sleep(SECOND).await;
        assert_eq!(gateway.counts().await, ["a 1", "a 2", "a 3"], "{is_paused}");
    }
}

#[tokio::test(start_paused = true)]
async fn readings_share_a_write_and_those_at_qos_0_need_none_until_a_stop() {
    let disk = FaultyStore::new();
    let mut gateway = Gateway::start_with_a_period(&disk, "").await;
    disk.take_calls();
    assert_eq!(gateway.send(&["a 1"; 500]).await, 500);
    assert_eq!(disk.take_calls(), 1);
    for text in ["a 1", "b 1"] {
        let mut live = reading(text);
        live.source_mode = SourceMode::Unacknowledged;
        gateway.source.push(None, live);
    }
    gateway.acknowledged().await;
    assert_eq!(disk.take_calls(), 0);

    gateway.routes[0].end_periods(EndPeriods::Store).await;
    drop(gateway);
    let mut gateway = Gateway::start(&disk, "").await;
    assert_eq!(gateway.counts().await, ["a 501", "b 1"]);
}

#[tokio::test(start_paused = true)]
async fn limits_cut_only_the_periods_that_exceed_them() {
    let keys = "report.max_topics = 2\nmax_message_bytes = '2KiB'";
    let mut gateway = Gateway::start_with_a_period(&FaultyStore::new(), keys).await;
    gateway
        .send(&["a 1", "b 1", "c 1", "a 1", "b 1", "c 1"])
        .await;
    let counts = gateway.counts_of_the_period().await;
    assert_eq!(counts, ["a 2", "b 2", "c 1", "c 1"]);

    let mut readings = Vec::from_iter((0..94).map(|field| format!(r#"a {{"f{field}":0.1}}"#)));
    readings.push(r#"b {"n":1,"0":"","1":"","2":"","3":"","4":""}"#.to_owned());
    let long = "x".repeat(500);
    readings.extend((0..5).map(|field| format!(r#"b {{"n":1,"{field}":"{long}"}}"#)));
    let readings = Vec::from_iter(readings.iter().map(String::as_str));
    gateway.send(&readings).await;
    sleep(MINUTE).await;
    let summaries = gateway.receive(Outcome::Receipt).await;
    let counts = summaries
        .iter()
        .map(|(_, summary)| summary["count"].as_u64().unwrap());
    assert_eq!(counts.sum::<u64>(), 100);
}

#[tokio::test(start_paused = true)]
async fn summary_keeps_its_name_as_a_dead_letter_and_gets_one_after_an_edit() {
    let keys = "to.topic = '{size(payload)}'\ntransform = '{\"count\": json.count}'";
    let mut gateway = Gateway::start_with_a_period(&FaultyStore::new(), keys).await;
    gateway.send(&["a 100"]).await;
    sleep(MINUTE).await;
    assert_eq!(gateway.receive(REJECTED).await.len(), 1);
    let summaries = Arc::clone(&gateway.routes[1]);
    let letters = list(summaries.dead_letters().unwrap()).await;
    let numbers = vec![letters[0].number];
    summaries
        .replay(numbers, None, NewerValues::Keep, &[])
        .await;
    assert_eq!(gateway.counts().await, ["3 1"]);

    gateway.send(&[r#"a {"id":"x","t":1}"#]).await;
    gateway.reload("to.topic = '{json.id}'");
    assert_eq!(gateway.counts().await, ["x 1"]);
}

#[tokio::test(start_paused = true)]
async fn totals_of_a_route_that_is_gone_are_listed() {
    let disk = FaultyStore::new();
    let mut gateway = Gateway::start_with_a_period(&disk, "").await;
    gateway.send(&["a 1", "b 1", "a 2"]).await;
    drop(gateway);
    let orphans = open_persistence(&disk).await.unopened_spools();
    assert_eq!(orphans, [("r.totals".to_owned(), 2)]);
}

/// Each reading has a field of its own, so a summary shows which readings it has.
async fn simulate(seed: u64) {
    let mut random = StdRng::seed_from_u64(seed);
    let disk = FaultyStore::new();
    let mut gateway = Gateway::start(&disk, "").await;
    let mut acknowledged = BTreeSet::new();
    let mut summaries = Vec::new();
    // A reading may count twice after a crash, and after a reload while the store fails.
    let [has_all_faults, has_reloads, has_full_disk] = [0, 1, 2].map(|kind| seed % 3 == kind);
    for number in 0..300 {
        let text = format!(r#"t{} {{"{number}":1}}"#, number % 3);
        gateway.source.push(Some(number), reading(&text));
        match random.random_range(0..40) {
            0 if has_all_faults => {
                drop(gateway);
                gateway = Gateway::start(&disk, "").await;
            }
            1 if has_all_faults || has_reloads => gateway.reload(""),
            2 if has_all_faults || has_full_disk => disk.set_full(true),
            3..8 => disk.set_full(false),
            8..12 => summaries.extend(gateway.receive(Outcome::Receipt).await),
            12..14 => (gateway.sink).set_state(ConnectionState::Reconnecting("down".into())),
            14..20 => sleep(SECOND * random.random_range(0..40)).await,
            20..30 => acknowledged.extend(gateway.acknowledged().await),
            _ => {}
        }
    }
    disk.set_full(false);
    for _ in 0..4 {
        acknowledged.extend(gateway.acknowledged().await);
        sleep(MINUTE).await;
        summaries.extend(gateway.receive(Outcome::Receipt).await);
    }
    let fields = summaries
        .iter()
        .map(|(_, summary)| summary["sum"].as_object().unwrap());
    let counted = fields
        .flat_map(|sums| sums.keys())
        .map(|number| number.parse().unwrap());
    let counted = Vec::<u64>::from_iter(counted);
    let missing = Vec::from_iter(
        acknowledged
            .iter()
            .filter(|number| !counted.contains(number)),
    );
    assert!(missing.is_empty(), "seed {seed}: {missing:?}");
    assert_eq!(gateway.source.outstanding(), 0, "seed {seed}");
    assert_eq!(disk.rows(b'P').await, 0, "seed {seed}");
    if !has_all_faults {
        assert_eq!(
            (acknowledged.len(), counted.len()),
            (300, 300),
            "seed {seed}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn no_acknowledged_reading_is_missing_from_the_summaries() {
    let seeds = std::env::var("WEIDA_SEEDS").map_or(3, |seeds| seeds.parse().unwrap());
    for seed in 0..seeds {
        simulate(seed).await;
    }
}
