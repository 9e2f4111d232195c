//! Injects a seeded sequence of faults into a deployment and checks the invariants.

use std::collections::BTreeMap;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::Value;
use tokio::time::{Instant, sleep};
use weida_testkit::{Signal, is_long};

use crate::faults::TestResult;
use crate::faults::broker::Broker;
use crate::faults::deployment::{Deployment, Link};
use crate::faults::flow::{MessageSeries, parse, summarize};
use crate::faults::pairs::{EditableRoutes, flow_name};

/// The time that flows have to recover. It covers the default reconnect and idle timeouts.
pub(crate) const RECOVERY: Duration = Duration::from_secs(90);

/// The interval at which flows without progress are printed.
const SLOW: Duration = Duration::from_secs(10);

/// Longer than the session timeouts of Kafka's brokers and of the gateway's consumer groups.
const SUSPENSION: Duration = Duration::from_secs(12);

#[derive(Debug, Clone, Copy)]
pub(crate) enum Fault {
    /// Pauses routes and resumes them.
    Pause,
    /// Stalls some links briefly.
    Stall,
    /// Suspends a gateway process briefly.
    Freeze,
    /// Reloads an unchanged configuration.
    Reload,
    /// Reloads after editing the routes.
    Edit,
    /// Reloads after giving some routes names that they have not had before.
    Rename,
    /// Stops a gateway with this signal, edits its routes and restarts it.
    Restart(Signal),
    /// Kills a gateway, edits its routes and starts it again, all while some links are silent and
    /// some consumers are absent, so that there is a backlog.
    KillInOutage,
    /// Restarts the broker at this index.
    RestartBroker(usize),
    /// Resets the connections of some links.
    Cut,
    /// Discards the traffic of some links for a while.
    Silence,
    /// Disconnects some consumers for a while.
    Absence,
    /// Like `Silence`, but never for long.
    BriefSilence,
    /// Suspends a gateway for longer than its consumer groups wait for it.
    SuspendGateway,
    /// Suspends the Kafka broker at this index for longer than its cluster waits for it.
    SuspendBroker(usize),
}

/// Faults that end no connection, so they must cause no duplicates.
const NON_DISRUPTIVE: &[Fault] = &[Fault::Pause, Fault::Stall, Fault::Freeze, Fault::Reload];

const DISRUPTIVE: &[Fault] = &[
    Fault::Pause,
    Fault::Edit,
    Fault::Restart(Signal::Kill),
    Fault::KillInOutage,
    Fault::Restart(Signal::Term),
    Fault::Cut,
    Fault::Cut,
    Fault::Silence,
    Fault::Absence,
];

/// Returns `WEIDA_SEED`. Without it, the seed is random if `WEIDA_LONG` is set, and fixed
/// otherwise.
pub(crate) fn seed() -> u64 {
    match std::env::var("WEIDA_SEED") {
        Ok(seed) => seed.parse().expect("WEIDA_SEED is a number"),
        Err(_) if is_long() => rand::random(),
        Err(_) => 1,
    }
}

/// Runs all faults `rounds` times, or ten times as often with `WEIDA_LONG`. `routes` are those of
/// the first gateway, if they may be edited. Returns a summary, or a report of the failure.
pub(crate) async fn run(
    deployment: Deployment,
    routes: Option<EditableRoutes>,
    seed: u64,
    rounds: usize,
) -> TestResult<String> {
    let mut driver = Driver::new(deployment, routes, seed);
    let rounds = if is_long() { rounds * 10 } else { rounds };
    let result = driver.run(rounds).await;
    driver.conclude(result).await
}

pub(crate) struct Driver {
    pub(crate) deployment: Deployment,
    pub(crate) routes: Option<EditableRoutes>,
    seed: u64,
    pub(crate) rng: StdRng,
    pub(crate) history: Vec<String>,
    started: Instant,
    pub(crate) lost_connections: bool,
    /// Whether some outages outlast every default timer.
    pub(crate) has_long_outages: bool,
}

