//! Runs three gateways with the real relays, sessions and mesh in virtual time, under random faults.
//!
//! The same clients also run against a single gateway without faults, and must see the same. A seed
//! fixes the whole run, so the broker must not use `select!` without `biased`, a `watch` channel
//! with several waiters, or the order of a hash table to decide which task runs next.
//!
//! `WEIDA_SEEDS` sets the number of runs, and `WEIDA_SEED` the first. `WEIDA_FAULTS=Kill,Move`
//! replaces the random faults, and `WEIDA_TRACE=1` prints what the clients see.

mod clients;
mod filters;
mod wills;
mod withheld;
mod world;

use std::collections::{BTreeMap, BTreeSet};
use std::hash::BuildHasher as _;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use rustc_hash::FxBuildHasher;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use weida_bridge::cluster::shard_of;

use self::clients::{Client, Step, message, probe_isolation};
use self::world::{Cluster, FAULTS, Fault, Planted, SHARDS, State, World};
use crate::codec::QoS;

/// The number of messages of each publisher.
const MESSAGES: usize = 200;

/// What the clients have seen: for each client and publisher, the messages in their order.
type View = BTreeMap<(String, String), Vec<String>>;

/// The clients and the faults of a run.
struct Scenario {
    publishers: fn() -> Vec<Client>,
    /// If it is empty, the faults are random.
    faults: Vec<Fault>,
    planted: Option<Planted>,
}

impl Default for Scenario {
    fn default() -> Self {
        let names = std::env::var("WEIDA_FAULTS").unwrap_or_default();
        let parse = |name| {
            FAULTS
                .into_iter()
                .find(|fault| format!("{fault:?}") == name)
        };
        Self {
            publishers,
            faults: Vec::from_iter(names.split_terminator(',').map(|name| parse(name).unwrap())),
            planted: None,
        }
    }
}

fn id_on(shard: usize, name: &str) -> String {
    let mut ids = (0..).map(|number| format!("{name}-{number}"));
    ids.find(|id| shard_of(id.as_bytes(), SHARDS) == shard)
        .unwrap()
}

/// Returns the persistent subscribers, which start first.
fn subscribers() -> Vec<Client> {
    let mut clients = Vec::new();
    for shard in 0..SHARDS {
        let filters = ["d/#", "s/#"].map(|filter| Step::Subscribe(filter.into()));
        clients.push(Client::persistent(id_on(shard, "reader"), filters));
        let share = [Step::Subscribe("$share/w/d/#".into())];
        clients.push(Client::persistent(id_on(shard, "worker"), share));
    }
    clients
}

fn publishers() -> Vec<Client> {
    let mut clients = Vec::new();
    for shard in 0..SHARDS {
        // It mixes QoS 1 and 2.
        let steps = (0..MESSAGES).map(|n| {
            let qos = [QoS::AtLeastOnce, QoS::ExactlyOnce][n / 2 % 2];
            Step::Publish(message(
                &format!("d/{shard}"),
                &format!("{qos:?} {n}"),
                qos,
                false,
            ))
        });
        clients.push(Client::persistent(id_on(shard, "writer"), steps));
        // It retains messages, and later deletes some of them.
        let steps = (0..MESSAGES).map(|n| {
            let (topic, payload) = if n % 4 == 3 { (n / 2, "") } else { (n, "on") };
            let topic = format!("r/{shard}/{topic}");
            Step::Publish(message(&topic, payload, QoS::AtLeastOnce, true))
        });
        clients.push(Client::persistent(id_on(shard, "keeper"), steps));
        // One publishes to a topic as soon as the other has its SUBACK.
        let (mut subscribes, mut publishes) = (Vec::new(), Vec::new());
        for topic in (0..MESSAGES / 8).map(|n| format!("n/{shard}/{n}")) {
            let (subscribed, published) = (format!("SUB {topic}"), format!("PUB {topic}"));
            subscribes.extend([Step::Subscribe(topic.clone()), Step::Await(published)]);
            let publish = message(&topic, "new", QoS::AtLeastOnce, false);
            publishes.extend([Step::Await(subscribed), Step::Publish(publish)]);
        }
        clients.push(Client::persistent(id_on(shard, "newcomer"), subscribes));
        clients.push(Client::persistent(
            id_on((shard + 1) % SHARDS, "greeter"),
            publishes,
        ));
        // One comes back with a new client ID after each fault, and the other never does.
        for (kind, retain) in [("", true), ("/live", false)] {
            clients.push(Client::device(format!("s/back{shard}{kind}"), true, retain));
            clients.push(Client::device(
                format!("s/gone{shard}{kind}"),
                false,
                retain,
            ));
        }
    }
    clients
}

