//! Brokers that persist acknowledged messages across a restart.

use std::net::SocketAddr;

use tempfile::TempDir;
use weida_compat_tests::peers::java::{Artemis, BrokerJ};
use weida_compat_tests::peers::postgres::Postgres;
use weida_compat_tests::peers::rabbit::Rabbit;
use weida_testkit::{NatsServer, Process, TIMEOUT, free_address, mosquitto};

pub(crate) enum Broker {
    Artemis(Box<Artemis>),
    Qpid(Box<BrokerJ>),
    Mosquitto(Box<Mosquitto>),
    Nats(Box<NatsServer>),
    Kafka(Box<weida_compat_tests::peers::kafka::Node>),
    Postgres(Box<Postgres>),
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
            Self::Postgres(server) => server.crash_and_restart().await,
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
        let process = Self::spawn(&dir, address).await;
        Self {
            address,
            process,
            dir,
        }
    }

    async fn spawn(dir: &TempDir, address: SocketAddr) -> Process {
        let settings = "allow_anonymous true\npersistence true\nmax_queued_messages 0\n\
                        max_inflight_messages 100\nset_tcp_nodelay true\n";
        mosquitto::start(dir.path(), address.port(), settings).await
    }
}
