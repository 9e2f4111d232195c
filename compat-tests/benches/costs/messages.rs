//! The cases that measure CPU time per message, in microseconds.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use weida_compat_tests::bench_gateway;
use weida_compat_tests::peers::postgres::{PASSWORD, Postgres, broker_table};
use weida_testkit::Gateway;

use crate::client::{self, ArrivalCounter};
use crate::harness::BenchResult;

/// The time for all messages of a run.
pub(crate) const LIMIT: Duration = Duration::from_secs(300);
/// Maximum number of unacknowledged publishes.
const WINDOW: u64 = 500;
const PUBLISH: u8 = 3;
const PUBACK: u8 = 4;

/// The route that writes the path of [`Source::Path`].
pub(crate) const WRITER: &str = "[[route]]\nname = 'writer'\n\
    from = { listener = 'mqtt', topic = 'plant/#' }\nto = { weida = '/plant' }\n";

/// The source of a route.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Source {
    Listener,
    Path,
}

/// Returns the TOML of a route from the topic `plant/DEVICE` to `cmd/out`, with further `keys`.
pub(crate) fn route(name: &str, source: Source, device: &str, keys: &str) -> String {
    let from = match source {
        Source::Listener => format!("listener = 'mqtt', topic = 'plant/{device}'"),
        Source::Path => format!("weida = '/plant', topic = 'plant.{device}'"),
    };
    format!(
        "[[route]]\nname = '{name}'\nfrom = {{ {from} }}\n\
         to = {{ listener = 'mqtt', topic = 'cmd/out' }}\n{keys}\n"
    )
}

