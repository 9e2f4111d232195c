//! Runs a cluster under load, injects faults, and checks the invariants of the ledger.

use std::path::Path;
use std::time::Duration;

use futures_util::future::join_all;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::deployment::Deployment;
use super::ledger::{Flow, Invariant};
use super::load::{self, Recorder};
use super::network::in_own_network;
use super::plan::{Plan, plans, setting};
use super::probes::{check_retained, contest_session};
use super::report::{self, Incident};

/// The limit for each step of a recovery.
pub(super) const RECOVERY_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[test]
fn faults_lose_no_acknowledged_message_and_keep_the_order() {
    let (_, module) = module_path!().split_once("::").unwrap();
    if !in_own_network(&format!(
        "{module}::faults_lose_no_acknowledged_message_and_keep_the_order"
    )) {
        return;
    }
    let temporary = tempfile::tempdir().unwrap();
    let folder = setting("WEIDA_CLUSTER_REPORT").unwrap_or_else(|| temporary.path().to_owned());
    let plans = plans();
    let runs = plans.iter().map(|plan| {
        let folder = match plans.len() {
            1 => folder.clone(),
            _ => folder.join(plan.subnet.to_string()),
        };
        Box::pin(async move { run(plan.clone(), &folder).await })
    });
    let results = tokio::runtime::Runtime::new()
        .unwrap()
        .block_on(join_all(runs));
    let failures = Vec::from_iter(results.into_iter().filter_map(Result::err));
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

/// Writes the logs and the report to `folder`. A failure returns the ends of the logs and the report.
async fn run(plan: Plan, folder: &Path) -> Result<(), String> {
    std::fs::create_dir_all(folder).unwrap();
    let mut run = Run {
        deployment: Deployment::new(&plan, folder).await,
        plan,
        recorder: Recorder::new(),
        tasks: JoinSet::new(),
        incidents: Vec::new(),
    };
    if let Err(Stuck(reason)) = run.execute().await {
        run.recorder.violate(Invariant::Recovery, &reason);
    }
    run.tasks.shutdown().await;
    for gateway in &run.deployment.gateways {
        let is_alarming = |line: &&str| line.contains("CLU006") || line.contains("panicked");
        for line in gateway.log().lines().filter(is_alarming) {
            let text = format!("{} logged `{line}`", gateway.name);
            run.recorder.violate(Invariant::Recovery, &text);
        }
    }
    let mut seen = run.recorder.lock();
    if !seen.has_finished {
        // An outage that has not ended lasts at least until now.
        seen.pulses.push(run.recorder.now());
    }
    let text = report::write(folder, &run.plan, &run.incidents, &seen);
    let has_passed = seen.ledger.violations.is_empty();
    let Plan { devices, seed, .. } = run.plan;
    weida_compat_tests::report(
        &format!("cluster with {devices} devices, seed {seed}"),
        &format!(
            "{} faults, {}",
            run.incidents.len(),
            if has_passed { "passed" } else { "FAILED" }
        ),
    );
    if has_passed {
        return Ok(());
    }
    let logs = run.deployment.nodes().map(|node| {
        let log = node.log();
        let lines = Vec::from_iter(log.lines());
        format!(
            "--- {}\n{}\n",
            node.name,
            lines[lines.len().saturating_sub(40)..].join("\n")
        )
    });
    Err(String::from_iter(logs) + &text)
}

/// The reason why a run cannot continue.
pub(super) struct Stuck(pub(super) String);

pub(super) struct Run {
    pub(super) plan: Plan,
    pub(super) deployment: Deployment,
    pub(super) recorder: Recorder,
    tasks: JoinSet<()>,
    incidents: Vec<Incident>,
}

impl Run {
    async fn execute(&mut self) -> Result<(), Stuck> {
        self.start().await?;
        let Plan {
            seed,
            subnet,
            period,
            ..
        } = self.plan;
        let mut rng = StdRng::seed_from_u64(seed.wrapping_add(subnet.into()));
        let mut due = self.recorder.now() + period / 2;
        for fault in self.plan.faults.clone() {
            sleep(due.saturating_sub(self.recorder.now())).await;
            let gateway = self.active_gateway().await?;
            let server = rng.random_range(0..3);
            let fencings = self.deployment.fencings();
            let mut incident = Incident::new(fault.describe(gateway, server), self.recorder.now());
            self.progress(&format!(
                "fault {} of {}: {}",
                self.incidents.len() + 1,
                self.plan.faults.len(),
                incident.description
            ));
            due += period;
            let mut result = self.inject(fault, gateway, server).await;
            incident.repaired = self.recorder.now();
            if result.is_ok() {
                result = self.recover().await;
            }
            incident.recovered = self.recorder.now();
            incident.fencings = self.deployment.fencings() - fencings;
            self.incidents.push(incident);
            result?;
            self.progress("recovered");
        }
        sleep(due.saturating_sub(self.recorder.now())).await;
        self.finish().await
    }

    async fn start(&mut self) -> Result<(), Stuck> {
        let lease = self.plan.lease;
        self.wait_until("JetStream starts", async |run| {
            run.deployment.jetstream.provision(lease).await;
            Some(())
        })
        .await?;
        for gateway in &mut self.deployment.gateways {
            gateway.start().await;
        }
        self.active_gateway().await?;
        let Deployment {
            balancer,
            jetstream,
            ..
        } = &self.deployment;
        self.tasks = load::start(
            &self.plan,
            balancer.mqtt_address(),
            jetstream,
            &self.recorder,
        );
        self.tasks
            .spawn(contest_session(&self.deployment, self.recorder.clone()));
        self.wait_until("all clients have subscribed", async |run| {
            (run.recorder.lock().subscribing == 0).then_some(())
        })
        .await?;
        self.recorder.lock().is_publishing = true;
        self.recover().await
    }

    /// Waits until all clients are served again, and the cluster can take the next fault.
    async fn recover(&mut self) -> Result<(), Stuck> {
        self.cluster_serves().await?;
        self.clients_catch_up().await?;
        self.replicas_are_current().await?;
        check_retained(&self.deployment, &self.recorder).await;
        Ok(())
    }

    /// Stops publishing, and checks the final state.
    async fn finish(&mut self) -> Result<(), Stuck> {
        self.wait_until("a session takeover has been checked", async |run| {
            (run.recorder.lock().takeovers > 0).then_some(())
        })
        .await?;
        self.recorder.lock().is_publishing = false;
        self.clients_catch_up().await?;
        self.recorder.lock().is_collecting = true;
        self.progress("reading the route's stream, and waiting for the last deliveries");
        let mut sequence = 0;
        let jetstream = self.deployment.jetstream.clone();
        let mut until = Instant::now() + RECOVERY_TIMEOUT;
        while Instant::now() < until && self.recorder.lock().ledger.missing().next().is_some() {
            let before = sequence;
            let record = |payload: &[u8]| {
                self.recorder
                    .lock()
                    .ledger
                    .deliver(Flow::OrderedRoute, payload)
            };
            let _: Result<(), _> =
                timeout_at(until, jetstream.read_readings(&mut sequence, record)).await;
            if sequence > before {
                until = Instant::now() + RECOVERY_TIMEOUT;
            }
            sleep(POLL_INTERVAL).await;
        }
        let missing = Vec::from_iter(self.recorder.lock().ledger.missing());
        for description in missing {
            self.recorder.violate(Invariant::NoLoss, &description);
        }
        check_retained(&self.deployment, &self.recorder).await;

        self.active_gateway().await?;
        self.wait_until("all replaced connections are closed", async |run| {
            (run.recorder.lock().replaced_connections == 0).then_some(())
        })
        .await?;
        self.recorder.lock().has_finished = true;
        Ok(())
    }

    /// Returns the number of messages that each source has published.
    pub(super) fn published(&self) -> Vec<u32> {
        let seen = self.recorder.lock();
        seen.ledger
            .sources
            .iter()
            .map(|source| source.published)
            .collect()
    }

    /// Waits until the cluster has acknowledged a message that is published from now on.
    pub(super) async fn cluster_serves(&mut self) -> Result<(), Stuck> {
        let published = self.published();
        self.wait_until("the cluster serves", async |run| {
            let seen = run.recorder.lock();
            let acknowledged = seen.ledger.sources[seen.monitor].acknowledged;
            (acknowledged > published[seen.monitor]).then_some(())
        })
        .await
    }

    /// Waits until all clients are connected, and all messages published so far are acknowledged.
    pub(super) async fn clients_catch_up(&mut self) -> Result<(), Stuck> {
        let published = self.published();
        self.wait_until(
            "all clients are connected and have their PUBACKs",
            async |run| {
                let seen = run.recorder.lock();
                let mut sources = seen.ledger.sources.iter().zip(&published);
                let is_acknowledged = sources.all(|(source, count)| source.acknowledged >= *count);
                (is_acknowledged && seen.connected == seen.clients).then_some(())
            },
        )
        .await
    }

    pub(super) async fn replicas_are_current(&mut self) -> Result<(), Stuck> {
        self.wait_until("JetStream's replicas are current", async |run| {
            run.deployment.is_replicated().await.then_some(())
        })
        .await
    }

    pub(super) async fn active_gateway(&mut self) -> Result<usize, Stuck> {
        let what = "all gateways have joined and exactly one is active";
        self.wait_until(what, async |run| run.deployment.active_gateway().await)
            .await
    }

    /// Polls until `poll` returns a value. Fails at once if a program or a client has ended.
    async fn wait_until<T>(
        &mut self,
        what: &str,
        mut poll: impl AsyncFnMut(&Self) -> Option<T>,
    ) -> Result<T, Stuck> {
        let wait = async {
            let mut reported_at = Instant::now();
            loop {
                if let Some(name) = self
                    .deployment
                    .nodes()
                    .find_map(|node| node.has_exited().then_some(&node.name))
                {
                    return Err(Stuck(format!("{name} has exited")));
                }
                if let Some(result) = self.tasks.try_join_next() {
                    return Err(Stuck(format!("a client has ended: {result:?}")));
                }
                if let Some(value) = poll(self).await {
                    return Ok(value);
                }
                if reported_at.elapsed() > Duration::from_secs(10) {
                    self.progress(&format!("waiting until {what}"));
                    reported_at = Instant::now();
                }
                sleep(POLL_INTERVAL).await;
            }
        };
        let result = timeout(RECOVERY_TIMEOUT, wait).await;
        result.unwrap_or_else(|_| Err(Stuck(format!("timed out waiting until {what}"))))
    }

    #[expect(clippy::print_stdout, reason = "the output of a test")]
    fn progress(&self, text: &str) {
        let seen = self.recorder.lock();
        let time = self.recorder.now().as_secs_f64();
        let cluster = self.plan.subnet;
        let connected = seen.connected;
        let clients = seen.clients;
        let acknowledged = seen.samples.last().map_or(0, |sample| sample.acknowledged);
        let violations = Vec::from_iter(seen.ledger.violations.keys());
        println!(
            "[{cluster}] {time:5.1} s, {connected}/{clients} clients, {acknowledged} messages, \
             violated {violations:?}: {text}"
        );
    }
}
