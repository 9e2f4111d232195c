//! The faults, and how each is injected and repaired.

use std::path::Path;

use tokio::time::sleep;
use weida_testkit::Signal;

use super::acceptance::{RECOVERY_TIMEOUT, Run, Stuck};
use super::ledger::Invariant;
use super::network::Partition;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    KillGateway,
    KillStandby,
    PauseGateway,
    IsolateGateway,
    CutGatewayFromNats,
    CutGatewayFromGateways,
    DrainGateway,
    RestartGateways,
    KillServer,
    PauseServer,
    CutServerFromServers,
    WipeReplica,
    TruncateReplica,
    RestartServers,
    LoseQuorum,
}

impl Fault {
    pub(super) const ALL: [Self; 15] = [
        Self::KillGateway,
        Self::KillStandby,
        Self::PauseGateway,
        Self::IsolateGateway,
        Self::CutGatewayFromNats,
        Self::CutGatewayFromGateways,
        Self::DrainGateway,
        Self::RestartGateways,
        Self::KillServer,
        Self::PauseServer,
        Self::CutServerFromServers,
        Self::WipeReplica,
        Self::TruncateReplica,
        Self::RestartServers,
        Self::LoseQuorum,
    ];

    /// Describes the fault with the active gateway and the server at these indices.
    pub(super) fn describe(self, gateway: usize, server: usize) -> String {
        let gateway = format!("gateway-{}", gateway + 1);
        let server = format!("nats-{}", server + 1);
        match self {
            Self::KillGateway => format!("kill -9 {gateway}"),
            Self::KillStandby => format!("kill -9 a standby of {gateway}"),
            Self::PauseGateway => format!("SIGSTOP {gateway}"),
            Self::IsolateGateway => format!("cut {gateway} from everything"),
            Self::CutGatewayFromNats => format!("cut {gateway} from NATS"),
            Self::CutGatewayFromGateways => format!("cut {gateway} from its peers"),
            Self::DrainGateway => format!("drain {gateway}"),
            Self::RestartGateways => "rolling restart of the gateways".to_owned(),
            Self::KillServer => format!("kill -9 {server}"),
            Self::PauseServer => format!("SIGSTOP {server}"),
            Self::CutServerFromServers => format!("cut {server} from its peers"),
            Self::WipeReplica => format!("wipe {server}"),
            Self::TruncateReplica => format!("truncate the logs of {server}"),
            Self::RestartServers => "rolling restart of NATS".to_owned(),
            Self::LoseQuorum => format!("SIGSTOP all servers but {server}"),
        }
    }
}

