//! `quickstart --demo`: one message each way through the running gateway, so that no other program is needed to see it; then some more,
//! so that the dashboard has something to show. NATS is among them when somebody names a server.

mod amqp;
mod mqtt;
mod nats;

use std::convert::Infallible;
use std::fmt;
use std::future::{Future, pending};
use std::net::SocketAddr;
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{interval, sleep, timeout};
use weida::{Pusher, Runtime, RuntimeConfig, Subscriber, TransferMeta, Trust};
use weida_zmq::{Context, SubSocket};

use amqp::{Link, LinkError};
use mqtt::{Client, ClientError};

/// Everything together takes this long at most.
const PATIENCE: Duration = Duration::from_secs(10);
/// A fan-out tells nobody that a subscription has arrived, so the message is repeated until a copy comes.
const AGAIN: Duration = Duration::from_millis(100);
/// What subscriptions have to arrive before anybody publishes, and copies before their readers go: what reaches nobody is a loss, and
/// the page shows it.
const MOMENT: Duration = Duration::from_millis(100);
const BODY: &str = "21.5";
/// What the MQTT client of the demo publishes to show that it arrives.
const FROM_MQTT: &str = "demo/from-mqtt";
/// For one AMQP client, where the other one is for everybody.
const JOB: &str = "jobs/press-7";

/// Where the gateway can be reached.
#[derive(Debug, Clone)]
pub(super) struct Doors {
    pub(super) mqtt: SocketAddr,
    /// With the gateway's key.
    pub(super) weida: String,
    /// Of a quickstart whose file was written for a demo.
    pub(super) amqp: Option<SocketAddr>,
    pub(super) zmq: Option<SocketAddr>,
    /// A server that the gateway dials.
    pub(super) nats: Option<SocketAddr>,
}

/// One message that was seen on the other side.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Crossed {
    from: &'static str,
    to: &'static str,
    sent: &'static str,
    arrived: String,
    payload: String,
}

