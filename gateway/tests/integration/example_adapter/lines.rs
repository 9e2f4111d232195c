//! The adapter of `docs/internals/writing-an-adapter.md`, for a toy queue server with a line
//! protocol.

use std::convert::Infallible;
use std::io;
use std::time::Duration;

use futures_util::future::join_all;
use schemars::JsonSchema;
use serde::Deserialize;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use weida_engine::adapter::{
    ComponentError, ComponentSpec, EndContext, Flow, GatewaySettings, GraphNode, Instance,
    InstanceCaps, Origin, SinkCaps, SourceCaps, SourceTopics, Task,
};
use weida_engine::config::{BrokerConfig, Diagnostics, Empty, Time};
use weida_engine::{
    AckAction, Adapter, ComponentContext, ConnectionState, DropCause, Envelope, Outcome,
    ReservedNames, Route, SinkHandle, SourceHandle, Topic, TopicSyntax,
};
use weida_net::{
    BrokerUrl, Connector, Disconnect, DisconnectKind, OpenConnection, ServerPool, SinkDriver,
    UrlSyntax,
};

/// Queue names have levels separated by `/`. Spaces and line breaks in them are percent-encoded.
const SYNTAX: TopicSyntax = TopicSyntax::new('/').reserve(" \n");

const URLS: UrlSyntax = UrlSyntax {
    plain_scheme: "lines",
    plain_port: 7000,
    tls_scheme: "liness",
    tls_port: 7001,
    has_path: false,
    websocket: None,
};

/// The longest line that is read from the server, in bytes.
const MAX_LINE: u64 = 64 * 1024;

#[derive(Debug, Clone, PartialEq, Deserialize, JsonSchema)]
pub(crate) struct Source {
    /// The queue to read.
    queue: String,
}

#[derive(Debug, Clone, PartialEq, Deserialize, JsonSchema)]
pub(crate) struct Sink {
    /// A template for the queue to write to. The default is the message's topic.
    queue: Option<String>,
}

pub(crate) struct Lines;

impl Adapter for Lines {
    const PROTOCOL: &str = "lines";
    const TITLE: &str = "Lines";
    const SCHEMES: &[&str] = &["lines", "liness"];

    type Role = BrokerConfig;
    type Options = Empty;
    type Source = Source;
    type Sink = Sink;
    type Component = ();

    fn check_instance(
        broker: &mut Instance<Self>,
        _: &GatewaySettings,
        out: &mut Diagnostics,
    ) -> InstanceCaps {
        weida_net::check::broker(&URLS, &broker.common, false, &broker.section, out);
        broker
            .section
            .reject(&["username", "password"], "a Lines server", out);
        InstanceCaps::default()
    }

    fn source_caps(
        source: &mut Source,
        cx: &EndContext<'_, Self>,
        out: &mut Diagnostics,
    ) -> SourceCaps {
        if source.queue.contains([' ', '\n']) {
            let message = format!("{:?} is not a queue name", source.queue);
            out.error(
                "E035",
                cx.section.value("queue"),
                message,
                "remove the white space",
            );
        }
        SourceCaps {
            topics: SourceTopics::new(&SYNTAX, vec![source.queue.clone()]),
            origin: Origin {
                flow: Flow::Queue,
                ..Origin::DEFAULT
            },
            node: GraphNode::Broker(cx.instance().name.to_string()),
            ..SourceCaps::new(&SYNTAX)
        }
    }

    fn sink_caps(sink: &mut Sink, cx: &EndContext<'_, Self>, _: &mut Diagnostics) -> SinkCaps {
        SinkCaps {
            template: sink.queue.clone(),
            template_key: "queue",
            node: GraphNode::Broker(cx.instance().name.to_string()),
            ..SinkCaps::new(&SYNTAX)
        }
    }

    async fn build(
        spec: &ComponentSpec<Self>,
        cx: ComponentContext,
    ) -> Result<((), Task), ComponentError> {
        let mut ends = Vec::new();
        for source in &spec.sources {
            ends.push(End::Source(
                source.config.queue.clone(),
                cx.source(&source.spec.route.id)?,
            ));
        }
        for sink in &spec.sinks {
            let handle = cx.sink(&sink.spec.route.id)?;
            ends.push(End::Sink(Box::new(Producer {
                route: sink.spec.sink_route(),
                driver: SinkDriver::new(handle.completer(), cx.status.in_flight().clone()),
                handle,
                drain_timeout: spec.settings.drain_timeout,
            })));
        }
        let broker = spec.instance().common.clone();
        let urls = broker.url.iter().map(|url| URLS.parse(url));
        let pool = ServerPool::new(urls.collect::<Result<_, _>>()?, broker.reconnect.into());
        let task = Task::new(|shutdown| async move {
            let connections = ends.into_iter().map(async |end| {
                let mut client = Client {
                    broker: &broker,
                    end,
                };
                weida_net::keep_connected(&mut client, &pool, cx.status.connection(), &shutdown)
                    .await;
            });
            join_all(connections).await;
            // Without routes there are no connections, and a task must not return early.
            shutdown.cancelled().await;
            Ok(())
        });
        Ok(((), task))
    }
}

/// The connection of one route end.
struct Client<'a> {
    broker: &'a BrokerConfig,
    end: End,
}

enum End {
    Source(String, SourceHandle),
    Sink(Box<Producer>),
}

