//! Runs the fault tests on routes into PostgreSQL, directly and through PgBouncer.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use weida_compat_tests::peers::postgres::{PASSWORD, Postgres, Psql, broker_table};
use weida_compat_tests::report;

use crate::faults::TestResult;
use crate::faults::broker::Broker;
use crate::faults::consumer::Consumer;
use crate::faults::deployment::Deployment;
use crate::faults::driver;
use crate::faults::flow::{Flows, Guarantee, MessageSeries};
use crate::faults::producer::Producer;
use crate::faults::site::Site;

/// Reads the rows whose ID is above `last`.
pub(crate) async fn consume(
    psql: &Psql,
    table: &str,
    last: &AtomicU64,
    flows: &Flows,
) -> TestResult {
    loop {
        let after = last.load(Ordering::Relaxed);
        let query = format!("SELECT id, payload FROM {table} WHERE id > {after} ORDER BY id");
        for row in psql.run(&[&query]).await? {
            let (id, payload) = row.split_once('|').unwrap();
            flows.record_arrival(payload.as_bytes());
            last.store(id.parse()?, Ordering::Relaxed);
        }
        tokio::time::sleep(Duration::from_millis(250)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn tables_lose_nothing() {
    let db = Postgres::start("").await;
    let pooler = db.start_pooler().await;
    let mut deployment = Deployment::new();
    let mosquitto = deployment.mosquitto("mosquitto").await;
    let mut config = format!(
        "gateway.data_dir = 'data'\n[[broker]]\nname = 'mosquitto'\nurl = 'mqtt://{mosquitto}'\n"
    );
    for (name, address) in [("direct", db.address), ("pooled", pooler.address)] {
        db.sql(&format!("CREATE TABLE {name} (id serial, payload text)"))
            .await;
        config += &broker_table(name, deployment.tcp_proxy(name, address).await);
        config += &format!(
            "[[route]]
             name = '{name}'
             from = {{ broker = 'mosquitto', topic = '{name}/#' }}
             to = {{ broker = '{name}', table = '{name}', columns.payload = 'payload' }}\n"
        );
        for device in 0..3 {
            let mut flow = MessageSeries::new(&format!("{name}-{device}"), Guarantee::AtLeastOnce);
            flow.path = [name, "mosquitto", "postgres"].map(str::to_owned).into();
            deployment.spawn_producer(flow, Producer::Mqtt(mosquitto, format!("{name}/{device}")));
        }
        let reader = Consumer::Table(db.psql.clone(), name, Arc::default());
        deployment.spawn_broker_consumer("postgres", reader);
    }
    let server = Broker::Postgres(Box::new(db));
    deployment.brokers.insert("postgres".to_owned(), server);
    let gateway = Site::new(deployment.dir.path(), "gateway");
    gateway.write_file("postgres.password", PASSWORD);
    gateway.configure(&config);
    deployment.gateways.push(gateway);
    let result = driver::run(deployment, None, driver::seed(), 1).await;
    let summary = result.unwrap_or_else(|failure| panic!("{failure}"));
    report("faults at PostgreSQL and PgBouncer", &summary);
}
