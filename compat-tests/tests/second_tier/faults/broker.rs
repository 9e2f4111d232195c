//! Brokers that persist acknowledged messages across a restart.

use std::net::SocketAddr;

use tempfile::TempDir;
use weida_testkit::{NatsServer, Process, Ready, TIMEOUT, free_address};

use crate::faults::java::{Artemis, BrokerJ};
use crate::faults::rabbit::Rabbit;

pub(crate) enum Broker {
    Artemis(Box<Artemis>),
    Qpid(Box<BrokerJ>),
    Mosquitto(Box<Mosquitto>),
    Nats(Box<NatsServer>),
    Kafka(Box<crate::faults::kafka_cluster::Node>),
    Rabbit(Box<Rabbit>),
}

impl Broker {
    /// Kills the broker and starts it again. Mosquitto is stopped with SIGTERM instead, because it
    /// acknowledges messages before it saves them.
    pub(crate) async fn restart(&mut self) {
        match self {
            Self::Mosquitto(broker) => {
                assert!(broker.process.stop(TIMEOUT).await.unwrap().success());
                broker.process = Mosquitto::spawn(&broker.dir, broker.address).await;
            }
            Self::Artemis(broker) => broker.kill_and_restart().await,
            Self::Qpid(broker) => broker.kill_and_restart().await,
            Self::Nats(server) => server.kill_and_restart().await,
            Self::Rabbit(broker) => broker.kill_and_restart().await,
            Self::Kafka(node) => node.kill_and_restart().await,
        }
    }
}

pub(crate) struct Mosquitto {
    pub(crate) address: SocketAddr,
    process: Process,
    dir: TempDir,
}

impl Mosquitto {
    /// Starts a persistent Mosquitto without a queue limit, as the cookbook recommends.
    pub(crate) async fn start() -> Self {
        let address = free_address();
        let dir = tempfile::tempdir().unwrap();
        let config = format!(
            "listener {} {}\nallow_anonymous true\nuser root\npersistence true\n\
             max_queued_messages 0\nmax_inflight_messages 100\nset_tcp_nodelay true\n",
            address.port(),
            address.ip(),
        );
        std::fs::write(dir.path().join("mosquitto.conf"), config).unwrap();
        let process = Self::spawn(&dir, address).await;
        Self {
            address,
            process,
            dir,
        }
    }

    async fn spawn(dir: &TempDir, address: SocketAddr) -> Process {
        let path = std::env::var("PATH").unwrap_or_default();
        let process = Process::builder("mosquitto")
            .args(["-c", "mosquitto.conf"])
            .env("PATH", format!("{path}:/usr/sbin"))
            .current_dir(dir.path())
            .ready(Ready::Port(address))
            .ready_within(TIMEOUT);
        process.spawn().await.unwrap()
    }
}