/// Why a message did not cross.
#[derive(Debug, thiserror::Error)]
pub(super) enum DemoError {
    /// The MQTT part failed.
    #[error("the MQTT client of the demo failed")]
    Mqtt(#[from] ClientError),
    /// The AMQP part failed.
    #[error("the AMQP client of the demo failed")]
    Amqp(#[from] LinkError),
    /// The ZeroMQ part failed.
    #[error("the ZeroMQ subscriber of the demo failed")]
    Zmq(#[from] weida_zmq::Error),
    /// The NATS part failed.
    #[error("the NATS subscriber of the demo failed")]
    Nats(#[source] std::io::Error),
    /// The weida part failed.
    #[error("the weida peer of the demo failed")]
    Weida(#[from] weida::Error),
    /// Nothing came.
    #[error("no message crossed within {PATIENCE:?}")]
    Late,
}

/// Sends one message each way.
pub(super) async fn run(doors: &Doors) -> Result<Vec<Crossed>, DemoError> {
    timeout(PATIENCE, each_way(doors))
        .await
        .map_err(|_| DemoError::Late)?
}

async fn each_way(doors: &Doors) -> Result<Vec<Crossed>, DemoError> {
    let runtime = Runtime::new(RuntimeConfig::default())?;
    let mut client = Client::connect(doors.mqtt, "weida-gateway-demo").await?;
    let subscriber = weida_subscriber(&runtime, &doors.weida).await?;
    let zmq = doors.zmq.map(zmq_subscriber).transpose()?;
    sleep(MOMENT).await;
    let mut crossed = vec![to_weida(&subscriber, &mut client).await?];
    let others = async {
        crossed.push(to_mqtt(&runtime, &mut client, &doors.weida).await?);
        if let Some(server) = doors.amqp {
            crossed.push(to_amqp(&mut client, server).await?);
            crossed.push(from_amqp(&mut client, server).await?);
        }
        if let Some((_context, subscriber)) = &zmq {
            crossed.push(to_zmq(&mut client, subscriber).await?);
        }
        if let Some(server) = doors.nats {
            crossed.push(published(&mut client, heard_over_nats(server)).await?);
        }
        sleep(MOMENT).await;
        Ok::<_, DemoError>(crossed)
    };
    // It hears the others as well.
    let crossed = tokio::select! {
        crossed = others => crossed?,
        heard = hear(subscriber) => match heard? {},
    };
    client.disconnect().await?;
    runtime.shutdown().await;
    Ok(crossed)
}

/// Between two messages of the flow.
const PACE: Duration = Duration::from_millis(50);

/// Four sensors that are heard over every protocol, and a device that a weida peer and an AMQP client tell what to do, until it is
/// dropped or the gateway ends.
pub(super) async fn flow(doors: &Doors) -> Result<Infallible, DemoError> {
    let runtime = Runtime::new(RuntimeConfig::default())?;
    let sensors = Client::connect(doors.mqtt, "demo-sensors").await?;
    let mut device = Client::connect(doors.mqtt, "demo-device").await?;
    device.subscribe("demo/device/#").await?;
    let subscriber = weida_subscriber(&runtime, &doors.weida).await?;
    let zmq = doors.zmq.map(zmq_subscriber).transpose()?;
    let pusher = runtime.pusher(Trust::by_address());
    pusher.connect(&format!("{}/to-mqtt", doors.weida)).await?;
    sleep(MOMENT).await;
    let flows = tokio::try_join!(
        measure(sensors),
        command(pusher),
        hear(subscriber),
        obey(device),
        hear_amqp(doors.amqp),
        command_amqp(doors.amqp),
        hear_zmq(zmq),
    );
    flows.map(|(never, ..)| never)
}

async fn measure(mut sensors: Client) -> Result<Infallible, DemoError> {
    let (mut ticks, mut number) = (interval(PACE), 0_u64);
    loop {
        ticks.tick().await;
        number += 1;
        let topic = format!("demo/sensor-{}/temp", number % 4 + 1);
        let degrees = format!("{}.{}", 20 + number / 40 % 5, number % 10);
        sensors.publish(&topic, degrees.into()).await?;
        if number % 20 == 1 {
            sensors.publish(JOB, BODY.into()).await?;
        }
    }
}

async fn command(pusher: Pusher) -> Result<Infallible, DemoError> {
    let mut ticks = interval(10 * PACE);
    loop {
        ticks.tick().await;
        let meta = TransferMeta::default().with_topic("demo.device.set");
        pusher.send_with(meta, BODY.as_bytes()).await?;
    }
}

async fn command_amqp(server: Option<SocketAddr>) -> Result<Infallible, DemoError> {
    let Some(server) = server else {
        return pending().await;
    };
    let mut link = Link::to(server, "/to-mqtt").await?;
    let mut ticks = interval(20 * PACE);
    loop {
        ticks.tick().await;
        link.send("demo.device.reset", BODY.as_bytes()).await?;
    }
}

async fn hear(subscriber: Subscriber) -> Result<Infallible, DemoError> {
    loop {
        subscriber.recv().await?.collect(1024).await?;
    }
}

async fn hear_amqp(server: Option<SocketAddr>) -> Result<Infallible, DemoError> {
    let Some(server) = server else {
        return pending().await;
    };
    let mut link = Link::from(server, "/jobs").await?;
    loop {
        link.next_message().await?;
    }
}

async fn hear_zmq(subscriber: Option<(Context, SubSocket)>) -> Result<Infallible, DemoError> {
    let Some((_context, subscriber)) = subscriber else {
        return pending().await;
    };
    loop {
        subscriber.recv().await?;
    }
}

async fn obey(mut device: Client) -> Result<Infallible, DemoError> {
    loop {
        device.next_message().await?;
    }
}

/// Hears everything.
async fn weida_subscriber(runtime: &Runtime, weida: &str) -> Result<Subscriber, DemoError> {
    let subscriber = runtime.subscriber(Trust::by_address());
    subscriber.subscribe("").await?;
    subscriber.connect(&format!("{weida}/mqtt")).await?;
    Ok(subscriber)
}

/// Hears everything.
fn zmq_subscriber(server: SocketAddr) -> Result<(Context, SubSocket), DemoError> {
    let context = Context::new();
    let subscriber = SubSocket::new(&context)?;
    subscriber.subscribe("")?;
    subscriber.connect(format!("tcp://{server}"))?;
    Ok((context, subscriber))
}

/// Publishes over MQTT until the other side has one.
async fn published<T>(
    client: &mut Client,
    arrives: impl Future<Output = Result<T, DemoError>>,
) -> Result<T, DemoError> {
    let mut arrives = pin!(arrives);
    let mut again = interval(AGAIN);
    loop {
        tokio::select! {
            biased;
            arrived = &mut arrives => return arrived,
            _ = again.tick() => client.publish(FROM_MQTT, Bytes::from_static(BODY.as_bytes())).await?,
        }
    }
}

async fn to_weida(subscriber: &Subscriber, client: &mut Client) -> Result<Crossed, DemoError> {
    let arrives = async { subscriber.recv().await.map_err(DemoError::from) };
    let transfer = published(client, arrives).await?;
    let arrived = transfer.meta().topic.clone().unwrap_or_default();
    let payload = transfer.collect(1024).await?;
    let payload = String::from_utf8_lossy(&payload).into_owned();
    Ok(Crossed::from_mqtt("weida", arrived, payload))
}

async fn to_mqtt(
    runtime: &Runtime,
    client: &mut Client,
    weida: &str,
) -> Result<Crossed, DemoError> {
    const SENT: &str = "demo.from-weida";
    client.subscribe("demo/from-weida").await?;
    let pusher = runtime.pusher(Trust::by_address());
    pusher.connect(&format!("{weida}/to-mqtt")).await?;
    let meta = TransferMeta::default().with_topic(SENT);
    pusher.send_with(meta, BODY.as_bytes()).await?;
    Crossed::heard_by(client, "weida", SENT).await
}

async fn to_amqp(client: &mut Client, server: SocketAddr) -> Result<Crossed, DemoError> {
    let mut link = Link::from(server, "/jobs").await?;
    client.publish(JOB, BODY.into()).await?;
    let (arrived, payload) = link.next_message().await?;
    link.close().await;
    Ok(Crossed {
        sent: JOB,
        ..Crossed::from_mqtt("AMQP 1.0", arrived, payload)
    })
}

async fn from_amqp(client: &mut Client, server: SocketAddr) -> Result<Crossed, DemoError> {
    const SENT: &str = "demo.from-amqp";
    client.subscribe("demo/from-amqp").await?;
    let mut link = Link::to(server, "/to-mqtt").await?;
    link.send(SENT, BODY.as_bytes()).await?;
    let crossed = Crossed::heard_by(client, "AMQP 1.0", SENT).await?;
    link.close().await;
    Ok(crossed)
}

async fn to_zmq(client: &mut Client, subscriber: &SubSocket) -> Result<Crossed, DemoError> {
    published(client, heard_over_zmq(subscriber)).await
}

/// The message of [`published`], among the others.
async fn heard_over_zmq(subscriber: &SubSocket) -> Result<Crossed, DemoError> {
    loop {
        let message = subscriber.recv().await?;
        let frames = message.frames().iter();
        let mut frames = frames.map(|frame| String::from_utf8_lossy(frame).into_owned());
        let arrived = frames.next().unwrap_or_default();
        if arrived == FROM_MQTT.replace('/', ".") {
            let payload = frames.next().unwrap_or_default();
            return Ok(Crossed::from_mqtt("ZeroMQ", arrived, payload));
        }
    }
}

async fn heard_over_nats(server: SocketAddr) -> Result<Crossed, DemoError> {
    let subject = FROM_MQTT.replace('/', ".");
    let payload = nats::next_message(server, &subject)
        .await
        .map_err(DemoError::Nats)?;
    Ok(Crossed::from_mqtt("NATS", subject, payload))
}

impl Crossed {
    fn from_mqtt(to: &'static str, arrived: String, payload: String) -> Self {
        Self {
            from: "MQTT",
            to,
            sent: FROM_MQTT,
            arrived,
            payload,
        }
    }

    async fn heard_by(
        client: &mut Client,
        from: &'static str,
        sent: &'static str,
    ) -> Result<Self, DemoError> {
        let (arrived, payload) = client.next_message().await?;
        Ok(Self {
            from,
            to: "MQTT",
            sent,
            arrived,
            payload,
        })
    }

    pub(super) fn to_json(&self) -> serde_json::Value {
        serde_json::json!({
            "from": self.from,
            "to": self.to,
            "sent": self.sent,
            "arrived": self.arrived,
            "payload": self.payload,
        })
    }
}

impl fmt::Display for Crossed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            from,
            to,
            sent,
            arrived,
            payload,
        } = self;
        write!(f, "{from} {sent} arrived at {to} as {arrived}: {payload}")
    }
}
