//! The cases, and how each is measured.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use weida_compat_tests::bench_gateway;
use weida_compat_tests::figures::{BenchTarget, Better};
use weida_compat_tests::peers::postgres::{PASSWORD, Postgres, broker_table};

use crate::client::{self, ArrivalCounter};
use crate::harness::{BenchResult, Case};

pub(crate) const ROWS: u64 = 300_000;
/// The time for building the backlog, and for draining it.
const LIMIT: Duration = Duration::from_secs(300);
/// A run fails if the gateway's memory has exceeded this, as it would by holding the backlog.
const MAX_RESIDENT_BYTES: u64 = 128 << 20;
const TIME: &str = "2026-01-01T00:00:00.123456Z";
const PUBACK: u8 = 4;

#[derive(Debug)]
pub(crate) struct Workload {
    columns: &'static str,
    route_keys: &'static str,
    /// Returns the row of a reading in the text format of `COPY`.
    line: fn(u64) -> String,
}

const FIELDS: Workload = Workload {
    columns: "time timestamptz, device text, n bigint, temp real",
    route_keys: "",
    line: |n| format!("{TIME}\tsensor-{}\t{n}\t21.5\n", n % 100),
};

pub(crate) const CASES: &[Case<Workload>] = &[
    case("fields", FIELDS),
    case(
        "fields, with a unique index",
        Workload {
            columns: "time timestamptz, device text, n bigint, temp real, UNIQUE (device, n)",
            ..FIELDS
        },
    ),
    case(
        "expressions, with jsonb",
        Workload {
            columns: "time timestamptz, device text, data jsonb",
            route_keys: "to.columns = { time = 'received_at', device = 'segments[1]', data = 'json' }",
            line: |n| format!("{TIME}\t7\t{}\n", reading(n)),
        },
    ),
];

const fn case(name: &'static str, workload: Workload) -> Case<Workload> {
    Case {
        name,
        unit: "msg/s",
        better: Better::Higher,
        reference: "COPY",
        third: None,
        aim: BenchTarget {
            ratio: Some(0.4),
            of_third: None,
            at_most: None,
        },
        workload,
    }
}

fn reading(n: u64) -> String {
    let device = n % 100;
    format!(r#"{{"time":"{TIME}","device":"sensor-{device}","n":{n},"temp":21.5}}"#)
}

async fn create_table(db: &Postgres, workload: &Workload) {
    let columns = workload.columns;
    db.sql(&format!(
        "DROP TABLE IF EXISTS t; CREATE TABLE t ({columns}); CHECKPOINT"
    ))
    .await;
}

/// Returns the seconds that one `COPY` of all rows takes.
pub(crate) async fn copy(db: &Postgres, workload: &Workload, rows: u64) -> BenchResult<f64> {
    create_table(db, workload).await;
    let file = tempfile::NamedTempFile::new()?;
    std::fs::write(&file, String::from_iter((0..rows).map(workload.line)))?;
    let copy = format!("\\copy t FROM '{}'", file.path().display());
    // psql prints `Time: 12.345 ms`.
    let output = db.psql.run(&["\\timing on", &copy]).await?.concat();
    let millis: f64 = output.split(' ').nth(1).ok_or("no time")?.parse()?;
    Ok(millis / 1000.0)
}

/// Fills the spool of a paused route, and returns the seconds that it then takes to drain.
pub(crate) async fn drain(db: &Postgres, workload: &Workload, rows: u64) -> BenchResult<f64> {
    create_table(db, workload).await;
    let builder = bench_gateway::builder(&format!(
        "{}\n{}[[route]]\nname = 'r'\nfrom = {{ listener = 'mqtt', topic = 'plant/+' }}\n\
         to.broker = 'db'\nto.table = 't'\n{}",
        bench_gateway::BASE_CONFIG,
        broker_table("db", db.address),
        workload.route_keys
    ));
    builder.write("postgres.password", PASSWORD);
    let gateway = builder.start().await;
    let paused = gateway.command("routes").args(["pause", "r"]).output()?;
    assert!(paused.status.success(), "{paused:?}");

    let (mut publisher, acks) = client::publisher(gateway.mqtt_address(), "plant/7").await?;
    let spooled = Arc::<ArrivalCounter>::default();
    let mut tasks = JoinSet::new();
    tasks.spawn(client::count_packets(
        acks,
        None,
        PUBACK,
        Arc::clone(&spooled),
    ));
    let fill = async {
        for n in 0..rows {
            publisher.queue(reading(n).as_bytes(), true);
            publisher.flush(n + 1 == rows).await?;
        }
        spooled.wait_for(rows).await;
        BenchResult::Ok(())
    };
    timeout(LIMIT, fill).await??;
    assert_eq!(gateway.get("routes/r").await["delivered"], 0);

    let start = Instant::now();
    let resumed = gateway.command("routes").args(["resume", "r"]).output()?;
    assert!(resumed.status.success(), "{resumed:?}");
    let drained = async {
        while gateway.get("routes/r").await["delivered"] != rows {
            sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(LIMIT, drained).await?;
    let seconds = start.elapsed().as_secs_f64();
    let peak = gateway.process.peak_resident_bytes()?;
    println!("peak memory of the gateway: {} MiB", peak >> 20);
    assert!(cfg!(debug_assertions) || peak <= MAX_RESIDENT_BYTES);
    Ok(seconds)
}