impl Run {
    /// Injects a fault and repairs it. If the cluster can serve without the failed part, it must do
    /// so before the repair.
    pub(super) async fn inject(
        &mut self,
        fault: Fault,
        gateway: usize,
        server: usize,
    ) -> Result<(), Stuck> {
        let beyond_lease = self.plan.lease.mul_f64(1.1);
        let gateways = &mut self.deployment.gateways;
        let servers = &mut self.deployment.servers;
        let others = |victim: usize| [1, 2].map(|step| (victim + step) % 3);
        match fault {
            Fault::KillGateway => {
                gateways[gateway].kill();
                self.cluster_serves().await?;
                self.deployment.gateways[gateway].start().await;
            }
            Fault::KillStandby => {
                let [standby, _] = others(gateway);
                gateways[standby].kill();
                sleep(beyond_lease).await;
                self.cluster_serves().await?;
                self.deployment.gateways[standby].start().await;
            }
            Fault::PauseGateway => {
                gateways[gateway].signal(Signal::Stop);
                sleep(beyond_lease).await;
                self.cluster_serves().await?;
                self.deployment.gateways[gateway].signal(Signal::Cont);
            }
            Fault::IsolateGateway | Fault::CutGatewayFromNats => {
                let mut hosts = Vec::from_iter(servers.iter().map(|server| &server.host));
                if fault == Fault::IsolateGateway {
                    hosts.extend(others(gateway).map(|other| &gateways[other].host));
                    hosts.push(&self.deployment.balancer.host);
                }
                let _partition = Partition::new(&gateways[gateway].host, hosts.into_iter());
                sleep(beyond_lease).await;
                self.cluster_serves().await?;
            }
            Fault::CutGatewayFromGateways => {
                let hosts = others(gateway).map(|other| &gateways[other].host);
                let _partition = Partition::new(&gateways[gateway].host, hosts.into_iter());
                sleep(beyond_lease).await;
                self.cluster_serves().await?;
            }
            Fault::DrainGateway => self.restart_gateway(gateway).await?,
            Fault::RestartGateways => {
                for step in 0..3 {
                    self.restart_gateway((gateway + step) % 3).await?;
                    self.active_gateway().await?;
                }
            }
            Fault::KillServer => {
                servers[server].kill();
                sleep(beyond_lease).await;
                self.cluster_serves().await?;
                self.deployment.servers[server].start().await;
            }
            Fault::PauseServer => {
                servers[server].signal(Signal::Stop);
                sleep(beyond_lease).await;
                self.cluster_serves().await?;
                self.deployment.servers[server].signal(Signal::Cont);
            }
            Fault::CutServerFromServers => {
                let hosts = others(server).map(|other| &servers[other].host);
                let _partition = Partition::new(&servers[server].host, hosts.into_iter());
                sleep(beyond_lease).await;
                self.cluster_serves().await?;
                // The server still answers pings, so the route must find out that it is useless.
                self.clients_catch_up().await?;
            }
            Fault::WipeReplica | Fault::TruncateReplica => {
                let server = &mut servers[server];
                server.kill();
                let store = server.folder.path().join("js");
                match fault {
                    Fault::WipeReplica => std::fs::remove_dir_all(store).unwrap(),
                    _ => truncate_logs(&store),
                }
                server.start().await;
            }
            Fault::RestartServers => {
                for step in 0..3 {
                    let server = &mut self.deployment.servers[(server + step) % 3];
                    server.stop(RECOVERY_TIMEOUT).await;
                    server.start().await;
                    self.replicas_are_current().await?;
                }
            }
            Fault::LoseQuorum => {
                for other in others(server) {
                    servers[other].signal(Signal::Stop);
                }
                let published = self.published();
                sleep(beyond_lease).await;
                let ledger = &mut self.recorder.lock().ledger;
                let mut sources = ledger.sources.iter().zip(published);
                if let Some((source, _)) = sources.find(|(source, old)| source.acknowledged > *old)
                {
                    let text = format!("a new message to {} was acknowledged", source.topic);
                    ledger.violate(Invariant::Quorum, &text);
                }
                for other in others(server) {
                    self.deployment.servers[other].signal(Signal::Cont);
                }
            }
        }
        Ok(())
    }

    async fn restart_gateway(&mut self, index: usize) -> Result<(), Stuck> {
        let gateway = &mut self.deployment.gateways[index];
        if !gateway.stop(RECOVERY_TIMEOUT).await {
            return Err(Stuck(format!("{} does not exit", gateway.name)));
        }
        self.cluster_serves().await?;
        self.deployment.gateways[index].start().await;
        Ok(())
    }
}

/// Cuts off the second half of the newest message file of each of the cluster's streams.
fn truncate_logs(store: &Path) {
    let list = |folder: &Path| {
        std::fs::read_dir(folder)
            .unwrap()
            .map(|entry| entry.unwrap().path())
    };
    let mut count = 0;
    for stream in list(&store.join("jetstream/$G/streams")) {
        let number = |path: &Path| {
            path.file_name()?
                .to_str()?
                .strip_suffix(".blk")?
                .parse::<u64>()
                .ok()
        };
        let blocks = list(&stream.join("msgs")).filter_map(|path| Some((number(&path)?, path)));
        if let Some((_, newest)) = blocks.max()
            && stream
                .file_name()
                .unwrap()
                .to_string_lossy()
                .starts_with("WEIDA")
        {
            let file = std::fs::File::options().write(true).open(newest).unwrap();
            file.set_len(file.metadata().unwrap().len() / 2).unwrap();
            count += 1;
        }
    }
    assert!(count > 0, "{store:?} has no stream of the cluster");
}