/// Returns so many devices that some use each pair of a gateway and a shard.
fn devices() -> Vec<Client> {
    let device = |n: usize| {
        let (reconnects, retain) = (!n.is_multiple_of(3), n.is_multiple_of(2));
        let name = if reconnects { "back" } else { "gone" };
        let kind = if retain { "" } else { "/live" };
        Client::device(format!("s/{name}{n}{kind}"), reconnects, retain)
    };
    (0..60).map(device).collect()
}

/// Runs all clients to their end, and returns what they have seen or what went wrong.
async fn run(
    world: Arc<World>,
    scenario: &Scenario,
    seed: u64,
    is_cluster: bool,
) -> Result<View, String> {
    let (mut cluster, mut tasks) = (Cluster::start(&world, is_cluster).await, JoinSet::new());
    let mut start = async |clients: Vec<Client>| {
        for client in clients {
            tasks.spawn(client.run(Arc::clone(&world)));
        }
        sleep(Duration::from_secs(3)).await;
    };
    start(subscribers()).await;
    start((scenario.publishers)()).await;
    for shard in (0..SHARDS).filter(|_| is_cluster) {
        tasks.spawn(probe_isolation(
            Arc::clone(&world),
            shard,
            id_on(shard, "probe"),
        ));
    }
    let (started, mut faults) = (Instant::now(), Vec::new());
    let mut script = scenario.faults.iter().copied().filter(|_| is_cluster);
    loop {
        let scripted = script.next();
        if scripted.is_none() && world.state().unfinished == 0 {
            break;
        }
        if started.elapsed() > Duration::from_secs(600) {
            return Err(format!("the clients are stuck after {faults:?}"));
        }
        if scripted.is_some() || (is_cluster && scenario.faults.is_empty() && faults.len() < 12) {
            let is_chosen = faults.is_empty() && seed.is_multiple_of(3);
            let chosen = scripted.or_else(|| is_chosen.then_some(Fault::KillWhenFull));
            faults.push(cluster.inject_fault(chosen).await);
        }
        sleep(world.random_time(100..1500)).await;
    }
    sleep(Duration::from_secs(10)).await;
    world.state().is_ending = true;
    sleep(Duration::from_secs(10)).await;
    for shard in 0..SHARDS {
        let filters = ["r/#", "s/#"].map(|filter| Step::Subscribe(filter.into()));
        let client = Client::persistent(id_on(shard, "auditor"), filters);
        tasks.spawn(client.run(Arc::clone(&world)));
    }
    sleep(Duration::from_secs(10)).await;
    if let Some(ended) = tasks.try_join_next() {
        ended.unwrap();
    }
    cluster.check();
    let state = world.state();
    let digest = FxBuildHasher.hash_one(&state.trace);
    println!("seed {seed}: trace {digest:016x}, {faults:?}");
    match state.violations.first() {
        Some(violation) => Err(format!("{violation} after {faults:?}")),
        None => Ok(view(&state)),
    }
}

/// Returns the name under which the messages of `client` are compared.
fn reader(client: &str) -> &str {
    match client.starts_with("worker") {
        true => "workers",
        false => client,
    }
}

/// Removes the differences that MQTT allows from the messages that the clients have received.
fn view(state: &State) -> View {
    let (mut view, mut seen) = (View::new(), BTreeSet::new());
    let unrecorded = state.unrecorded.iter();
    let unrecorded = BTreeSet::from_iter(unrecorded.map(|it| (reader(&it.0), &it.1, &it.2)));
    for (client, topic, payload) in &state.received {
        let client = reader(client);
        let key = (client, topic, payload);
        let messages = view.entry((client.into(), topic.clone())).or_default();
        if topic.starts_with("s/") {
            // Only the final status of a device is independent of the faults.
            *messages = vec![payload.clone()];
        } else if seen.insert(key)
            || (payload.starts_with("ExactlyOnce") && !unrecorded.contains(&key))
        {
            messages.push(payload.clone());
        }
    }
    let shared = view
        .iter_mut()
        .filter(|((client, _), _)| client == "workers");
    shared.for_each(|(_, messages)| messages.sort());
    view
}

/// Returns the result of [`run`], and the trace.
fn simulate(
    scenario: &Scenario,
    seed: u64,
    is_cluster: bool,
) -> (Result<View, String>, Vec<String>) {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_all().start_paused(true).build().unwrap();
    let _context = runtime.enter();
    let world = World::new(seed, scenario.planted.filter(|_| is_cluster));
    let result = runtime.block_on(Box::pin(run(
        Arc::clone(&world),
        scenario,
        seed,
        is_cluster,
    )));
    let trace = std::mem::take(&mut world.state().trace);
    if is_cluster && setting("WEIDA_TRACE", 0) > 0 {
        println!("{}", trace.join("\n"));
    }
    (result, trace)
}

