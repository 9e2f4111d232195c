//! The HTTP producer and consumer of the fault tests.

use std::convert::Infallible;
use std::net::SocketAddr;

use bytes::Bytes;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use http_body_util::{BodyExt, Empty, Full};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use crate::faults::TestResult;
use crate::faults::flow::{Flows, MessageSeries};
use crate::faults::producer::next_burst;

/// The `Authorization` field for [`LOGIN`](crate::faults::producer::LOGIN). An anonymous listener ignores
/// it.
const BASIC: &str = "Basic Y2xpZW50OmEtcGFzc3dvcmQtZm9yLXRlc3Rz";

pub(crate) async fn post(listener: SocketAddr, path: &str, flow: &MessageSeries) -> TestResult {
    // The wait for a burst can outlast the time that the listener allows for the first request.
    let mut burst = next_burst(flow).await;
    let stream = TokioIo::new(TcpStream::connect(listener).await?);
    let (mut sender, driver) = hyper::client::conn::http1::handshake(stream).await?;
    let mut tasks = JoinSet::new();
    tasks.spawn(driver);
    loop {
        for payload in burst {
            let request = Request::post(path).header("authorization", BASIC);
            sender.ready().await?;
            let response = sender
                .send_request(request.body(Full::<Bytes>::from(payload))?)
                .await?;
            if response.status() == StatusCode::GATEWAY_TIMEOUT {
                let mut record = flow.record();
                let number = record.acknowledged;
                record.resent.insert(number);
            }
            if !response.status().is_success() {
                return Err(response.status().to_string().into());
            }
            response.into_body().collect().await?;
            flow.acknowledge();
        }
        burst = next_burst(flow).await;
    }
}

/// Answers each `GET` with the next message of `flow`.
pub(crate) async fn answer_polls(address: SocketAddr, flow: &MessageSeries) -> TestResult {
    let listener = TcpListener::bind(address).await?;
    let service = service_fn(|request: Request<Incoming>| {
        let mut payload = String::new();
        if request.method() == Method::GET {
            payload = flow.unacknowledged(1).concat();
            flow.acknowledge();
        }
        std::future::ready(Ok::<_, Infallible>(Response::new(Full::<Bytes>::from(
            payload,
        ))))
    });
    let http = hyper::server::conn::http1::Builder::new();
    let mut connections = FuturesUnordered::new();
    loop {
        tokio::select! {
            accepted = listener.accept() => {
                connections.push(http.serve_connection(TokioIo::new(accepted?.0), service));
            }
            Some(_) = connections.next() => {}
        }
    }
}

/// Answers each request with its own body.
pub(crate) async fn echo(address: SocketAddr) -> TestResult {
    let listener = TcpListener::bind(address).await?;
    let service = service_fn(|request: Request<Incoming>| async {
        let payload = request.into_body().collect().await?.to_bytes();
        Ok::<_, hyper::Error>(Response::new(Full::new(payload)))
    });
    let mut connections = JoinSet::new();
    loop {
        let stream = TokioIo::new(listener.accept().await?.0);
        while connections.try_join_next().is_some() {}
        connections
            .spawn(hyper::server::conn::http1::Builder::new().serve_connection(stream, service));
    }
}

pub(crate) async fn serve(address: SocketAddr, flows: &Flows) -> TestResult {
    let listener = TcpListener::bind(address).await?;
    let mut connections = JoinSet::new();
    loop {
        let stream = TokioIo::new(listener.accept().await?.0);
        let flows = flows.clone();
        let service = service_fn(move |request: Request<Incoming>| {
            let flows = flows.clone();
            let (head, body) = request.into_parts();
            async move {
                let payload = body.collect().await?.to_bytes();
                if head.method == Method::POST {
                    flows.record_arrival(&payload);
                }
                Ok::<_, hyper::Error>(Response::new(Empty::<Bytes>::new()))
            }
        });
        while connections.try_join_next().is_some() {}
        connections
            .spawn(hyper::server::conn::http1::Builder::new().serve_connection(stream, service));
    }
}
