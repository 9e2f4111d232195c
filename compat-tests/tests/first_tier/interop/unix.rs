//! Interoperability tests over Unix sockets. `server` and `client` are two implementations of the
//! same API.
//!
//! A Unix socket server can send to a client only on a parked connection: an idle socket that the
//! client has opened in advance. See `docs/internals/wire-protocol.md#local-transports`.

use std::path::Path;
use std::time::Duration;

use weida_testkit::{TIMEOUT, wait_for};

use super::{SERVER_IS_OURS, client, server};
use crate::common::interop::named::with_timeout;
use crate::common::interop::{let_sockets_park, test_payload};

/// A server runtime with one socket.
struct Server {
    runtime: server::Runtime,
    listener: server::Listener,
    binding: server::UnixBinding,
}

impl Server {
    fn start(dir: &Path) -> Self {
        let runtime = server::Runtime::new(server::RuntimeConfig::default()).unwrap();
        let listener = runtime.listener();
        let binding = listener.bind_unix(dir.join("w.sock")).unwrap();
        Self {
            runtime,
            listener,
            binding,
        }
    }

    fn url(&self, path: &str) -> String {
        client::UnixAddr {
            socket: self.binding.path().to_str().unwrap().to_owned(),
            path: path.to_owned(),
        }
        .to_string()
    }
}

fn client_runtime() -> client::Runtime {
    let mut config = client::RuntimeConfig::default();
    config.reconnect.initial = Duration::from_millis(20);
    client::Runtime::new(config).unwrap()
}

fn trust() -> client::Trust {
    client::Trust::by_address()
}