impl Driver {
    pub(crate) fn new(deployment: Deployment, routes: Option<EditableRoutes>, seed: u64) -> Self {
        Self {
            deployment,
            routes,
            seed,
            rng: StdRng::seed_from_u64(seed),
            history: Vec::new(),
            started: Instant::now(),
            lost_connections: false,
            has_long_outages: is_long(),
        }
    }

    /// Returns a summary of a run, or a report of its failure. A failure keeps the logs.
    pub(crate) async fn conclude(&mut self, result: TestResult) -> TestResult<String> {
        let flows = self.deployment.flows.all();
        let seed = self.seed;
        let Err(error) = result else {
            let messages: u64 = flows.iter().map(|flow| flow.record().acknowledged).sum();
            let faults = self.history.len();
            let flows = flows.len();
            return Ok(format!(
                "seed {seed}: {faults} faults, {messages} messages in {flows} flows"
            ));
        };
        for gateway in &mut self.deployment.gateways {
            if let Ok(status) = gateway.api("GET", "status").await {
                gateway.write_file("status.json", &format!("{status:#}"));
            }
            gateway.save_log();
        }
        let dir = &mut self.deployment.dir;
        dir.disable_cleanup(true);
        let mut arrivals = String::new();
        for flow in flows {
            arrivals += &format!("{} {:?}\n", flow.name, flow.record().arrivals);
        }
        std::fs::write(dir.path().join("arrivals.txt"), arrivals).unwrap();
        Err(format!(
            "{error}\nfaults:\n{}\nlogs: {}\nreplay with WEIDA_SEED={seed}",
            self.history.join("\n"),
            dir.path().display(),
        )
        .into())
    }

    /// Starts the gateways, and waits until every flow has delivered a message.
    pub(crate) async fn start(&mut self) -> TestResult {
        for gateway in self.deployment.gateways.iter_mut().rev() {
            gateway.start().await?;
        }
        self.deployment.restarts.send_replace(());
        self.expect_progress(&[]).await?;
        for flow in self.deployment.flows.all() {
            let mut record = flow.record();
            record.first_checked = record.acknowledged;
        }
        Ok(())
    }

    async fn run(&mut self, rounds: usize) -> TestResult {
        self.start().await?;
        let own_faults = self.deployment.faults.take();
        if own_faults.is_none() {
            self.inject_all(NON_DISRUPTIVE.repeat(rounds.div_ceil(2)))
                .await?;
        }
        self.verify().await?;
        self.lost_connections = true;
        let mut faults = DISRUPTIVE.repeat(rounds);
        for _ in 0..rounds.div_ceil(2) {
            faults.extend((0..self.deployment.brokers.len()).map(Fault::RestartBroker));
        }
        self.inject_all(own_faults.unwrap_or(faults)).await?;
        if self.deployment.kills_all_in_outage {
            self.log_fault(Fault::KillInOutage, "every gateway; silent: hub");
            self.deployment.links["hub"].set_silent(true);
            for index in 0..self.deployment.gateways.len() {
                let delay = self.random_millis(1000..1500);
                sleep(delay).await;
                self.restart(index, Signal::Kill, Duration::ZERO).await?;
            }
            self.deployment.links["hub"].set_silent(false);
        }
        self.finish().await
    }

    /// Restores the removed routes, checks all messages, and stops the gateways.
    pub(crate) async fn finish(&mut self) -> TestResult {
        if let Some(routes) = &mut self.routes {
            routes.restore_removed();
            self.deployment.gateways[0].configure(&routes.config());
            self.deployment.gateways[0].reload().await?;
        }
        self.verify().await?;
        for gateway in &mut self.deployment.gateways {
            gateway.stop(Signal::Term).await?;
        }
        Ok(())
    }

    #[expect(clippy::print_stdout, reason = "a long run shows its progress")]
    async fn inject_all(&mut self, mut faults: Vec<Fault>) -> TestResult {
        faults.shuffle(&mut self.rng);
        let total = faults.len();
        for (number, fault) in (1..).zip(faults) {
            println!("fault {number} of {total}: {fault:?}");
            sleep(self.random_millis(100..1000)).await;
            self.inject(fault).await?;
            self.deployment.check_clients()?;
        }
        Ok(())
    }

