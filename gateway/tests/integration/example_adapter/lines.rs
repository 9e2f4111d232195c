//! The adapter of `docs/internals/writing-an-adapter.md`, for a toy queue server with a line
//! protocol.

use std::io;
use std::time::Duration;

use futures_util::future::join_all;
use schemars::JsonSchema;
use serde::Deserialize;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::time::Instant;
use weida_engine::adapter::{
    ComponentError, ComponentSpec, EndContext, Flow, GatewaySettings, GraphNode, Instance,
    InstanceCaps, Origin, SinkCaps, SourceCaps, SourceTopics, Task,
};
use weida_engine::config::{BrokerConfig, Diagnostics, Empty, Time};
use weida_engine::{
    AckAction, Adapter, ComponentContext, ConnectionState, DeliveryId, DropCause, Envelope,
    Outcome, ReservedNames, Route, SinkHandle, SourceHandle, Topic, TopicSyntax,
};
use weida_net::{
    BrokerUrl, Connector, Disconnect, DisconnectKind, OpenConnection, ServerPool, UrlSyntax,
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
            ends.push(End::Sink(
                sink.spec.sink_route().into(),
                cx.sink(&sink.spec.route.id)?,
            ));
        }
        let broker = spec.instance().common.clone();
        let urls = broker.url.iter().map(|url| URLS.parse(url));
        let pool = ServerPool::new(urls.collect::<Result<_, _>>()?, broker.reconnect.into());
        let task = Task::new(|shutdown| async move {
            let connections = ends.into_iter().map(async |end| {
                let mut client = Client {
                    broker: &broker,
                    end,
                    in_flight: None,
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
    /// The message that the server has not confirmed yet.
    in_flight: Option<DeliveryId>,
}

enum End {
    Source(String, SourceHandle),
    Sink(Box<Route>, SinkHandle),
}

type Connection = BufReader<weida_net::Stream>;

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

    async fn serve(&mut self, mut connection: Connection, link: OpenConnection<'_>) -> Disconnect {
        self.end.set_state(ConnectionState::Connected);
        let transfer = async {
            match &mut self.end {
                End::Source(queue, source) => consume(&mut connection, queue, source).await,
                End::Sink(route, sink) => {
                    produce(&mut connection, route, sink, &mut self.in_flight).await
                }
            }
        };
        tokio::select! {
            Err(error) = transfer => {
                Disconnect::new(DisconnectKind::Lost, "the connection was lost").with_detail(error)
            }
            () = link.status.reconnect_requested() => Disconnect::REQUESTED,
            () = link.shutdown.cancelled() => Disconnect::SHUTDOWN,
        }
    }

    fn disconnected(&mut self, url: &BrokerUrl, disconnect: &Disconnect) {
        match &mut self.end {
            // The server redelivers what was not acknowledged.
            End::Source(_, source) => source.reset(),
            // The server may or may not have the message. The route sends it again.
            End::Sink(_, sink) => {
                sink.complete(self.in_flight.take().map(|id| (id, Outcome::Indeterminate)))
            }
        }
        self.end.set_state(disconnect.route_state(url));
    }
}

impl End {
    fn set_state(&self, state: ConnectionState) {
        match self {
            Self::Source(_, source) => source.set_state(state),
            Self::Sink(_, sink) => sink.set_state(state),
        }
    }
}

async fn consume(
    server: &mut Connection,
    queue: &str,
    source: &mut SourceHandle,
) -> io::Result<()> {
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

async fn produce(
    server: &mut Connection,
    route: &Route,
    sink: &mut SinkHandle,
    in_flight: &mut Option<DeliveryId>,
) -> io::Result<()> {
    let mut batch = Vec::new();
    while sink.recv_many(&mut batch, 1).await.is_some() {
        for delivery in batch.drain(..) {
            let id = delivery.id;
            let payload = &delivery.envelope.payload;
            match route.destination_name(&delivery.envelope, &ReservedNames::NONE) {
                Err(error) => sink.fail(id, Outcome::Dropped(error.cause), error.reason),
                Ok(_) if payload.contains(&b'\n') => {
                    sink.fail(
                        id,
                        Outcome::Dropped(DropCause::BadPayload),
                        "the payload has a line break",
                    );
                }
                Ok(queue) => {
                    *in_flight = Some(id);
                    command(server, &[b"PUT ", queue.as_bytes(), b" ", payload]).await?;
                    *in_flight = None;
                    sink.complete([(id, Outcome::Receipt)]);
                }
            }
        }
    }
    Ok(())
}

/// Sends one line and returns the server's response.
async fn command(server: &mut Connection, parts: &[&[u8]]) -> io::Result<Vec<u8>> {
    server
        .write_all(&[&parts.concat()[..], b"\n"].concat())
        .await?;
    server.flush().await?;
    let mut line = Vec::new();
    server.take(MAX_LINE).read_until(b'\n', &mut line).await?;
    match line.pop() {
        Some(b'\n') => Ok(line),
        _ => Err(io::ErrorKind::UnexpectedEof.into()),
    }
}
