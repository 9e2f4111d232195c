//! The second site of the soak test. Its hub knows it by name, and they share a cellular line.

use std::net::SocketAddr;
use std::time::Duration;

use crate::faults::consumer::Consumer;
use crate::faults::deployment::Deployment;
use crate::faults::flow::{Guarantee, MessageSeries};
use crate::faults::producer::Producer;
use crate::faults::site::Site;

/// 5 Mbit/s, in bytes per second.
const LINE_RATE: u64 = 625_000;

pub(crate) struct Branch {
    pub(crate) gateway: Site,
    /// The tables that the hub's configuration needs for this site.
    pub(crate) hub_tables: String,
}

impl Branch {
    /// Starts the site's broker and clients. Readings go to the hub's path `/in`, and commands
    /// come from the hub's broker `mosquitto`, which listens at `hub_broker`.
    pub(crate) async fn deploy(
        deployment: &mut Deployment,
        hub: &Site,
        hub_listener: SocketAddr,
        hub_broker: SocketAddr,
    ) -> Self {
        let broker = deployment.mosquitto("branch-broker").await;
        let url = deployment
            .weida_proxy("branch", &hub.fingerprint, hub_listener)
            .await;
        deployment.links["branch"].slow_down(LINE_RATE);
        let gateway = Site::new(deployment.dir.path(), "branch");
        gateway.configure(&format!(
            "broker = [{{ name = 'local', url = 'mqtt://{broker}' }}]
             [gateway]
             data_dir = 'data'
             [[route]]
             name = 'readings'
             from = {{ broker = 'local', topic = 'plant/#' }}
             to = {{ weida = '{url}/in' }}
             overflow = 'spill'
             [[route]]
             name = 'commands'
             from = {{ weida = '{url}/down/branch', pattern = 'queue' }}
             to = {{ broker = 'local' }}"
        ));
        for (name, source, topic, destination) in [
            ("readings", broker, "plant/a", "hub"),
            ("commands", hub_broker, "cmd/branch/a", "branch"),
        ] {
            let mut flow = MessageSeries::new(name, Guarantee::AtLeastOnce);
            flow.path = [name, "branch", destination].map(str::to_owned).into();
            flow.interval = Duration::from_millis(1500);
            flow.digits = 900;
            deployment.spawn_producer(flow, Producer::Mqtt(source, topic.into()));
        }
        deployment.spawn_broker_consumer("branch", Consumer::MqttSession(broker, "cmd/#"));
        let hub_tables = format!(
            "[[peer]]
             name = 'branch'
             key = '{}'
             [[route]]
             name = 'commands'
             from = {{ broker = 'mosquitto', topic = 'cmd/+/#' }}
             to = {{ weida = '/down/{{1}}', pattern = 'queue' }}",
            gateway.fingerprint
        );
        Self {
            gateway,
            hub_tables,
        }
    }
}
