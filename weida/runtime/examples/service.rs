//! A complete service beside a gateway. It stores each temperature once, asks a device that is
//! too warm to cool down, streams the readings to browsers, and ends cleanly on SIGTERM.
//!
//! `docs/guides/rust-programs.md#write-a-service` has the gateway's configuration.
//!
//! ```text
//! cargo run -p weida@0.4.0 --example service -- 'weida://sha256:...@127.0.0.1:7443' 127.0.0.1:8080
//! curl http://127.0.0.1:8080/readings
//! ```
#![expect(clippy::print_stdout, reason = "the example prints what it does")]
#![expect(clippy::disallowed_methods, reason = "a program spawns its own tasks")]

use std::collections::HashSet;
use std::convert::Infallible;
use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::time::Duration;

use axum::Router;
use axum::extract::State;
use axum::response::sse::{Event, Sse};
use axum::routing::get;
use futures_util::{Stream, StreamExt as _, stream};
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::broadcast::{self, error::RecvError};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use weida::{
    ClientTls, ConsumerOptions, Identity, Message, QueueConsumer, Requester, Runtime,
    RuntimeConfig, Trust,
};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

const MAX_DEGREES: f64 = 24.5;
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// How long HTTP clients may take to read the end of their streams.
const HTTP_GRACE: Duration = Duration::from_secs(2);

#[derive(Clone)]
struct Service {
    commands: Requester,
    events: broadcast::Sender<Event>,
    stop: CancellationToken,
}

/// A stand-in for a database table whose primary key is the ID of the message.
struct Table {
    file: File,
    ids: HashSet<String>,
}

impl Table {
    fn open(path: &str) -> io::Result<Self> {
        let mut options = File::options();
        let mut file = options.read(true).append(true).create(true).open(path)?;
        let mut rows = String::new();
        file.read_to_string(&mut rows)?;
        let ids = rows.lines().filter_map(|row| row.split(' ').next());
        let ids = ids.map(str::to_owned).collect();
        Ok(Self { file, ids })
    }

    /// Adds a row unless its ID exists, like `INSERT ... ON CONFLICT DO NOTHING`.
    fn insert(&mut self, id: &str, row: &str) -> io::Result<()> {
        if self.ids.insert(id.to_owned()) {
            self.file.write_all(format!("{id} {row}\n").as_bytes())?;
            self.file.sync_data()?;
        }
        Ok(())
    }
}

#[tokio::main]
async fn main() -> Result<()> {
    let [_, gateway, bind] = &Vec::from_iter(std::env::args())[..] else {
        return Err("usage: service GATEWAY_URL HTTP_ADDRESS".into());
    };
    let stop = stop_on_signal()?;
    let runtime = Runtime::new(RuntimeConfig::default())?;
    // The subscription belongs to this key, so the file must outlast a deployment.
    let identity = Identity::load_or_create("service.pem")?;
    let tls = ClientTls::new(Trust::by_address()).with_identity(identity);
    let options = ConsumerOptions::default()
        .with_durable_name("thermostat")
        .with_filter("plant.*.temp");
    let readings = runtime.queue_consumer(tls.clone(), options);
    readings.connect(&format!("{gateway}/plant")).await?;
    let commands = runtime.requester(tls);
    commands.connect(&format!("{gateway}/devices")).await?;

    let service = Service {
        commands,
        events: broadcast::Sender::new(256),
        stop: stop.clone(),
    };
    let app = Router::new()
        .route("/readings", get(stream_readings))
        .with_state(service.clone());
    let listener = TcpListener::bind(bind).await?;
    println!("listening on {}", listener.local_addr()?);
    let http = axum::serve(listener, app).with_graceful_shutdown(stop.clone().cancelled_owned());
    let http = tokio::spawn(http.into_future());

    let result = service.consume(&readings).await;
    stop.cancel();
    // This returns the prefetched readings to the gateway, and the shutdown delivers the last
    // acknowledgements.
    drop(readings);
    let (_, ()) = tokio::join!(timeout(HTTP_GRACE, http), runtime.shutdown());
    result
}

/// Returns a token that SIGTERM or Ctrl-C cancels.
fn stop_on_signal() -> Result<CancellationToken> {
    let mut terminate = signal(SignalKind::terminate())?;
    let stop = CancellationToken::new();
    let guard = stop.clone().drop_guard();
    tokio::spawn(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = tokio::signal::ctrl_c() => {}
        }
        drop(guard);
    });
    Ok(stop)
}

impl Service {
    /// Handles readings until the service stops. A signal does not interrupt the current one.
    async fn consume(&self, readings: &QueueConsumer) -> Result<()> {
        let mut table = Table::open("readings.txt")?;
        while let Some(reading) = self.stop.run_until_cancelled(readings.recv()).await {
            self.handle(reading?, &mut table).await?;
        }
        Ok(())
    }

    async fn handle(&self, reading: Message, table: &mut Table) -> Result<()> {
        let Ok(degrees) = String::from_utf8_lossy(reading.payload()).parse::<f64>() else {
            // No later attempt could succeed, so the gateway keeps it as a dead letter.
            drop(reading.reject());
            return Ok(());
        };
        let device = reading.topic().and_then(|topic| topic.split('.').nth(1));
        let device = device.unwrap_or_default();
        let row = format!("{} {degrees}", device.escape_debug());
        // A reading can arrive twice, but it keeps its ID.
        table.insert(reading.id().ok_or("the sender is no gateway")?, &row)?;
        if degrees > MAX_DEGREES {
            match self.commands.ask(format!("{device}.fan"), "on").await {
                Ok(reply) => println!(
                    "device {device:?} replied {:?}",
                    String::from_utf8_lossy(&reply)
                ),
                Err(error) => {
                    println!("device {device:?} did not reply: {error}");
                    // The readings of other devices are handled meanwhile.
                    reading.requeue_after(RETRY_DELAY);
                    return Ok(());
                }
            }
        }
        // This fails only if no browser is connected.
        drop(self.events.send(Event::default().data(row)));
        reading.ack_pipelined();
        Ok(())
    }
}

/// Streams the readings to one HTTP client, until the service stops.
async fn stream_readings(
    State(service): State<Service>,
) -> Sse<impl Stream<Item = std::result::Result<Event, Infallible>>> {
    let events = stream::unfold(service.events.subscribe(), |mut events| async move {
        loop {
            match events.recv().await {
                Ok(event) => return Some((Ok(event), events)),
                // A slow client misses readings instead of delaying the service.
                Err(RecvError::Lagged(_)) => {}
                Err(RecvError::Closed) => return None,
            }
        }
    });
    Sse::new(events.take_until(service.stop.cancelled_owned()))
}
