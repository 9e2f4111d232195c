//! Clients that connect to the gateway's listeners once, each under a new name, and leave again.

use std::convert::Infallible;
use std::fmt;
use std::time::Duration;

use fe2o3_amqp::{Sender, Session};
use rumqttc::v5::mqttbytes::QoS;
use rumqttc::v5::{AsyncClient, Event, Incoming};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use weida_testkit::TIMEOUT;

use crate::faults::TestResult;
use crate::faults::pairs::Listeners;
use crate::faults::producer::{amqp10_connection, mqtt_options, weida_client};

/// The pause between two clients.
const INTERVAL: Duration = Duration::from_millis(500);
/// How long the gateway keeps a persistent session that its client has left, in seconds.
const SESSION_EXPIRY: u32 = 10;

#[derive(Debug, Clone, Copy)]
enum Kind {
    Mqtt,
    MqttSession,
    Amqp10,
    Http,
    Weida,
}

#[derive(Debug)]
struct Attempts {
    kind: Kind,
    succeeded: u64,
    failed: u64,
    last_error: String,
}

pub(super) struct Churn {
    listeners: Listeners,
    attempts: [Attempts; 5],
}

impl Churn {
    pub(super) fn new(listeners: Listeners) -> Self {
        use Kind::{Amqp10, Http, Mqtt, MqttSession, Weida};
        let attempts = [Mqtt, MqttSession, Amqp10, Http, Weida].map(|kind| Attempts {
            kind,
            succeeded: 0,
            failed: 0,
            last_error: String::new(),
        });
        Self {
            listeners,
            attempts,
        }
    }

    pub(super) async fn run(&mut self) -> Infallible {
        loop {
            for attempts in &mut self.attempts {
                let visit = timeout(TIMEOUT, Box::pin(visit(&self.listeners, attempts.kind)));
                match visit.await.unwrap_or_else(|elapsed| Err(elapsed.into())) {
                    Ok(()) => attempts.succeeded += 1,
                    Err(error) => {
                        attempts.failed += 1;
                        attempts.last_error = error.to_string();
                    }
                }
                sleep(INTERVAL).await;
            }
        }
    }

    /// Fails unless most clients of each kind succeeded. A reload may disconnect a few.
    pub(super) fn check(&self) -> TestResult {
        let mut all = self.attempts.iter();
        match all.find(|attempts| attempts.succeeded <= 9 * attempts.failed) {
            Some(attempts) => Err(format!("short-lived clients failed: {attempts:?}").into()),
            None => Ok(()),
        }
    }
}

impl fmt::Display for Churn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let describe = |attempts: &Attempts| {
            let kind = attempts.kind;
            let succeeded = attempts.succeeded;
            let failed = attempts.failed;
            format!("{kind:?} {succeeded} ({failed} more failed)")
        };
        f.write_str(&self.attempts.each_ref().map(describe).join(", "))
    }
}

/// Connects, and waits for one response. The MQTT clients then drop their connections.
async fn visit(listeners: &Listeners, kind: Kind) -> TestResult {
    let name = format!("visitor-{:x}", rand::random::<u64>());
    match kind {
        Kind::Mqtt | Kind::MqttSession => {
            let mut options = mqtt_options(&name, listeners.mqtt);
            let is_persistent = matches!(kind, Kind::MqttSession);
            options.set_session_expiry_interval(is_persistent.then_some(SESSION_EXPIRY));
            let (client, mut events) = AsyncClient::new(options, 2);
            client.try_subscribe(format!("{name}/#"), QoS::AtLeastOnce)?;
            client.try_publish(format!("{name}/a"), QoS::AtLeastOnce, false, "hello")?;
            while !matches!(events.poll().await?, Event::Incoming(Incoming::PubAck(_))) {}
        }
        Kind::Amqp10 => {
            let mut connection = amqp10_connection(listeners.amqp10, false).await?;
            let mut session = Session::begin(&mut connection).await?;
            Box::pin(Sender::attach(
                &mut session,
                name,
                &*listeners.amqp10_address,
            ))
            .await?;
        }
        Kind::Http => {
            let mut stream = TcpStream::connect(listeners.http).await?;
            let request = format!("POST /{name} HTTP/1.1\r\nHost: a\r\nContent-Length: 0\r\n\r\n");
            stream.write_all(request.as_bytes()).await?;
            stream.read_u8().await?;
        }
        Kind::Weida => {
            let (runtime, tls) = weida_client()?;
            runtime.pusher(tls).connect(&listeners.weida_url).await?;
            runtime.shutdown().await;
        }
    }
    Ok(())
}