/// Returns a reading of about `bytes`, which differs from the one before.
fn reading(number: u64, bytes: usize) -> String {
    const PART: &str = r#"{"name":"press-7","temp":21.53,"at":1767225600}"#;
    let parts = vec![PART; bytes / (PART.len() + 1)].join(",");
    format!(r#"{{"n":{number},"temp":31.5,"parts":[{parts}]}}"#)
}

/// Publishes to `plant/7` at QoS 1, and waits for all acknowledgements.
async fn publish(gateway: &Gateway, count: u64, payload: impl Fn(u64) -> String) -> BenchResult {
    let (mut publisher, reading) = client::publisher(gateway.mqtt_address(), "plant/7").await?;
    let acks = Arc::<ArrivalCounter>::default();
    let mut tasks = JoinSet::new();
    tasks.spawn(client::count_packets(reading, None, PUBACK, acks.clone()));
    let send = async {
        for number in 0..count {
            acks.wait_for(number.saturating_sub(WINDOW)).await;
            publisher.queue(payload(number).as_bytes(), true);
            let ends_batch = (number + 1) % (WINDOW / 10) == 0 || number + 1 == count;
            publisher.flush(ends_batch).await?;
        }
        acks.wait_for(count).await;
        BenchResult::Ok(())
    };
    timeout(LIMIT, send).await?
}

/// Returns the gateway's CPU time per message until `action` has made `count` arrive at `cmd/out`.
async fn measure(
    gateway: &Gateway,
    count: u64,
    action: impl Future<Output = BenchResult>,
) -> BenchResult<f64> {
    let local = ([127, 0, 0, 1], 0).into();
    let (reading, writing) = client::device(gateway.mqtt_address(), local, "out").await?;
    let arrived = Arc::<ArrivalCounter>::default();
    let mut tasks = JoinSet::new();
    let counter = Arc::clone(&arrived);
    tasks.spawn(client::count_packets(
        reading,
        Some(writing),
        PUBLISH,
        counter,
    ));
    let before = gateway.process.cpu_time()?;
    action.await?;
    timeout(LIMIT, arrived.wait_for(count)).await?;
    let cpu = gateway.process.cpu_time()?.saturating_sub(before);
    Ok(micros_each(cpu, count))
}

pub(crate) fn micros_each(cpu: Duration, count: u64) -> f64 {
    cpu.as_secs_f64() * 1e6 / count as f64
}

/// Measures `routes` with conditions, of which the first selects every message.
pub(crate) async fn by_content(
    source: Source,
    routes: u64,
    bytes: usize,
    count: u64,
) -> BenchResult<f64> {
    let mut tables = match source {
        Source::Listener => String::new(),
        Source::Path => WRITER.to_owned(),
    };
    for number in 0..routes {
        let least = number * 100;
        let when = format!(
            "when = 'json.temp >= {least} && json.temp < {}'",
            least + 100
        );
        tables += &route(&format!("r{number}"), source, "7", &when);
    }
    let gateway = bench_gateway::start(&tables).await;
    let send = publish(&gateway, count, |number| reading(number, bytes));
    measure(&gateway, count, send).await
}

pub(crate) async fn plain_route(count: u64) -> BenchResult<f64> {
    let gateway = bench_gateway::start(&route("r", Source::Listener, "7", "")).await;
    let send = publish(&gateway, count, |number| reading(number, 200));
    measure(&gateway, count, send).await
}

/// Measures the replay of dead letters, after the condition that failed on them has been removed.
pub(crate) async fn replay(count: u64) -> BenchResult<f64> {
    const FAILING: &str = "when = 'json.absent > 0'";
    let gateway = bench_gateway::start(&route("r", Source::Listener, "7", FAILING)).await;
    publish(&gateway, count, |number| reading(number, 200)).await?;
    gateway.reload_with(FAILING, "").await;
    let mut command = tokio::process::Command::from(gateway.command("routes dead replay r"));
    let replay = async {
        let output = command.output().await?;
        assert!(output.status.success(), "{output:?}");
        Ok(())
    };
    measure(&gateway, count, replay).await
}

/// Measures the gateway and its sessions at the server, for the readings of `devices`.
pub(crate) async fn upsert(db: &Postgres, devices: u64, count: u64) -> BenchResult<f64> {
    db.sql("DROP TABLE IF EXISTS t; CREATE TABLE t (id text PRIMARY KEY, n bigint, temp real)")
        .await;
    let builder = bench_gateway::builder(&format!(
        "{}\n{}[[route]]\nname = 'r'\nfrom = {{ listener = 'mqtt', topic = 'plant/7' }}\n\
         to = {{ broker = 'db', table = 't', key = 'id' }}",
        bench_gateway::BASE_CONFIG,
        broker_table("db", db.address),
    ));
    builder.write("postgres.password", PASSWORD);
    let gateway = builder.start().await;
    let row = |n: u64| format!(r#"{{"id":"sensor-{}","n":{n},"temp":21.5}}"#, n % devices);
    let send = async |count: u64, total: u64| {
        publish(&gateway, count, row).await?;
        let delivered = async {
            while gateway.get("routes/r").await["delivered"] != total {
                sleep(Duration::from_millis(200)).await;
            }
        };
        timeout(LIMIT, delivered).await?;
        BenchResult::Ok(gateway.process.cpu_time()? + session_cpu_time(db).await?)
    };
    // The first message opens the session.
    let before = send(1, 1).await?;
    let cpu = send(count, count + 1).await?.saturating_sub(before);
    let expected = format!("{devices}|{}", count - 1);
    assert_eq!(db.sql("SELECT count(*), max(n) FROM t").await, [expected]);
    Ok(micros_each(cpu, count))
}

async fn session_cpu_time(db: &Postgres) -> BenchResult<Duration> {
    const SESSIONS: &str = "SELECT pid FROM pg_stat_activity WHERE usename = 'gateway'";
    let mut nanos = 0;
    for pid in db.sql(SESSIONS).await {
        let times = std::fs::read_to_string(format!("/proc/{pid}/schedstat"))?;
        nanos += times.split(' ').next().unwrap_or_default().parse::<u64>()?;
    }
    Ok(Duration::from_nanos(nanos))
}