/// Returns what the clients of a single gateway without faults see.
fn model(scenario: &Scenario) -> View {
    simulate(scenario, 0, false).0.unwrap()
}

/// Returns the differences between a cluster under faults and the `model`.
fn check(model: &View, scenario: &Scenario, seed: u64) -> Vec<String> {
    let view = match simulate(scenario, seed, true).0 {
        Ok(view) => view,
        Err(problem) => return vec![problem],
    };
    let keys = BTreeSet::from_iter(model.keys().chain(view.keys()));
    let describe = |key| {
        let [expected, found] =
            [model, &view].map(|view| view.get(key).map_or(&[][..], Vec::as_slice));
        let same = expected
            .iter()
            .zip(found)
            .take_while(|(a, b)| a == b)
            .count();
        let [expected, found] =
            [expected, found].map(|all| Vec::from_iter(all[same..].iter().take(4)));
        (expected != found)
            .then(|| format!("seed {seed}: {key:?} has {found:?} instead of {expected:?}"))
    };
    keys.into_iter().filter_map(describe).collect()
}

fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().unwrap())
}

fn seeds(default_count: u64) -> Range<u64> {
    let first = setting("WEIDA_SEED", 0);
    first..first + setting("WEIDA_SEEDS", default_count)
}

fn assert_matches_model(model: &View, scenario: &Scenario, seeds: Range<u64>) {
    let failures = seeds.flat_map(|seed| check(model, scenario, seed).into_iter().take(3));
    let failures = Vec::from_iter(failures.take(12));
    assert!(failures.is_empty(), "{failures:#?}");
}

#[test]
fn clients_of_a_cluster_under_faults_see_the_same_as_those_of_one_gateway() {
    let scenario = Scenario::default();
    let model = model(&scenario);
    let status = |topic: &str| &model[&(id_on(0, "auditor"), topic.to_owned())];
    assert!(status("s/back0") == &["online"] && status("s/gone0") == &["offline"]);
    assert_eq!(
        model[&(id_on(0, "reader"), "d/1".to_owned())].len(),
        MESSAGES
    );
    assert_matches_model(&model, &scenario, seeds(3));
}

#[test]
fn same_seed_gives_the_same_trace() {
    for seed in seeds(1) {
        let [first, second] = [(); 2].map(|()| simulate(&Scenario::default(), seed, true).1);
        let difference = first.iter().zip(&second).find(|(a, b)| a != b);
        assert_eq!(
            (difference, first.len()),
            (None, second.len()),
            "seed {seed}"
        );
    }
}

#[test]
fn devices_keep_their_status_when_gateways_fail_in_a_row() {
    let mut scenario = Scenario {
        publishers: devices,
        ..Scenario::default()
    };
    if scenario.faults.is_empty() {
        scenario.faults = vec![Fault::KillWhenFull, Fault::Kill];
    }
    assert_matches_model(&model(&scenario), &scenario, seeds(1));
}

/// Asserts that `planted` causes a difference whose description contains `symptom`. The search
/// starts at a seed that has shown it before, which saves time.
fn assert_caught(planted: Planted, first_seed: u64, symptom: &str) {
    let scenario = Scenario {
        planted: Some(planted),
        ..Scenario::default()
    };
    let model = model(&scenario);
    let seeds = first_seed..first_seed + 60;
    let mut failures = seeds.flat_map(|seed| check(&model, &scenario, seed));
    assert!(failures.any(|text| text.contains(symptom)));
}

#[test]
fn planted_loss_of_stored_messages_is_caught() {
    assert_caught(Planted::MessagesAreNotSetAside, 1, "\"d/");
}

#[test]
fn planted_repetition_at_qos_2_is_caught() {
    assert_caught(Planted::ReceiverForgetsItsPosition, 0, "has [\"ExactlyOnce");
}

#[test]
fn planted_divergence_of_retained_messages_is_caught() {
    assert_caught(Planted::RetainedAreNotCompared, 12, "\"r/");
}

#[test]
fn planted_trust_in_old_filters_is_caught() {
    assert_caught(Planted::ReaderTrustsOldFilters, 12, "\"n/");
}

#[test]
fn planted_late_will_is_caught() {
    assert_caught(Planted::WillIgnoresTheSilence, 10, "\"s/back");
}