async fn echo(replier: server::Replier) {
    let mut running = tokio::task::JoinSet::new();
    loop {
        let Ok(mut request) = replier.accept().await else {
            return;
        };
        running.spawn(async move {
            let mut meta = server::TransferMeta::default();
            if let Some(topic) = request.meta().topic.clone() {
                meta = meta.with_topic(topic);
            }
            let mut body = request.take_body();
            let mut reply = request.reply(meta).await.unwrap();
            tokio::io::copy(&mut body, &mut reply).await.unwrap();
            drop(reply.finish().unwrap());
        });
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_of_any_size_are_echoed() {
    // With other tests, its sockets could exceed the limit on open files.
    if !weida_testkit::in_own_process() {
        return;
    }
    let dir = weida_testkit::private_dir();
    let server = Server::start(dir.path());
    let _serving =
        tokio::task::JoinSet::from_iter([echo(server.listener.replier("/echo").unwrap())]);
    let client = client_runtime();
    let requester = client.requester(trust());
    with_timeout("connect", requester.connect(&server.url("/echo")))
        .await
        .unwrap();
    for len in [0, 1, 64, 16_383, 65_536, 1_048_576] {
        let body = test_payload(len);
        let meta = client::TransferMeta::default().with_topic("a.k");
        // Read the reply concurrently, or a large request would deadlock.
        let (mut request, reply) = with_timeout("open", requester.open(meta)).await.unwrap();
        let send = async {
            with_timeout("write", request.write_all(&body))
                .await
                .unwrap();
            drop(request.finish().unwrap());
        };
        let receive = async {
            let reply = with_timeout("reply", reply.recv()).await.unwrap();
            assert_eq!(reply.meta().topic.as_deref(), Some("a.k"));
            with_timeout("body", reply.collect(2 << 20)).await.unwrap()
        };
        let ((), echoed) = tokio::join!(send, receive);
        assert!(echoed == body, "{len} bytes came back changed");
    }
    let requests = tokio::task::JoinSet::from_iter((0..100u32).map(|n| {
        let runtime = client.clone();
        let url = server.url("/echo");
        async move {
            let requester = runtime.requester(trust());
            requester.connect(&url).await.unwrap();
            let reply = requester.request(&n.to_be_bytes()).await.unwrap();
            assert_eq!(reply.collect(4).await.unwrap(), n.to_be_bytes());
        }
    }));
    assert_eq!(
        with_timeout("hundred requests", requests.join_all())
            .await
            .len(),
        100
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn each_rejection_maps_to_its_error() {
    let dir = weida_testkit::private_dir();
    let server = Server::start(dir.path());
    let replier = server.listener.replier("/x").unwrap();
    let _puller = server.listener.puller("/pull").unwrap();
    let _publisher = server.listener.publisher("/pub").unwrap();
    let client = client_runtime();
    let requester = client.requester(trust());
    with_timeout("connect", requester.connect(&server.url("/x")))
        .await
        .unwrap();
    for (code, expected) in [
        (server::ErrorCode::Rejected, client::Error::Rejected),
        (server::ErrorCode::NoReply, client::Error::NoReply),
        (
            server::ErrorCode::UnknownEndpoint,
            client::Error::UnknownEndpoint,
        ),
    ] {
        let (result, ()) = tokio::join!(with_timeout("refusal", requester.request(b"?")), async {
            with_timeout("accept", replier.accept())
                .await
                .unwrap()
                .refuse(code)
                .await;
        });
        assert_eq!(
            result.map(drop).unwrap_err().to_string(),
            expected.to_string()
        );
    }
    let (result, ()) = tokio::join!(with_timeout("no reply", requester.request(b"?")), async {
        drop(with_timeout("accept", replier.accept()).await.unwrap());
    });
    assert!(matches!(
        result.map(drop).unwrap_err(),
        client::Error::NoReply
    ));
    // The alpha.11 server sends only a RESET in these cases.
    let or_canceled = |ours| {
        if SERVER_IS_OURS {
            ours
        } else {
            client::Error::Canceled
        }
    };
    for (path, expected) in [
        ("/nope", or_canceled(client::Error::UnknownEndpoint)),
        ("/pub", or_canceled(client::Error::Unsupported)),
        ("/pull", client::Error::Canceled),
    ] {
        let requester = client.requester(trust());
        with_timeout("connect", requester.connect(&server.url(path)))
            .await
            .unwrap();
        let error = with_timeout("refusal", requester.request(b"?"))
            .await
            .map(drop)
            .unwrap_err();
        assert_eq!(error.to_string(), expected.to_string(), "{path}");
        assert_eq!(
            requester.peer_count(),
            1,
            "a rejection keeps the connection open"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn pushes_arrive_once_with_the_senders_identity() {
    // With other tests, its sockets could exceed the limit on open files.
    if !weida_testkit::in_own_process() {
        return;
    }
    let dir = weida_testkit::private_dir();
    let server = Server::start(dir.path());
    let puller = server.listener.puller("/jobs").unwrap();
    let client = client_runtime();
    let pusher = client.pusher(trust());
    with_timeout("connect", pusher.connect(&server.url("/jobs")))
        .await
        .unwrap();
    let meta = client::TransferMeta::default()
        .with_topic("a.b")
        .with_content_type("x/y");
    with_timeout("push", pusher.send_with(meta, b"job"))
        .await
        .unwrap();
    let job = with_timeout("job", puller.recv()).await.unwrap();
    assert_eq!(job.meta().topic.as_deref(), Some("a.b"));
    assert_eq!(job.meta().content_type.as_deref(), Some("x/y"));
    let principal = job
        .meta()
        .peer
        .as_ref()
        .and_then(|peer| peer.local())
        .unwrap();
    assert_eq!(principal.pid, Some(std::process::id()));
    assert_eq!(job.collect(8).await.unwrap(), b"job");

    const MESSAGES: u32 = 1000;
    let send = async {
        for n in 0..MESSAGES {
            with_timeout("push", pusher.send(&n.to_be_bytes()))
                .await
                .unwrap();
        }
    };
    let receive = async {
        let mut seen = vec![false; MESSAGES as usize];
        for _ in 0..MESSAGES {
            let job = with_timeout("job", puller.recv()).await.unwrap();
            let body = with_timeout("body", job.collect(4)).await.unwrap();
            let n = u32::from_be_bytes(body.try_into().unwrap()) as usize;
            assert!(!std::mem::replace(&mut seen[n], true), "{n} arrived twice");
        }
    };
    tokio::join!(send, receive);

    let body = test_payload(5_000_000);
    let send = async {
        let mut push = with_timeout("open", pusher.open(client::TransferMeta::default()))
            .await
            .unwrap();
        with_timeout("write", push.write_all(&body)).await.unwrap();
        with_timeout("receipt", push.finish().unwrap().delivered())
            .await
            .unwrap();
    };
    let receive = async {
        with_timeout(
            "large",
            with_timeout("job", puller.recv())
                .await
                .unwrap()
                .collect(6_000_000),
        )
        .await
    };
    let ((), received) = tokio::join!(send, receive);
    assert!(received.unwrap() == body);
}

#[tokio::test(flavor = "multi_thread")]
async fn canceled_push_fails_the_reader() {
    let dir = weida_testkit::private_dir();
    let server = Server::start(dir.path());
    let puller = server.listener.puller("/jobs").unwrap();
    let client = client_runtime();
    let pusher = client.pusher(trust());
    with_timeout("connect", pusher.connect(&server.url("/jobs")))
        .await
        .unwrap();
    for len in [0, 100, 100_000] {
        let mut push = with_timeout("open", pusher.open(client::TransferMeta::default()))
            .await
            .unwrap();
        with_timeout("write", push.write_all(&test_payload(len)))
            .await
            .unwrap();
        let job = with_timeout("job", puller.recv()).await.unwrap();
        push.cancel();
        assert!(
            with_timeout("end", job.collect(1 << 20)).await.is_err(),
            "{len}"
        );
    }
    with_timeout("push", pusher.send(b"next")).await.unwrap();
    let next = with_timeout("job", puller.recv()).await.unwrap();
    assert_eq!(next.collect(8).await.unwrap(), b"next");
}

#[tokio::test(flavor = "multi_thread")]
async fn pushes_are_delivered_after_the_pusher_exits() {
    // With other tests, its sockets could exceed the limit on open files.
    if !weida_testkit::in_own_process() {
        return;
    }
    let dir = weida_testkit::private_dir();
    let server = Server::start(dir.path());
    let puller = server.listener.puller("/jobs").unwrap();
    let client = client_runtime();
    let pusher = client.pusher(trust());
    with_timeout("connect", pusher.connect(&server.url("/jobs")))
        .await
        .unwrap();
    for n in 0..100u8 {
        with_timeout("push", pusher.send(&[n])).await.unwrap();
    }
    let drained = with_timeout("drain", client.drain(TIMEOUT)).await;
    assert_eq!(drained.outstanding, 0);
    let mut seen = Vec::new();
    for _ in 0..100 {
        let job = with_timeout("job", puller.recv()).await.unwrap();
        seen.extend(with_timeout("body", job.collect(1)).await.unwrap());
    }
    seen.sort_unstable();
    assert_eq!(seen, (0..100).collect::<Vec<u8>>());
}

/// Publishes until a copy arrives. A copy is dropped if no connection is parked, and alpha.11 may
/// still count it as sent.
async fn publish_until_received(
    publisher: &server::Publisher,
    subscriber: &client::Subscriber,
    topic: &str,
    body: &[u8],
) {
    const RETRY_AFTER: Duration = Duration::from_millis(200);
    let receiving = async {
        loop {
            publisher.publish(topic, body.to_vec()).unwrap();
            while let Ok(copy) = tokio::time::timeout(RETRY_AFTER, subscriber.recv()).await {
                let copy = copy.unwrap();
                let received_topic = copy.meta().topic.clone();
                // Skip delayed copies of earlier messages.
                if copy.collect(1 << 20).await.unwrap() == body {
                    assert_eq!(received_topic.as_deref(), Some(topic));
                    return;
                }
            }
        }
    };
    with_timeout("copy", receiving).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn messages_are_delivered_by_filter() {
    let dir = weida_testkit::private_dir();
    let server = Server::start(dir.path());
    let client = client_runtime();
    let subscriber = client.subscriber(trust());
    subscriber.subscribe("a.*").await.unwrap();
    with_timeout("connect", subscriber.connect(&server.url("/md")))
        .await
        .unwrap();
    let publisher = server.listener.publisher("/md").unwrap();
    wait_for("the filter", || publisher.filter_count() == 1).await;
    with_timeout("subscribe", subscriber.subscribe("#"))
        .await
        .unwrap();
    wait_for("both filters", || publisher.filter_count() == 2).await;
    for n in 0..50u8 {
        publish_until_received(&publisher, &subscriber, "a.b", &[n]).await;
    }
    with_timeout("unsubscribe", subscriber.unsubscribe("#"))
        .await
        .unwrap();
    wait_for("one filter", || publisher.filter_count() == 1).await;
    assert_eq!(publisher.publish("c", "no").unwrap(), 0);
    publish_until_received(&publisher, &subscriber, "a.c", &test_payload(500_000)).await;
    // Drop the subscriber too, because alpha.11 keeps its sockets open until then.
    with_timeout("shutdown", client.shutdown()).await;
    drop(subscriber);
    wait_for("no filter", || publisher.filter_count() == 0).await;
}

#[tokio::test]
async fn client_reconnects_after_a_restart() {
    let dir = weida_testkit::private_dir();
    let server = Server::start(dir.path());
    let first = server.listener.publisher("/md").unwrap();
    let client = client_runtime();
    let subscriber = client.subscriber(trust());
    subscriber.subscribe("a").await.unwrap();
    with_timeout("connect", subscriber.connect(&server.url("/md")))
        .await
        .unwrap();
    wait_for("the filter", || first.filter_count() == 1).await;
    drop((first, server.binding, server.listener));
    with_timeout("shutdown", server.runtime.shutdown()).await;
    // The alpha.11 client notices the closed socket only when it opens its next stream.
    let mut round = 0;
    with_timeout("the loss", async {
        while subscriber.peer_count() > 0 {
            round += 1;
            let nudge = format!("nudge.{round}");
            let subscribing = subscriber.subscribe(&nudge);
            drop(tokio::time::timeout(Duration::from_millis(100), subscribing).await);
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    })
    .await;
    let server = Server::start(dir.path());
    let publisher = server.listener.publisher("/md").unwrap();
    wait_for("the filters again", || publisher.filter_count() > 0).await;
    let_sockets_park().await;
    wait_for("a copy", || {
        publisher
            .publish("a", "again")
            .is_ok_and(|copies| copies == 1)
    })
    .await;
    let copy = with_timeout("copy", subscriber.recv()).await.unwrap();
    assert_eq!(
        with_timeout("body", copy.collect(8)).await.unwrap(),
        b"again"
    );
}

/// The report needs a parked connection, which the alpha.11 pusher does not provide.
#[tokio::test]
async fn push_over_a_socket_is_reported() {
    let dir = weida_testkit::private_dir();
    let server = Server::start(dir.path());
    let puller = server.listener.puller("/jobs").unwrap();
    let client = client_runtime();
    let pusher = client.pusher(trust());
    with_timeout("connect", pusher.connect(&server.url("/jobs")))
        .await
        .unwrap();
    for len in [0, 7, 100_000] {
        let body = test_payload(len);
        let accepted = client::CursorLevel::Known(client::Acknowledgement::Accepted);
        let meta = client::TransferMeta::default().with_report([accepted]);
        let pushing = async {
            let mut transfer = with_timeout("open", pusher.open(meta)).await.unwrap();
            let cursors = transfer.cursors().unwrap();
            transfer.write_all(&body).await.unwrap();
            drop(transfer.finish().unwrap());
            cursors
        };
        let receiving = async {
            let incoming = with_timeout("the push", puller.recv()).await.unwrap();
            let_sockets_park().await;
            let mut reporter = incoming.reporter().unwrap();
            let body = with_timeout("the body", incoming.collect(1 << 20))
                .await
                .unwrap();
            let accepted = server::CursorLevel::Known(server::Acknowledgement::Accepted);
            with_timeout("a report", reporter.report(accepted, body.len() as u64))
                .await
                .unwrap();
            with_timeout("the end", reporter.finish()).await.unwrap();
        };
        let (mut cursors, ()) = tokio::join!(pushing, receiving);
        if std::any::TypeId::of::<client::Runtime>() != std::any::TypeId::of::<::weida::Runtime>() {
            // The reporter has given up without an error.
            assert!(cursors.snapshot().is_empty());
            continue;
        }
        let report = with_timeout("the report", cursors.changed()).await;
        assert_eq!(
            report.and_then(|report| report.offset(accepted)),
            Some(len as u64)
        );
    }
}
/// Each push uses its own socket, so the order comes from reassembly.
#[tokio::test(flavor = "multi_thread")]
async fn order_is_kept_over_sockets() {
    // With other tests, its sockets could exceed the limit on open files.
    if !weida_testkit::in_own_process() {
        return;
    }
    let dir = weida_testkit::private_dir();
    let mut config = server::RuntimeConfig::default();
    config.guarantees.ordering = server::OrderingMode::PerProducerReassemble;
    let runtime = server::Runtime::new(config).unwrap();
    let listener = runtime.listener();
    let binding = listener.bind_unix(dir.path().join("w.sock")).unwrap();
    let puller = listener.puller("/jobs").unwrap();
    let server = Server {
        runtime,
        listener,
        binding,
    };
    let mut config = client::RuntimeConfig::default();
    config.guarantees.ordering = client::OrderingMode::PerProducerReassemble;
    let client = client::Runtime::new(config).unwrap();
    let pusher = client.pusher(trust());
    with_timeout("connect", pusher.connect(&server.url("/jobs")))
        .await
        .unwrap();
    let send = async {
        for n in 0..300u32 {
            with_timeout("push", pusher.send(&n.to_be_bytes()))
                .await
                .unwrap();
        }
    };
    let receive = async {
        let mut seen = Vec::new();
        for _ in 0..300 {
            let job = with_timeout("job", puller.recv()).await.unwrap();
            let body = with_timeout("body", job.collect(4)).await.unwrap();
            seen.push(u32::from_be_bytes(body[..].try_into().unwrap()));
        }
        seen
    };
    let ((), mut seen) = tokio::join!(send, receive);
    if !SERVER_IS_OURS {
        // alpha.11 can reorder a message by about sixteen positions, but loses none.
        seen.sort_unstable();
    }
    assert_eq!(seen, (0..300).collect::<Vec<_>>());
}
