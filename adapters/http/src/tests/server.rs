//! A scripted HTTP server, and a route that sends to it.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use flate2::read::GzDecoder;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use weida_engine::engine::{DeadLetterTarget, RequestSettings, RouteSettings};
use weida_engine::{
    DropCause, Envelope, MemoryRouteTable, Outcome, ResponseEvaluator, ResponseStatus,
    SourceHandle, Topic,
};

use super::{TIMEOUT, TOPICS, component, route_end, sink_caps, start};
use crate::adapter::HttpBroker;

/// A request or response with a `Content-Length`.
#[derive(Debug)]
pub(super) struct HttpMessage {
    pub(super) line: String,
    fields: Vec<(String, String)>,
    pub(super) body: String,
}

impl HttpMessage {
    /// Returns `None` at the end of the stream.
    pub(super) async fn read(stream: &mut BufReader<impl AsyncRead + Unpin>) -> Option<Self> {
        let mut lines = stream.lines();
        let mut message = Self {
            line: lines.next_line().await.ok()??,
            fields: Vec::new(),
            body: String::new(),
        };
        while let Some((name, value)) = lines.next_line().await.ok()??.split_once(": ") {
            message.fields.push((name.to_lowercase(), value.to_owned()));
        }
        let length = message
            .get("content-length")
            .map_or(0, |n| n.parse().unwrap());
        let mut body = Vec::new();
        stream.take(length).read_to_end(&mut body).await.ok()?;
        message.body = match message.get("content-encoding") {
            Some("gzip") => std::io::read_to_string(GzDecoder::new(&*body)).unwrap(),
            _ => String::from_utf8(body).unwrap(),
        };
        Some(message)
    }

    pub(super) fn get(&self, name: &str) -> Option<&str> {
        let found = self.fields.iter().find(|(other, _)| other == name);
        found.map(|(_, value)| &**value)
    }
}

/// A request that waits for its response. Dropping it closes the connection.
#[derive(Debug)]
pub(super) struct Received {
    message: HttpMessage,
    pub(super) peer: SocketAddr,
    response: oneshot::Sender<String>,
}

impl std::ops::Deref for Received {
    type Target = HttpMessage;

    fn deref(&self) -> &HttpMessage {
        &self.message
    }
}

impl Received {
    /// Responds with a status code, optionally followed by fields, and without a body.
    pub(super) fn respond(self, head: &str) {
        let (status, fields) = head.split_at(3);
        self.write(&format!(
            "HTTP/1.1 {status} X{fields}\r\ncontent-length: 0\r\n\r\n"
        ));
    }

    pub(super) fn respond_with(self, status: u16, body: &str) {
        let length = body.len();
        self.write(&format!(
            "HTTP/1.1 {status} X\r\ncontent-length: {length}\r\n\r\n{body}"
        ));
    }

    pub(super) fn write(self, response: &str) {
        self.response.send(response.to_owned()).unwrap();
    }
}

async fn serve(stream: TcpStream, requests: mpsc::Sender<Received>) -> Option<()> {
    let peer = stream.peer_addr().ok()?;
    let mut stream = BufReader::new(stream);
    loop {
        let message = HttpMessage::read(&mut stream).await?;
        let (response, text) = oneshot::channel();
        requests
            .send(Received {
                message,
                peer,
                response,
            })
            .await
            .ok()?;
        let text = text.await.ok()?;
        stream.write_all(text.as_bytes()).await.ok()?;
        if text.contains("x-hang-up") {
            return None;
        }
    }
}

pub(super) fn message(topic: &str, payload: &str) -> Envelope {
    Envelope::new(
        Topic::new(&TOPICS, topic),
        payload.to_owned().into(),
        Instant::now(),
    )
}

/// Takes the place of `to.outcome`. Each line of a response has a status code and an error.
#[derive(Debug, PartialEq)]
struct StatusPerLine;

impl ResponseEvaluator for StatusPerLine {
    fn evaluate(&self, _: u16, body: &[u8], _: usize) -> Vec<ResponseStatus> {
        let result = |line: &str| ResponseStatus {
            code: line[..3].parse().unwrap(),
            error: line[3..].trim().to_owned(),
        };
        str::from_utf8(body).unwrap().lines().map(result).collect()
    }
}

/// The route `r` with the server that it sends to.
pub(super) struct Webhook {
    pub(super) table: MemoryRouteTable,
    pub(super) address: SocketAddr,
    source: SourceHandle,
    requests: mpsc::Receiver<Received>,
    _tasks: JoinSet<()>,
}

