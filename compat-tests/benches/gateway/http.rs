//! The request rate of the HTTP destination and of a bare hyper client, both against nginx.

use std::net::SocketAddr;

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::Request;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use weida_compat_tests::bench_gateway;
use weida_testkit::load::RunLength;
use weida_testkit::{Process, Ready, free_address};

use super::client;
use super::peers::{Receiver, TIMEOUT};
use super::publisher::PAYLOAD_BYTES;
use crate::harness::BenchResult;

/// The most unacknowledged publishes.
const WINDOW: u64 = 1000;
/// The publishes per write.
const BURST: u64 = 250;
const PUBACK: u8 = 4;

/// Returns the requests per second over `connections` connections.
pub(crate) async fn rate(
    use_gateway: bool,
    length: RunLength,
    connections: u64,
) -> BenchResult<f64> {
    let folder = tempfile::tempdir()?;
    let address = free_address();
    let config = format!(
        "daemon off; master_process off; pid nginx.pid; error_log stderr; events {{}}
         http {{
             access_log off; keepalive_requests 1000000000;
             client_body_temp_path .; proxy_temp_path .; fastcgi_temp_path .;
             uwsgi_temp_path .; scgi_temp_path .;
             server {{ listen {address}; return 204; }}
         }}"
    );
    std::fs::write(folder.path().join("nginx.conf"), config)?;
    let _nginx = Process::builder("/usr/sbin/nginx")
        .args(["-e", "stderr", "-c", "nginx.conf", "-p"])
        .arg(folder.path())
        .ready(Ready::Port(address))
        .spawn()
        .await?;
    if use_gateway {
        through_gateway(address, length, connections).await
    } else {
        bare(address, length, connections).await
    }
}

fn is_over(length: RunLength, start: Instant, sent: u64) -> bool {
    match length {
        RunLength::Time(time) => start.elapsed() >= time,
        RunLength::Operations(total) => sent >= total,
    }
}

/// Publishes at QoS 1, so that each PUBACK stands for a response.
async fn through_gateway(
    nginx: SocketAddr,
    length: RunLength,
    connections: u64,
) -> BenchResult<f64> {
    let listener = free_address();
    let is_ordered = connections == 1;
    let _gateway = bench_gateway::start(&format!(
        "[[listener]]\nname = 'load'\nprotocol = 'mqtt'\nbind = '{listener}'\n\
         auth = ['anonymous']\nmqtt = {{ group = 'load', receive_maximum = {WINDOW} }}\n\
         [[acl]]\nprincipals = ['anonymous']\nlistener = 'load'\npublish = ['#']\n\
         [[broker]]\nname = 'nginx'\nurl = 'http://{nginx}'\n\
         http = {{ max_connections = {connections} }}\n\
         [[route]]\nname = 'hook'\nfrom = {{ listener = 'load', topic = 'in/#' }}\n\
         to = {{ broker = 'nginx', path = '/ingest', ordered = {is_ordered} }}"
    ))
    .await;
    let (mut publisher, reading) = client::publisher(listener, "in/a").await?;
    let acks = Receiver::new(|acks| client::count_packets(reading, None, PUBACK, acks));
    let start = Instant::now();
    let mut sent = 0;
    while !is_over(length, start, sent) {
        sent += BURST;
        timeout(TIMEOUT, acks.arrived.wait_for(sent.saturating_sub(WINDOW))).await?;
        (0..BURST).for_each(|_| publisher.queue(&[b'x'; PAYLOAD_BYTES], true));
        publisher.flush(true).await?;
    }
    timeout(TIMEOUT, acks.arrived.wait_for(sent)).await?;
    Ok(sent as f64 / start.elapsed().as_secs_f64())
}

async fn bare(nginx: SocketAddr, length: RunLength, connections: u64) -> BenchResult<f64> {
    let mut drivers = JoinSet::new();
    let mut senders = JoinSet::<BenchResult<u64>>::new();
    let start = Instant::now();
    for _ in 0..connections {
        let stream = TcpStream::connect(nginx).await?;
        stream.set_nodelay(true)?;
        let (mut sender, driver) = http1::handshake(TokioIo::new(stream)).await?;
        drivers.spawn(driver);
        senders.spawn(async move {
            let mut sent = 0;
            while !is_over(length, start, sent * connections) {
                let request = Request::post("/ingest")
                    .header("host", "localhost")
                    .header("content-type", "application/octet-stream")
                    .body(Full::new(Bytes::from_static(&[b'x'; PAYLOAD_BYTES])))?;
                sender.ready().await?;
                let response = sender.send_request(request).await?;
                assert_eq!(response.status(), 204);
                response.into_body().collect().await?;
                sent += 1;
            }
            Ok(sent)
        });
    }
    let sent: BenchResult<u64> = senders.join_all().await.into_iter().sum();
    Ok(sent? as f64 / start.elapsed().as_secs_f64())
}
