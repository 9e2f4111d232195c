//! A client of an HTTP listener, and a webhook.

use std::net::SocketAddr;

use hyper::{Method, Request};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use weida_testkit::free_address;

use super::{
    CORRELATION, DELETION, EXPIRY, Message, Peer, Places, Plan, REPLY_TO, Side, TIME, broker,
    decode, encode, listener,
};
use crate::http::harness::serve;

const CONTENT_TYPE: &str = "header `content-type`";
pub(super) const PLACES: Places = [DELETION, REPLY_TO, CORRELATION, CONTENT_TYPE, EXPIRY, TIME];

pub(super) async fn peer(plan: Plan<'_>) -> Peer<'_> {
    let source = free_address();
    let keys = format!("protocol = 'http'\nbind = '{source}'");
    let (arrived, mut inbox) = mpsc::channel(plan.expected());
    let respond = move |request: Request<String>| {
        if request.method() == Method::POST {
            arrived.try_send(read(&request)).unwrap();
        }
        (200, String::new())
    };
    let (hook, server) = serve(None, respond).await;
    let url = format!("http://{hook}");
    Peer {
        source: Side::new(
            listener("web", &keys, "publish = ['#']"),
            &plan.sources,
            |route| format!("listener = 'web', topic = '{route}'"),
        ),
        destination: Side::new(broker("hook", &url), &plan.destinations, |_| {
            "broker = 'hook', path = '/in'".to_owned()
        }),
        exchange: Box::pin(async move {
            let _server = server;
            plan.wait_for_routes().await;
            for message in &plan.outgoing {
                post(source, message).await;
            }
            let mut received = Vec::new();
            while received.len() < plan.expected() {
                received.extend(inbox.recv().await);
            }
            received
        }),
    }
}

async fn post(server: SocketAddr, message: &Message) {
    let mut head = format!("POST /{} HTTP/1.0\r\nHost: {server}\r\n", message.route());
    for (name, value) in message.headers() {
        head += &format!("{name}: {}\r\n", encode(value));
    }
    head += &format!("Content-Length: {}\r\n\r\n", message.payload.len());
    let request = [head.as_bytes(), &message.payload].concat();
    let mut stream = TcpStream::connect(server).await.unwrap();
    stream.write_all(&request).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    assert!(response["HTTP/1.0 ".len()..].starts_with('2'), "{response}");
}

fn read(request: &Request<String>) -> Message {
    let mut message = Message::new(request.body().as_bytes());
    for (name, value) in request.headers() {
        message.set_header(name.as_str(), decode(value.to_str().unwrap()));
    }
    message
}