impl Webhook {
    pub(super) async fn start(to: &str) -> Self {
        Self::with_broker("url = 'http://ADDRESS'", to).await
    }

    pub(super) async fn with_broker(broker: &str, to: &str) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let mut spec = component::<HttpBroker>(&broker.replace("ADDRESS", &address.to_string()));
        let is_request = to.contains("reply");
        spec.sinks = vec![route_end("r", to, sink_caps(&spec, to).0, is_request)];
        if to.contains("outcome") {
            let route = &mut Arc::get_mut(&mut spec.sinks[0].spec).unwrap().route;
            route.response_evaluator = Some(Arc::new(StatusPerLine));
        }
        if to.contains("# timer") {
            let settings = &mut Arc::get_mut(&mut spec.sinks[0].spec).unwrap().settings;
            settings.tick_period = Some(Duration::from_secs(60));
        }
        let table = MemoryRouteTable::new();
        let max_in_flight = spec.sinks[0].spec.sink.max_in_flight;
        let settings = RouteSettings {
            max_in_flight: max_in_flight.unwrap_or_else(|| RouteSettings::default().max_in_flight),
            dead_letter: DeadLetterTarget::Store,
            backoff: (Duration::from_millis(1), Duration::from_millis(5)),
            requests: is_request.then_some(RequestSettings {
                timeout: TIMEOUT,
                idempotent: false,
                attempt_timeout: None,
                keeps_rejected: false,
            }),
            ..RouteSettings::default()
        };
        if to.contains("# second route") {
            let end = route_end("second", to, sink_caps(&spec, to).0, is_request);
            spec.sinks.push(end);
            table.add_route("second", settings.clone());
        }
        table.add_route("r", settings);
        let cx = table.context();
        let source = cx.source(&"r".into()).unwrap();
        let (_connections, mut tasks) = start(&spec, cx).await;
        let (sender, requests) = mpsc::channel(1024);
        tasks.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((stream, _)) = listener.accept().await {
                connections.spawn(serve(stream, sender.clone()));
            }
        });
        Self {
            table,
            address,
            source,
            requests,
            _tasks: tasks,
        }
    }

    /// Puts messages into the route, all at once.
    pub(super) async fn send_all(&mut self, messages: impl IntoIterator<Item = Envelope>) {
        messages
            .into_iter()
            .for_each(|message| self.source.push(None, message));
        self.source.acks(&mut Vec::new()).await;
    }

    pub(super) async fn send(&mut self, topic: &str, payloads: &[&str]) {
        self.send_all(payloads.iter().map(|payload| message(topic, payload)))
            .await;
    }

    /// Sends a message, gives `response` to its request, and returns the outcome.
    pub(super) async fn exchange(&mut self, message: Envelope, response: &str) -> Outcome {
        self.source.push(Some(0), message);
        let outcome = async {
            let mut acks = Vec::new();
            while acks.is_empty() {
                self.source.acks(&mut acks).await;
            }
            acks.remove(0).outcome
        };
        let respond = async { self.requests.recv().await.unwrap().write(response) };
        timeout(TIMEOUT, async { tokio::join!(outcome, respond).0 })
            .await
            .unwrap()
    }

    pub(super) async fn next(&mut self) -> Received {
        loop {
            let request = timeout(TIMEOUT, self.requests.recv())
                .await
                .unwrap()
                .unwrap();
            // After repeated failures, the client examines the port with other requests.
            if request.message.line.contains(" HTTP/1.1") {
                return request;
            }
        }
    }

    /// Waits for a request with this body.
    pub(super) async fn expect(&mut self, body: &str) -> Received {
        let request = self.next().await;
        assert_eq!(request.body, body, "{request:?}");
        request
    }

    pub(super) async fn assert_silent(&mut self) {
        let next = timeout(Duration::from_millis(100), self.requests.recv()).await;
        assert!(next.is_err(), "{next:?}");
    }

    pub(super) fn status(&self) -> String {
        self.table
            .route("r")
            .status(Instant::now())
            .reason
            .unwrap_or_default()
            .into()
    }

    /// Waits for `count` dead letters, and returns their payloads and causes.
    pub(super) async fn dead_letters(&self, count: usize) -> Vec<(String, DropCause)> {
        weida_testkit::eventually(|| self.table.dead_letters().len() >= count, TIMEOUT).await;
        let text = |letter: &Envelope| String::from_utf8_lossy(&letter.payload).into_owned();
        let letters = self.table.dead_letters().into_iter();
        letters
            .map(|(letter, cause)| (text(&letter), cause))
            .collect()
    }
}