    pub(crate) async fn inject(&mut self, fault: Fault) -> TestResult {
        // The first gateway has the routes under test, so it gets most faults.
        let last = self.deployment.gateways.len() - 1;
        let index = if self.rng.random_ratio(1, 4) { last } else { 0 };
        let name = self.deployment.gateways[index].name.clone();
        let links = self.choose(self.deployment.links.keys().cloned().collect(), 0.4);
        let consumers = self.choose(self.deployment.presence.keys().cloned().collect(), 0.5);
        let short_delay = self.random_millis(300..1500);
        let may_be_long = self.has_long_outages && self.lost_connections;
        let outage = if may_be_long && self.rng.random_ratio(1, 8) {
            self.random_millis(70_000..150_000)
        } else {
            short_delay
        };
        match fault {
            Fault::Pause => {
                let routes = self.deployment.gateways[index].list("routes?").await?;
                let name = |route: &Value| route["name"].as_str().unwrap().to_owned();
                let routes = self.choose(routes.iter().map(name).collect(), 0.2);
                self.log_fault(fault, &routes.join(" "));
                let gateway = &self.deployment.gateways[index];
                for route in &routes {
                    gateway
                        .api("POST", &format!("routes/{route}:pause"))
                        .await?;
                }
                let flows = Vec::from_iter(routes.iter().map(|route| flow_name(route).to_owned()));
                self.outage(&flows, outage).await?;
                for route in &routes {
                    gateway
                        .api("POST", &format!("routes/{route}:resume"))
                        .await?;
                }
            }
            Fault::Stall => {
                self.log_fault(fault, &links.join(" "));
                self.each_link(&links, |link| link.set_stalled(true));
                sleep(short_delay).await;
                self.each_link(&links, |link| link.set_stalled(false));
            }
            Fault::Freeze => {
                self.log_fault(fault, &name);
                self.deployment.gateways[index].signal(Signal::Stop)?;
                sleep(short_delay).await;
                self.deployment.gateways[index].signal(Signal::Cont)?;
            }
            Fault::Reload => {
                self.log_fault(fault, &name);
                self.deployment.gateways[index].reload().await?;
            }
            Fault::Edit => {
                self.log_fault(fault, "");
                self.edit_routes();
                self.deployment.gateways[0].reload().await?;
            }
            Fault::Rename => {
                let routes = self.routes.as_mut().ok_or("the routes are not editable")?;
                let renamed = routes.rename(&mut self.rng);
                self.deployment.gateways[0].configure(&routes.config());
                self.log_fault(fault, &renamed);
                self.deployment.gateways[0].reload().await?;
            }
            Fault::Restart(signal) => {
                self.log_fault(fault, &name);
                self.restart(index, signal, short_delay).await?;
            }
            Fault::KillInOutage => {
                let silent = links.join(" ");
                let absent = consumers.join(" ");
                self.log_fault(
                    fault,
                    &format!("{name}; silent: {silent}; absent: {absent}"),
                );
                self.each_link(&links, |link| link.set_silent(true));
                self.set_present(&consumers, false);
                sleep(outage).await;
                self.restart(index, Signal::Kill, short_delay).await?;
                sleep(short_delay).await;
                self.set_present(&consumers, true);
                self.each_link(&links, |link| link.set_silent(false));
            }
            Fault::RestartBroker(broker) => {
                let name = self.deployment.brokers.keys().nth(broker).unwrap().clone();
                self.log_fault(fault, &name);
                let broker = self.deployment.brokers.get_mut(&name).unwrap();
                Box::pin(broker.restart()).await;
            }
            Fault::Cut => {
                self.log_fault(fault, &links.join(" "));
                self.each_link(&links, Link::cut);
            }
            Fault::Silence => {
                self.log_fault(fault, &links.join(" "));
                self.each_link(&links, |link| link.set_silent(true));
                self.outage(&links, outage).await?;
                self.each_link(&links, |link| link.set_silent(false));
            }
            Fault::BriefSilence => {
                self.log_fault(fault, &links.join(" "));
                self.each_link(&links, |link| link.set_silent(true));
                sleep(short_delay * 3).await;
                self.each_link(&links, |link| link.set_silent(false));
            }
            Fault::SuspendGateway => {
                self.log_fault(fault, &name);
                self.deployment.gateways[index].signal(Signal::Stop)?;
                sleep(SUSPENSION).await;
                self.deployment.gateways[index].signal(Signal::Cont)?;
            }
            Fault::SuspendBroker(broker) => {
                self.log_fault(fault, "");
                let Some(Broker::Kafka(node)) = self.deployment.brokers.values_mut().nth(broker)
                else {
                    return Err(format!("broker {broker} cannot be suspended").into());
                };
                node.process.signal(Signal::Stop)?;
                sleep(SUSPENSION).await;
                node.process.signal(Signal::Cont)?;
            }
            Fault::Absence => {
                self.log_fault(fault, &consumers.join(" "));
                self.set_present(&consumers, false);
                self.outage(&consumers, outage).await?;
                self.set_present(&consumers, true);
            }
        }
        Ok(())
    }

