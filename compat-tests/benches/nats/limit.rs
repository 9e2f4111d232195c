//! What no gateway on these two libraries can pass by much: a loop in the load generator's own process that takes a message from the one and
//! gives it to the other. No route, no name, no counter, no deadline; no header but the id by which a stream knows a repetition.

use async_nats::{Client, HeaderMap};
use futures_util::{StreamExt as _, stream};
use tokio::task::JoinSet;
use weida::{Puller, Pusher, Runtime, Trust};
use weida_testkit::load::Length;

use super::ends::{self, PAYLOAD_BYTES, Receiver, SUBJECT};
use super::streams::{self, IN_FLIGHT};

/// Both weida ends of a case.
struct Pair {
    listener: weida::Listener,
    url: String,
    dials: Runtime,
    _bound: (weida::Binding, Runtime),
}

impl Pair {
    async fn new() -> Self {
        let binds = ends::runtime();
        let (listener, binding, url) = ends::bind(&binds).await;
        Self {
            listener,
            url,
            dials: ends::runtime(),
            _bound: (binding, binds),
        }
    }

    async fn pipe(&self) -> (Pusher, Puller) {
        let puller = self.listener.puller("/bench").unwrap();
        let pusher = self.dials.pusher(Trust::by_address());
        pusher.connect(&self.url).await.unwrap();
        (pusher, puller)
    }
}

pub(crate) async fn subject_to_weida(length: Length) -> Result<f64, String> {
    let (server, pair) = (ends::server().await, Pair::new().await);
    let publisher = pair.listener.publisher("/bench").unwrap();
    let client = ends::client(&server).await;
    let mut messages = client.subscribe(SUBJECT).await.unwrap();
    let mut relay = JoinSet::new();
    relay.spawn(async move {
        while let Some(message) = messages.next().await
            && publisher.publish(SUBJECT, message.payload).is_ok()
        {}
    });
    let receiver = Receiver::weida(&pair.dials, &pair.url).await;
    ends::copies(ends::client(&server).await, &receiver, length).await
}

pub(crate) async fn weida_to_subject(length: Length) -> Result<f64, String> {
    let (server, pair) = (ends::server().await, Pair::new().await);
    let publisher = pair.listener.publisher("/bench").unwrap();
    let subscriber = pair.dials.subscriber(Trust::by_address());
    subscriber.subscribe("").await.unwrap();
    subscriber.connect(&pair.url).await.unwrap();
    let client = ends::client(&server).await;
    let mut relay = JoinSet::new();
    relay.spawn(async move {
        while let Ok(transfer) = subscriber.recv().await
            && let Ok(payload) = transfer.collect(PAYLOAD_BYTES).await
            && client.publish(SUBJECT, payload.into()).await.is_ok()
        {}
    });
    let reader = ends::client(&server).await;
    ends::copies(publisher, &Receiver::nats(&reader, SUBJECT).await, length).await
}

pub(crate) async fn stream_to_weida(length: Length) -> Result<f64, String> {
    let pair = Pair::new().await;
    let (pusher, puller) = pair.pipe().await;
    let _receiver = Receiver::pulls(puller);
    streams::pulled(length, Some(pusher.into())).await
}

pub(crate) async fn weida_to_stream(length: Length) -> Result<f64, String> {
    let (server, pair) = (ends::server().await, Pair::new().await);
    let client = ends::client(&server).await;
    streams::stream(&client).await;
    let (pusher, puller) = pair.pipe().await;
    let mut tasks = JoinSet::new();
    tasks.spawn(async move { while pusher.send(&[0x77; PAYLOAD_BYTES]).await.is_ok() {} });
    tasks.spawn(store(puller, ends::client(&server).await));
    ends::growth(async || streams::last(&client).await, length).await
}

async fn store(puller: Puller, client: Client) {
    let payloads = stream::unfold(puller, |puller| async {
        let transfer = puller.recv().await.ok()?;
        Some((transfer.collect(PAYLOAD_BYTES).await.ok()?, puller))
    });
    let publishes = payloads.enumerate().map(|(number, payload)| {
        let mut headers = HeaderMap::new();
        headers.insert(async_nats::header::NATS_MESSAGE_ID, number.to_string());
        client.request_with_headers(SUBJECT, headers, payload.into())
    });
    publishes.buffer_unordered(IN_FLIGHT).count().await;
}