struct Producer {
    route: Route,
    handle: SinkHandle,
    driver: SinkDriver<()>,
    drain_timeout: Duration,
}

type Connection = BufReader<weida_net::Stream>;

/// A transfer ends only with its connection.
type Transfer = Result<Infallible, Disconnect>;

impl Connector for Client<'_> {
    type Connection = Connection;

    async fn connect(&mut self, url: &BrokerUrl) -> Result<Connection, Disconnect> {
        let limit = self
            .broker
            .connect_timeout
            .map_or(Duration::from_secs(10), Time::get);
        let dial = weida_net::dial_broker(url, self.broker, &[]);
        weida_net::with_timeout(limit, dial)
            .await
            .map(BufReader::new)
    }

    async fn serve(&mut self, mut server: Connection, link: OpenConnection<'_>) -> Disconnect {
        self.end.set_state(ConnectionState::Connected);
        let transfer = async {
            match &mut self.end {
                End::Source(queue, source) => tokio::select! {
                    result = consume(&mut server, queue, source) => result,
                    () = link.shutdown.cancelled() => Err(Disconnect::SHUTDOWN),
                },
                End::Sink(producer) => producer.run(&mut server, link.shutdown).await,
            }
        };
        tokio::select! {
            Err(disconnect) = transfer => disconnect,
            () = link.status.reconnect_requested() => Disconnect::REQUESTED,
        }
    }

    fn disconnected(&mut self, url: &BrokerUrl, disconnect: &Disconnect) {
        self.end.set_state(disconnect.route_state(url));
        match &mut self.end {
            // The server redelivers what was not acknowledged.
            End::Source(_, source) => source.reset(),
            End::Sink(producer) => producer.driver.disconnected(disconnect.connection_end()),
        }
    }
}

impl End {
    fn set_state(&self, state: ConnectionState) {
        match self {
            Self::Source(_, source) => source.set_state(state),
            Self::Sink(producer) => producer.handle.set_state(state),
        }
    }
}

async fn consume(server: &mut Connection, queue: &str, source: &mut SourceHandle) -> Transfer {
    loop {
        let payload = command(server, &[b"GET ", queue.as_bytes()]).await?;
        let topic = Topic::new(&SYNTAX, queue);
        source.push(
            Some(0),
            Envelope::new(topic, payload.into(), Instant::now()),
        );
        let mut acks = Vec::new();
        while acks.is_empty() {
            source.acks(&mut acks).await;
        }
        match acks[0].action {
            AckAction::Acknowledge | AckAction::Reject => command(server, &[b"ACK"]).await?,
            AckAction::Requeue => continue,
        };
    }
}

impl Producer {
    async fn run(&mut self, server: &mut Connection, stop: &CancellationToken) -> Transfer {
        let driver = &mut self.driver;
        driver.connected(server.get_ref().progress(), stop, self.drain_timeout);
        loop {
            while let Some(delivery) = driver.next_unsent() {
                match encode(&self.route, &delivery.envelope) {
                    Ok(line) => {
                        driver.in_flight.push(delivery, ());
                        write_line(server, &line).await?;
                    }
                    Err((cause, reason)) => driver.fail(&delivery, Outcome::Dropped(cause), reason),
                }
            }
            if let Some(disconnect) = driver.drained() {
                return Err(disconnect.clone());
            }
            tokio::select! {
                waited = driver.wait(&mut self.handle, 64, None) => waited?,
                _ = server.fill_buf() => match (read_line(server).await?, driver.in_flight.pop()) {
                    (line, Some(sent)) if line == b"OK" => {
                        driver.complete(&sent.delivery, Outcome::Receipt);
                    }
                    (_, Some(sent)) => driver.fail(&sent.delivery, Outcome::Uncertain, "not OK"),
                    (_, None) => {}
                },
            }
        }
    }
}

/// Returns the command for a message, or why it cannot be sent.
fn encode(route: &Route, envelope: &Envelope) -> Result<Vec<u8>, (DropCause, String)> {
    let queue = route.destination_name(envelope, &ReservedNames::NONE);
    let queue = queue.map_err(|error| (error.cause, error.reason))?;
    if envelope.payload.contains(&b'\n') {
        return Err((DropCause::BadPayload, "the payload has a line break".into()));
    }
    Ok([b"PUT ", queue.as_bytes(), b" ", &envelope.payload].concat())
}

/// Sends one line and returns the server's response.
async fn command(server: &mut Connection, parts: &[&[u8]]) -> Result<Vec<u8>, Disconnect> {
    write_line(server, &parts.concat()).await?;
    read_line(server).await
}

async fn write_line(server: &mut Connection, line: &[u8]) -> Result<(), Disconnect> {
    let line = [line, b"\n"].concat();
    server.write_all(&line).await.map_err(lost)?;
    server.flush().await.map_err(lost)
}

async fn read_line(server: &mut Connection) -> Result<Vec<u8>, Disconnect> {
    let mut line = Vec::new();
    let mut limited = server.take(MAX_LINE);
    limited.read_until(b'\n', &mut line).await.map_err(lost)?;
    match line.pop() {
        Some(b'\n') => Ok(line),
        _ => Err(lost(io::ErrorKind::UnexpectedEof.into())),
    }
}

fn lost(error: io::Error) -> Disconnect {
    Disconnect::new(DisconnectKind::Lost, "the connection was lost").with_detail(error)
}