    async fn restart(&mut self, index: usize, signal: Signal, down: Duration) -> TestResult {
        self.deployment.gateways[index].stop(signal).await?;
        if index == 0 {
            self.edit_routes();
        }
        sleep(down).await;
        self.deployment.gateways[index].start().await?;
        if index == 0 {
            self.deployment.restarts.send_replace(());
        }
        Ok(())
    }

    /// Chooses each name with the given probability, but at least one if there is any.
    fn choose(&mut self, mut names: Vec<String>, probability: f64) -> Vec<String> {
        names.sort();
        names.shuffle(&mut self.rng);
        let count = names
            .iter()
            .filter(|_| self.rng.random_bool(probability))
            .count();
        names.truncate(count.max(1));
        names
    }

    fn each_link(&self, names: &[String], change: impl Fn(&Link)) {
        for name in names {
            change(&self.deployment.links[name]);
        }
    }

    fn set_present(&self, consumers: &[String], present: bool) {
        for name in consumers {
            self.deployment.presence[name].send_replace(present);
        }
    }

    pub(crate) fn random_millis(&mut self, range: std::ops::Range<u64>) -> Duration {
        Duration::from_millis(self.rng.random_range(range))
    }

    fn log_fault(&mut self, fault: Fault, target: &str) {
        let seconds = self.started.elapsed().as_secs_f32();
        self.history
            .push(format!("{seconds:6.1} s  {fault:?} {target}"));
    }

    /// Edits the first gateway's file, and adds the edits to the last fault of the history.
    fn edit_routes(&mut self) {
        if let Some(routes) = &mut self.routes {
            *self.history.last_mut().unwrap() += &format!(" {}", routes.edit(&mut self.rng));
            self.deployment.gateways[0].configure(&routes.config());
        }
    }

    /// Waits while `parts` are out of service, then requires that the other flows still progress.
    async fn outage(&self, parts: &[String], duration: Duration) -> TestResult {
        sleep(duration).await;
        self.expect_progress(parts).await
    }

    /// Waits until each flow that depends on nothing in `unavailable` has delivered a new message.
    /// Outages leave backlogs, whose drain depends on the machine, so [`RECOVERY`] is for each arrival.
    #[expect(clippy::print_stdout, reason = "a long wait shows its cause")]
    async fn expect_progress(&self, unavailable: &[String]) -> TestResult {
        let is_removed = |flow: &MessageSeries| {
            let routes = self.routes.as_ref();
            routes.is_some_and(|routes| routes.is_removed(&flow.name))
        };
        let mut waiting = Vec::new();
        for flow in self.deployment.flows.all() {
            if !is_removed(&flow) && !unavailable.iter().any(|part| flow.depends_on(part)) {
                let next = flow.record().acknowledged;
                waiting.push((flow, next));
            }
        }
        let mut report_at = Instant::now() + SLOW;
        let mut arrivals = BTreeMap::new();
        let mut has_stalled = false;
        while !waiting.is_empty() && !has_stalled {
            sleep(Duration::from_millis(20)).await;
            waiting.retain(|(flow, next)| flow.record().highest_arrival < Some(*next));
            let now = Instant::now();
            for (flow, _) in &waiting {
                let highest = flow.record().highest_arrival;
                let last = arrivals.entry(flow.name.clone()).or_insert((highest, now));
                if last.0 < highest {
                    *last = (highest, now);
                }
                has_stalled |= last.1 + RECOVERY <= now;
            }
            if Instant::now() >= report_at {
                report_at += SLOW;
                let names = Vec::from_iter(waiting.iter().map(|(flow, _)| &*flow.name));
                println!("still waiting for {}", names.join(" "));
            }
        }
        let mut violations = Vec::new();
        for (flow, next) in waiting {
            let record = flow.record();
            violations.push(format!(
                "{}: no progress: expected {next}, last arrival {:?}, last producer error {:?}",
                flow.name, record.highest_arrival, record.producer_error
            ));
        }
        to_result(&violations)
    }

