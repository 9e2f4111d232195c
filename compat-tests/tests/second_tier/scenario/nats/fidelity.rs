//! Messages and replies arrive as they would over a leaf node.

use std::collections::BTreeMap;

use async_nats::{HeaderMap, Message, RequestErrorKind, Subscriber};
use bytes::Bytes;
use futures_util::StreamExt;
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;
use proptest::test_runner::{Config, TestRunner};
use serde_json::json;
use tokio::sync::Mutex;
use tokio::time::timeout;
use weida_testkit::{TIMEOUT, is_long};

use super::NatsClient;
use super::sites::{Route, Sites};

const TRACE: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";

const fn requests(from: &'static str, to: &'static str) -> Route {
    Route {
        from,
        to,
        is_request: true,
    }
}

async fn subscribe(client: &NatsClient, subject: &str) -> Subscriber {
    let subscriber = client.0.subscribe(subject.to_owned()).await.unwrap();
    client.api_request("INFO", json!({})).await;
    subscriber
}

async fn next(subscriber: &mut Subscriber) -> Message {
    timeout(TIMEOUT, subscriber.next()).await.unwrap().unwrap()
}

fn header_map<'a>(headers: impl IntoIterator<Item = (&'a str, &'a str)>) -> HeaderMap {
    let mut map = HeaderMap::new();
    for (name, value) in headers {
        map.append(name, value);
    }
    map
}

/// Returns the payload and the headers, without those that gateways add.
fn content(message: &Message) -> (Bytes, BTreeMap<String, Vec<String>>) {
    let headers = message.headers.iter().flat_map(HeaderMap::iter);
    let headers = headers.map(|(name, values)| {
        (
            name.to_string(),
            values.iter().map(ToString::to_string).collect(),
        )
    });
    let headers = headers.filter(|(name, _): &(String, _)| !name.starts_with("Weida-"));
    (message.payload.clone(), headers.collect())
}

#[tokio::test(flavor = "multi_thread")]
async fn errors_and_several_replies_reach_the_requester() {
    let sites = Sites::start().await;
    let near = &sites.near.0;
    let far = &sites.far.0;
    let routes = [requests("subject = 'orders.>'", "reply = 'many'")];
    for gateways in [1, 2] {
        let _gateways = match gateways {
            1 => sites.one_gateway(&routes, "").await,
            _ => sites.two_gateways(&routes).await,
        };
        let error = near.request("orders.none", Bytes::new()).await.unwrap_err();
        assert_eq!(error.kind(), RequestErrorKind::NoResponders);

        let mut service = subscribe(&sites.far, "orders.get").await;
        let mut replies = subscribe(&sites.near, "inbox").await;
        near.publish_with_reply("orders.get", "inbox", Bytes::new())
            .await
            .unwrap();
        let inbox = next(&mut service).await.reply.unwrap();
        let mut direct = subscribe(&sites.far, &inbox).await;
        // Each reply arrives before the next one is sent.
        for code in 400..430 {
            let code = code.to_string();
            let headers = [
                ("Nats-Service-Error-Code", &*code),
                ("Nats-Service-Error", "no order"),
            ];
            let sent = far.publish_with_headers(inbox.clone(), header_map(headers), "{}".into());
            sent.await.unwrap();
            assert_eq!(
                content(&next(&mut replies).await),
                content(&next(&mut direct).await)
            );
        }
    }
}

fn subjects() -> impl Strategy<Value = String> {
    let odd = select(
        &[
            "%", "%%", "%2E", "%2e", "%20", "%25", "%2A", "#", "+", "a*", "$x", "/",
        ][..],
    );
    let token = prop_oneof![
        4 => odd.prop_map(str::to_owned),
        4 => "[!-)+\\-/-=?-~\u{e4}\u{4e16}]{1,8}",
        1 => "[a-z]{300}",
    ];
    vec(token, 1..5).prop_map(|tokens| tokens.join("."))
}

fn headers() -> impl Strategy<Value = Vec<(String, String)>> {
    const NAMES: &[&str] = &[
        "site",
        "Site",
        "SITE",
        "Content-Type",
        "content-type",
        "traceparent",
        "Traceparent",
        "tracestate",
        "Nats-Msg-Id",
        "message-id",
        "Nats-Service-Error",
        "Nats-Service-Error-Code",
        "Nats-Stream",
        "nats-custom",
        "KV-Operation",
        "revision",
    ];
    let name = prop_oneof![4 => select(NAMES).prop_map(str::to_owned), 1 => "[!-9;-~]{1,4}"];
    let value = prop_oneof![
        4 => select(&["", "7", "404", TRACE][..]).prop_map(str::to_owned),
        4 => "[ -~\u{e4}\u{4e16}]{0,12}",
        1 => "[a-z]{600}",
    ];
    let header = (name, value);
    prop_oneof![4 => vec(header.clone(), 0..8), 1 => vec(header, 30..40)]
}

/// Sends each message one way and as a request, and sends it back as the reply.
#[test]
fn arbitrary_messages_cross_two_gateways_unchanged() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let (sites, _gateways, subscribers) = runtime.block_on(async {
        let sites = Sites::start().await;
        let one_way = Route {
            from: "subject = 'tell.>'",
            to: "subject = '{topic}'",
            is_request: false,
        };
        let routes = [
            one_way,
            requests("subject = 'ask.>'", "subject = '{topic}'"),
        ];
        let gateways = sites.two_gateways(&routes).await;
        let subscribers = [
            subscribe(&sites.near, "tell.>").await,
            subscribe(&sites.near, "inbox").await,
            subscribe(&sites.far, "tell.>").await,
            subscribe(&sites.far, "ask.>").await,
        ];
        (sites, gateways, Mutex::new(subscribers))
    });
    let near = &sites.near.0;
    let far = &sites.far.0;
    let compare = async |subject: String, headers: HeaderMap, payload: Bytes| {
        let [direct, replies, told, asked] = &mut *subscribers.lock().await;
        let tell = format!("tell.{subject}");
        let ask = format!("ask.{subject}");
        near.publish_with_headers(tell.clone(), headers.clone(), payload.clone())
            .await?;
        near.publish_with_reply_and_headers(ask.clone(), "inbox", headers.clone(), payload.clone())
            .await?;
        let expected = next(direct).await;
        let message = next(told).await;
        let request = next(asked).await;
        far.publish_with_headers(request.reply.clone().unwrap(), headers, payload)
            .await?;
        let reply = next(replies).await;
        prop_assert_eq!(
            [message.subject.as_str(), request.subject.as_str()],
            [tell.as_str(), ask.as_str()]
        );
        for (kind, received) in [("message", message), ("request", request), ("reply", reply)] {
            prop_assert_eq!(content(&received), content(&expected), "{}", kind);
        }
        Ok::<(), TestCaseError>(())
    };
    let config = Config {
        cases: if is_long() { 5000 } else { 500 },
        max_shrink_time: 20_000,
        failure_persistence: None,
        ..Config::default()
    };
    let messages = (subjects(), headers(), vec(any::<u8>(), 0..200));
    let result = TestRunner::new(config).run(&messages, |(subject, headers, payload)| {
        let headers = header_map(headers.iter().map(|(name, value)| (&**name, &**value)));
        runtime.block_on(compare(subject, headers, payload.into()))
    });
    result.unwrap();
}
