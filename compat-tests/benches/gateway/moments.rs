//! What single messages, starts and changes of configuration take.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};
use weida_testkit::Signal;
use weida_testkit::load::{Length, Run, Target};

use super::client;
use super::flows::{PUBLISH, gateway_before};
use super::gateway::Gateway;
use super::harness;
use super::mosquitto;
use super::publisher::PAYLOAD_BYTES;

/// Messages that pass besides, in each millisecond.
const OTHERS: usize = 10;
/// How long a process settles before its memory is read.
const SETTLE: Duration = Duration::from_secs(2);
const PATIENCE: Duration = Duration::from_secs(20);

/// One message at a time.
struct OneByOne {
    publisher: client::Publisher,
    subscriber: client::Reader,
}

impl Target for OneByOne {
    type Error = std::io::Error;

    async fn op(&mut self, payload: &Bytes, _: u64) -> Result<(), std::io::Error> {
        self.publisher.queue(payload, false);
        self.publisher.flush(true).await?;
        self.subscriber.next(PUBLISH).await
    }
}

/// Measures single messages from a client of `near` to one of `far` while ten thousand others pass in each second.
async fn among_others(near: SocketAddr, far: SocketAddr, length: Length) -> Result<Run, String> {
    let anywhere = SocketAddr::from(([127, 0, 0, 1], 0));
    let (reading, writing) = client::device(far, anywhere, "load").await.unwrap();
    let mut others = JoinSet::new();
    others.spawn(client::count(
        reading,
        Some(writing),
        PUBLISH,
        <_>::default(),
    ));
    let (mut publisher, _answers) = client::publisher_as(near, "bench-others", "cmd/load")
        .await
        .unwrap();
    others.spawn(async move {
        let payload = [0x77; PAYLOAD_BYTES];
        let mut tick = interval(Duration::from_millis(1));
        tick.set_missed_tick_behavior(MissedTickBehavior::Burst);
        loop {
            tick.tick().await;
            for _ in 0..OTHERS {
                publisher.queue(&payload, false);
            }
            publisher.flush(true).await.unwrap();
        }
    });
    let (reading, _writing) = client::device(far, anywhere, "probe").await.unwrap();
    let (publisher, _acks) = client::publisher(near, "cmd/probe").await.unwrap();
    let mut one_by_one = OneByOne {
        publisher,
        subscriber: client::Reader::new(reading),
    };
    // What is sent before the connection between the two stands is lost.
    let payload = Bytes::from_static(b"probe");
    let begun = Instant::now();
    while tokio::time::timeout(Duration::from_millis(100), one_by_one.op(&payload, 0))
        .await
        .is_err()
    {
        if begun.elapsed() > PATIENCE {
            return Err("no message arrived".to_owned());
        }
    }
    let mut one_by_one = Some(one_by_one);
    let load = harness::load(length, PAYLOAD_BYTES, 1);
    let run = load.run(|_| one_by_one.take().unwrap()).await;
    others.shutdown().await;
    harness::rate(&run)?;
    Ok(run)
}

/// Microseconds from a publisher to a subscriber of the second broker, or within that one.
pub(crate) async fn latency(ours: bool, length: Length, quantile: f64) -> Result<f64, String> {
    let far = mosquitto::start("").await;
    let run = if ours {
        let gateway = gateway_before(far.address, 0).await;
        among_others(gateway.mqtt, far.address, length).await?
    } else {
        among_others(far.address, far.address, length).await?
    };
    Ok(run.quantile(quantile).as_nanos() as f64 / 1000.0)
}

/// Milliseconds that the slowest message took; with `reload` the configuration changed meanwhile.
pub(crate) async fn reload(reload: bool, length: Length) -> Result<f64, String> {
    let far = mosquitto::start("").await;
    let mut gateway = gateway_before(far.address, 0).await;
    let (near, admin) = (gateway.mqtt, gateway.admin);
    let half = match length {
        Length::Time(time) => time / 2,
        Length::Operations(_) => Duration::from_millis(100),
    };
    let changing = async {
        if !reload {
            return;
        }
        sleep(half).await;
        let path = gateway.configuration();
        let text = std::fs::read_to_string(&path).unwrap();
        let changed = text.replace("name = \"bench\"", "name = \"bench\"\nin_flight = 255");
        assert_ne!(text, changed);
        std::fs::write(path, changed).unwrap();
        gateway.process.signal(Signal::Hup).unwrap();
    };
    let (run, ()) = tokio::join!(among_others(near, far.address, length), changing);
    if reload {
        let done = "weida_gateway_reloads_total{result=\"applied\"} 1";
        reaches(admin, done).await?;
    }
    Ok(run?.latency.max() as f64 / 1e6)
}

/// Waits until this line is among the figures of the gateway.
async fn reaches(admin: SocketAddr, line: &str) -> Result<(), String> {
    let begun = Instant::now();
    loop {
        let mut stream = TcpStream::connect(admin).await.unwrap();
        let request =
            format!("GET /metrics HTTP/1.1\r\nhost: {admin}\r\nconnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await.unwrap();
        if answer.contains(line) {
            return Ok(());
        }
        if begun.elapsed() > PATIENCE {
            let near = line.split('{').next().unwrap_or_default();
            let found: Vec<_> = answer.lines().filter(|it| it.starts_with(near)).collect();
            return Err(format!("no `{line}`, but {found:?}"));
        }
        sleep(Duration::from_millis(20)).await;
    }
}

/// MiB that are resident when nothing has happened yet.
pub(crate) async fn idle_memory(ours: bool) -> Result<f64, String> {
    let bytes = if ours {
        let gateway = Gateway::start("").await;
        sleep(SETTLE).await;
        gateway.process.resident_bytes()
    } else {
        let broker = mosquitto::start("").await;
        sleep(SETTLE).await;
        broker.process.resident_bytes()
    };
    let bytes = bytes.map_err(|error| error.to_string())?;
    Ok(bytes as f64 / f64::from(1 << 20))
}

/// Milliseconds until a client is let in.
pub(crate) async fn start(ours: bool) -> Result<f64, String> {
    let begun = Instant::now();
    let (address, _gateway, _broker);
    if ours {
        let gateway = Gateway::start("").await;
        address = gateway.mqtt;
        _gateway = gateway;
    } else {
        let broker = mosquitto::start("").await;
        address = broker.address;
        _broker = broker;
    }
    let let_in = async { client::publisher(address, "cmd/probe").await.is_ok() };
    assert!(let_in.await, "the client could not connect");
    Ok(begun.elapsed().as_secs_f64() * 1000.0)
}