    /// Checks all messages that have been acknowledged so far. The producers keep running.
    pub(crate) async fn verify(&self) -> TestResult {
        let flows = self.deployment.flows.all();
        let ends: Vec<_> = flows
            .iter()
            .map(|flow| flow.record().acknowledged)
            .collect();
        self.expect_progress(&[]).await?;
        let deadline = Instant::now() + RECOVERY;
        loop {
            let mut violations = Vec::new();
            let dead = self.dead_letters(&mut violations).await?;
            let mut pending = self.unbalanced_routes().await?;
            for (flow, end) in flows.iter().zip(&ends) {
                let dead = dead.get(&flow.name).map_or(&[][..], Vec::as_slice);
                let missing = flow.missing(*end, dead, self.lost_connections);
                if !missing.is_empty() {
                    pending.push(format!("{}: lost: {}", flow.name, summarize(&missing)));
                }
                let found = flow.violations(self.lost_connections).into_iter();
                violations.extend(found.map(|violation| format!("{}: {violation}", flow.name)));
            }
            let misrouted = self.deployment.flows.misrouted().into_iter().take(10);
            violations.extend(misrouted.map(|message| format!("unexpected message {message}")));
            if pending.is_empty() || Instant::now() >= deadline {
                return to_result(&[pending, violations].concat());
            }
            sleep(Duration::from_millis(500)).await;
        }
    }

    /// Returns the dead letters of each flow, and reports those that `docs/guides/delivery.md` does
    /// not allow.
    async fn dead_letters(
        &self,
        violations: &mut Vec<String>,
    ) -> TestResult<BTreeMap<String, Vec<u64>>> {
        let mut dead: BTreeMap<String, Vec<u64>> = BTreeMap::new();
        for gateway in &self.deployment.gateways {
            for dead_letter in gateway.list("deadletters?payload=1&").await? {
                let payload = dead_letter["payload"].as_str().unwrap_or_default();
                let (flow, number) = parse(payload.as_bytes()).unwrap_or_default();
                // The broker had queued it for a route that an edit removed.
                if flow == "mosquitto-rabbit-spare" && dead_letter["cause"] == "bad_name" {
                    continue;
                }
                let numbers = dead.entry(flow.to_owned()).or_default();
                numbers.push(number);
                // A message can be in flight at several connection losses in a row, but rarely.
                let is_poison =
                    self.lost_connections && dead_letter["cause"] == "attempts_exhausted";
                if numbers.len() == 1 + usize::from(is_poison) {
                    violations.push(format!("{flow}: unexpected dead letter: {dead_letter}"));
                }
            }
        }
        Ok(dead)
    }

    async fn unbalanced_routes(&self) -> TestResult<Vec<String>> {
        let mut routes = Vec::new();
        for gateway in &self.deployment.gateways {
            routes.extend(gateway.list("routes?").await?);
        }
        routes.retain(|route| route["difference"] != 0);
        let describe = |route: &Value| format!("counters do not balance: {route}");
        Ok(routes.iter().map(describe).collect())
    }
}

fn to_result(violations: &[String]) -> TestResult {
    match violations {
        [] => Ok(()),
        _ => Err(violations.join("\n").into()),
    }
}
