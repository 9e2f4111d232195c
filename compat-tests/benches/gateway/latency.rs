//! The latency, reload and startup cases of the gateway benchmark.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};
use weida_compat_tests::bench_gateway;
use weida_testkit::Signal;
use weida_testkit::load::{RunLength, RunResult, Target};

use super::client;
use super::harness;
use super::mosquitto;
use super::publisher::PAYLOAD_BYTES;
use super::throughput::{PUBLISH, gateway_to};
use crate::harness::BenchResult;

/// Background messages per millisecond.
const BACKGROUND_PER_MILLI: usize = 10;
const TIMEOUT: Duration = Duration::from_secs(20);

/// Sends one message at a time and waits for it to arrive.
struct RoundTripTarget {
    publisher: client::Publisher,
    subscriber: client::Reader,
}

impl Target for RoundTripTarget {
    type Error = std::io::Error;

    async fn op(&mut self, payload: &Bytes, _: u64) -> Result<(), std::io::Error> {
        self.publisher.queue(payload, false);
        self.publisher.flush(true).await?;
        self.subscriber.next(PUBLISH).await
    }
}

/// Measures the latency from a client of `source` to a client of `destination`, with a background
/// load of 10 000 messages per second.
async fn measure_under_load(
    source: SocketAddr,
    destination: SocketAddr,
    length: RunLength,
) -> BenchResult<RunResult> {
    let any_port = SocketAddr::from(([127, 0, 0, 1], 0));
    let (reading, writing) = client::device(destination, any_port, "load").await.unwrap();
    let mut background = JoinSet::new();
    background.spawn(client::count_packets(
        reading,
        Some(writing),
        PUBLISH,
        <_>::default(),
    ));
    let (mut publisher, _acks) = client::publisher_as(source, "bench-others", "cmd/load")
        .await
        .unwrap();
    background.spawn(async move {
        let payload = [0x77; PAYLOAD_BYTES];
        let mut tick = interval(Duration::from_millis(1));
        tick.set_missed_tick_behavior(MissedTickBehavior::Burst);
        loop {
            tick.tick().await;
            for _ in 0..BACKGROUND_PER_MILLI {
                publisher.queue(&payload, false);
            }
            publisher.flush(true).await.unwrap();
        }
    });
    let (reading, _writing) = client::device(destination, any_port, "probe")
        .await
        .unwrap();
    let (publisher, _acks) = client::publisher(source, "cmd/probe").await.unwrap();
    let mut target = RoundTripTarget {
        publisher,
        subscriber: client::Reader::new(reading),
    };
    // Messages are lost until the route is connected.
    let payload = Bytes::from_static(b"probe");
    let started = Instant::now();
    while tokio::time::timeout(Duration::from_millis(100), target.op(&payload, 0))
        .await
        .is_err()
    {
        if started.elapsed() > TIMEOUT {
            return Err("no message arrived".into());
        }
    }
    let mut target = Some(target);
    let load = harness::load(length, PAYLOAD_BYTES, 1);
    let run = load.run(|_| target.take().unwrap()).await;
    background.shutdown().await;
    harness::rate(&run)?;
    Ok(run)
}

/// Returns a latency quantile in microseconds, through the gateway or directly through the broker.
pub(crate) async fn latency(
    use_gateway: bool,
    length: RunLength,
    quantile: f64,
) -> BenchResult<f64> {
    let destination = mosquitto::start("").await;
    let run = if use_gateway {
        let gateway = gateway_to(destination.address, 0).await;
        measure_under_load(gateway.mqtt_address(), destination.address, length).await?
    } else {
        measure_under_load(destination.address, destination.address, length).await?
    };
    Ok(run.quantile(quantile).as_nanos() as f64 / 1000.0)
}

/// Returns the maximum latency in milliseconds. With `reload`, the configuration is reloaded during
/// the run.
pub(crate) async fn reload(reload: bool, length: RunLength) -> BenchResult<f64> {
    let destination = mosquitto::start("").await;
    let mut gateway = gateway_to(destination.address, 0).await;
    let source = gateway.mqtt_address();
    let admin = gateway.admin_address();
    let half = match length {
        RunLength::Time(time) => time / 2,
        RunLength::Operations(_) => Duration::from_millis(100),
    };
    let reloading = async {
        if !reload {
            return;
        }
        sleep(half).await;
        let path = gateway.path("gateway.toml");
        let text = std::fs::read_to_string(&path).unwrap();
        let changed = text.replace("name = \"bench\"", "name = \"bench\"\nmax_in_flight = 255");
        assert_ne!(text, changed);
        std::fs::write(path, changed).unwrap();
        gateway.process.signal(Signal::Hup).unwrap();
    };
    let (run, ()) = tokio::join!(
        measure_under_load(source, destination.address, length),
        reloading
    );
    if reload {
        let done = "weida_gateway_reloads_total{result=\"applied\"} 1";
        wait_for_metric(admin, done).await?;
    }
    Ok(run?.latency.max() as f64 / 1e6)
}

/// Waits until the gateway's metrics contain `line`.
async fn wait_for_metric(admin: SocketAddr, line: &str) -> BenchResult {
    let started = Instant::now();
    loop {
        let mut stream = TcpStream::connect(admin).await.unwrap();
        let request =
            format!("GET /metrics HTTP/1.1\r\nhost: {admin}\r\nconnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        if response.contains(line) {
            return Ok(());
        }
        if started.elapsed() > TIMEOUT {
            let metric = line.split('{').next().unwrap_or_default();
            let found: Vec<_> = response
                .lines()
                .filter(|line| line.starts_with(metric))
                .collect();
            return Err(format!("no `{line}`, but {found:?}").into());
        }
        sleep(Duration::from_millis(20)).await;
    }
}

/// Returns the milliseconds from process start until a client can connect.
pub(crate) async fn startup_time(use_gateway: bool) -> BenchResult<f64> {
    let started = Instant::now();
    let (address, _gateway, _broker);
    if use_gateway {
        let gateway = bench_gateway::start("").await;
        address = gateway.mqtt_address();
        _gateway = gateway;
    } else {
        let broker = mosquitto::start("").await;
        address = broker.address;
        _broker = broker;
    }
    let connects = async { client::publisher(address, "cmd/probe").await.is_ok() };
    assert!(connects.await, "the client could not connect");
    Ok(started.elapsed().as_secs_f64() * 1000.0)
}
