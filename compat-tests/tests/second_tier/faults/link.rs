//! Runs blackouts, address changes and kills on a cellular line between a site and its hub.

use std::time::Duration;

use rand::RngExt as _;
use rand::seq::SliceRandom;
use tokio::time::sleep;
use weida_compat_tests::report;
use weida_testkit::{Signal, free_address, is_long};

use crate::faults::TestResult;
use crate::faults::consumer::Consumer;
use crate::faults::deployment::Deployment;
use crate::faults::driver::{self, Driver};
use crate::faults::flow::{Guarantee, MessageSeries};
use crate::faults::limits::add_backlogs;
use crate::faults::producer::Producer;
use crate::faults::site::Site;

#[derive(Debug, Clone, Copy)]
enum LinkFault {
    Blackout,
    NewAddress,
    /// Kills the gateway at this index.
    Kill(usize),
}

#[tokio::test(flavor = "multi_thread")]
async fn link_loses_and_reorders_nothing() {
    let mut deployment = Deployment::new();
    let plant = deployment.mosquitto("plant").await;
    let centre = deployment.mosquitto("centre").await;
    let [site, hub] = ["site", "hub"].map(|name| Site::new(deployment.dir.path(), name));
    let address = free_address();
    let url = deployment
        .weida_proxy("hub", &hub.fingerprint, address)
        .await;
    deployment.links["hub"].slow_down(625_000);
    site.configure(&format!(
        "broker = [{{ name = 'plant', url = 'mqtt://{plant}' }}]
         [[route]]
         name = 'up'
         from = {{ broker = 'plant', topic = 'plant/#' }}
         to = {{ weida = '{url}/up' }}
         overflow = 'spill'
         [[route]]
         name = 'down'
         from = {{ weida = '{url}/down/s7', pattern = 'queue' }}
         to = {{ broker = 'plant' }}"
    ));
    hub.configure(&format!(
        "broker = [{{ name = 'centre', url = 'mqtt://{centre}' }}]
         listener = [{{ name = 'sites', protocol = 'weida', bind = '{address}' }}]
         peer = [{{ name = 's7', key = '{}', groups = ['sites'] }}]
         acl = [{{ principals = ['group:sites'], publish = ['/up'], subscribe = ['/down/s7'] }}]
         [[route]]
         name = 'up'
         from = {{ weida = '/up' }}
         to = {{ broker = 'centre', topic = '{{peer}}/{{topic}}' }}
         [[route]]
         name = 'down'
         from = {{ broker = 'centre', topic = 'cmd/+/#' }}
         to = {{ weida = '/down/{{1}}', pattern = 'queue' }}",
        site.fingerprint
    ));
    deployment.gateways = vec![site, hub];
    for (name, broker, topic) in [
        ("up-a", plant, "plant/a"),
        ("up-b", plant, "plant/b"),
        ("down-a", centre, "cmd/s7/a"),
        ("down-b", centre, "cmd/s7/b"),
    ] {
        deployment.spawn_producer(
            MessageSeries::new(name, Guarantee::AtLeastOnce),
            Producer::Mqtt(broker, topic.into()),
        );
    }
    deployment.spawn_broker_consumer("readings", Consumer::MqttSession(centre, "s7/#"));
    deployment.spawn_broker_consumer("commands", Consumer::MqttSession(plant, "cmd/#"));
    let mut driver = Driver::new(deployment, None, driver::seed());
    let result = run_faults(&mut driver).await;
    let summary = driver.conclude(result).await;
    report(
        "faults on a link",
        &summary.unwrap_or_else(|failure| panic!("{failure}")),
    );
}

async fn run_faults(driver: &mut Driver) -> TestResult {
    driver.start().await?;
    driver.lost_connections = true;
    let (rounds, max_blackout_millis) = if is_long() { (20, 100_000) } else { (3, 8000) };
    let mut faults = [
        LinkFault::Blackout,
        LinkFault::NewAddress,
        LinkFault::Kill(0),
        LinkFault::Kill(1),
    ]
    .repeat(rounds);
    faults.shuffle(&mut driver.rng);
    for fault in faults {
        add_backlogs(driver, &[100, 200_000, 100, 30_000]);
        sleep(Duration::from_millis(driver.rng.random_range(100..2000))).await;
        driver.history.push(format!("{fault:?}"));
        let link = &driver.deployment.links["hub"];
        match fault {
            LinkFault::Blackout => {
                link.set_silent(true);
                sleep(Duration::from_millis(
                    driver.rng.random_range(500..max_blackout_millis),
                ))
                .await;
                link.set_silent(false);
            }
            LinkFault::NewAddress => link.cut(),
            LinkFault::Kill(index) => {
                let gateway = &mut driver.deployment.gateways[index];
                gateway.stop(Signal::Kill).await?;
                gateway.start().await?;
            }
        }
    }
    driver.finish().await
}
