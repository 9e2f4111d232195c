//! Cases of the interop checklist over local sockets [wire 20, 30]; `server` and `client` are two implementations with one API.

use std::path::Path;
use std::time::Duration;

use super::{SERVER_IS_OURS, client, server};
use crate::patience::named::{eventually, soon};

/// A serving side with one socket.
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

fn dialler() -> client::Runtime {
    let mut config = client::RuntimeConfig::default();
    config.reconnect.initial = Duration::from_millis(20);
    client::Runtime::new(config).unwrap()
}

fn terms() -> client::Trust {
    client::Trust::by_address()
}

/// Bytes that differ everywhere, the same for the same length.
fn pattern(len: usize) -> Vec<u8> {
    (0..len)
        .map(|i| (i as u32).wrapping_mul(2_654_435_761).rotate_left(9) as u8)
        .collect()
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
async fn wire_30_19_requests_of_any_size_come_back() {
    let dir = tempfile::tempdir().unwrap();
    let server = Server::start(dir.path());
    let _serving =
        tokio::task::JoinSet::from_iter([echo(server.listener.replier("/echo").unwrap())]);
    let client = dialler();
    let requester = client.requester(terms());
    soon("connect", requester.connect(&server.url("/echo")))
        .await
        .unwrap();
    for len in [0, 1, 64, 16_383, 65_536, 1_048_576] {
        let body = pattern(len);
        let meta = client::TransferMeta::default().with_topic("a.k");
        // A large one must be read while it is sent.
        let (mut request, reply) = soon("open", requester.open(meta)).await.unwrap();
        let send = async {
            soon("write", request.write_all(&body)).await.unwrap();
            drop(request.finish().unwrap());
        };
        let receive = async {
            let reply = soon("reply", reply.recv()).await.unwrap();
            assert_eq!(reply.meta().topic.as_deref(), Some("a.k"));
            soon("body", reply.collect(2 << 20)).await.unwrap()
        };
        let ((), back) = tokio::join!(send, receive);
        assert!(back == body, "{len} bytes came back changed");
    }
    let asking = tokio::task::JoinSet::from_iter((0..100u32).map(|n| {
        let (runtime, url) = (client.clone(), server.url("/echo"));
        async move {
            let requester = runtime.requester(terms());
            requester.connect(&url).await.unwrap();
            let reply = requester.request(&n.to_be_bytes()).await.unwrap();
            assert_eq!(reply.collect(4).await.unwrap(), n.to_be_bytes());
        }
    }));
    assert_eq!(soon("hundred requests", asking.join_all()).await.len(), 100);
}

#[tokio::test(flavor = "multi_thread")]
async fn wire_30_19_every_refusal_is_understood() {
    let dir = tempfile::tempdir().unwrap();
    let server = Server::start(dir.path());
    let replier = server.listener.replier("/x").unwrap();
    let _puller = server.listener.puller("/pull").unwrap();
    let _publisher = server.listener.publisher("/pub").unwrap();
    let client = dialler();
    let asks = client.requester(terms());
    soon("connect", asks.connect(&server.url("/x")))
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
        let (asked, ()) = tokio::join!(soon("refusal", asks.request(b"?")), async {
            soon("accept", replier.accept())
                .await
                .unwrap()
                .refuse(code)
                .await;
        });
        assert_eq!(
            asked.map(drop).unwrap_err().to_string(),
            expected.to_string()
        );
    }
    let (asked, ()) = tokio::join!(soon("no reply", asks.request(b"?")), async {
        drop(soon("accept", replier.accept()).await.unwrap());
    });
    assert!(matches!(
        asked.map(drop).unwrap_err(),
        client::Error::NoReply
    ));
    // The published server answers less than its client understands. [wire 20.4]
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
        let asks = client.requester(terms());
        soon("connect", asks.connect(&server.url(path)))
            .await
            .unwrap();
        let error = soon("refusal", asks.request(b"?"))
            .await
            .map(drop)
            .unwrap_err();
        assert_eq!(error.to_string(), expected.to_string(), "{path}");
        assert_eq!(
            asks.peer_count(),
            1,
            "a rejection keeps the connection open"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn wire_30_19_pushes_arrive_once_each_and_name_their_sender() {
    let dir = tempfile::tempdir().unwrap();
    let server = Server::start(dir.path());
    let puller = server.listener.puller("/jobs").unwrap();
    let client = dialler();
    let pusher = client.pusher(terms());
    soon("connect", pusher.connect(&server.url("/jobs")))
        .await
        .unwrap();
    let meta = client::TransferMeta::default()
        .with_topic("a.b")
        .with_content_type("x/y");
    soon("push", pusher.send_with(meta, b"job")).await.unwrap();
    let job = soon("job", puller.recv()).await.unwrap();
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
            soon("push", pusher.send(&n.to_be_bytes())).await.unwrap();
        }
    };
    let receive = async {
        let mut seen = vec![false; MESSAGES as usize];
        for _ in 0..MESSAGES {
            let job = soon("job", puller.recv()).await.unwrap();
            let body = soon("body", job.collect(4)).await.unwrap();
            let n = u32::from_be_bytes(body.try_into().unwrap()) as usize;
            assert!(!std::mem::replace(&mut seen[n], true), "{n} arrived twice");
        }
    };
    tokio::join!(send, receive);

    let body = pattern(5_000_000);
    let send = async {
        let mut push = soon("open", pusher.open(client::TransferMeta::default()))
            .await
            .unwrap();
        soon("write", push.write_all(&body)).await.unwrap();
        soon("receipt", push.finish().unwrap().delivered())
            .await
            .unwrap();
    };
    let receive = async {
        soon(
            "large",
            soon("job", puller.recv()).await.unwrap().collect(6_000_000),
        )
        .await
    };
    let ((), got) = tokio::join!(send, receive);
    assert!(got.unwrap() == body);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cut_payload_is_an_error_and_never_an_end() {
    let dir = tempfile::tempdir().unwrap();
    let server = Server::start(dir.path());
    let puller = server.listener.puller("/jobs").unwrap();
    let client = dialler();
    let pusher = client.pusher(terms());
    soon("connect", pusher.connect(&server.url("/jobs")))
        .await
        .unwrap();
    for len in [0, 100, 100_000] {
        let mut push = soon("open", pusher.open(client::TransferMeta::default()))
            .await
            .unwrap();
        soon("write", push.write_all(&pattern(len))).await.unwrap();
        let job = soon("job", puller.recv()).await.unwrap();
        push.cancel();
        assert!(soon("end", job.collect(1 << 20)).await.is_err(), "{len}");
    }
    soon("push", pusher.send(b"next")).await.unwrap();
    let next = soon("job", puller.recv()).await.unwrap();
    assert_eq!(next.collect(8).await.unwrap(), b"next");
}

/// What was pushed before the pusher left is delivered.
#[tokio::test(flavor = "multi_thread")]
async fn a_pusher_may_leave_right_after_its_last_push() {
    let dir = tempfile::tempdir().unwrap();
    let server = Server::start(dir.path());
    let puller = server.listener.puller("/jobs").unwrap();
    let client = dialler();
    let pusher = client.pusher(terms());
    soon("connect", pusher.connect(&server.url("/jobs")))
        .await
        .unwrap();
    for n in 0..100u8 {
        soon("push", pusher.send(&[n])).await.unwrap();
    }
    let drained = soon("drain", client.drain(Duration::from_secs(5))).await;
    assert_eq!(drained.outstanding, 0);
    let mut seen = Vec::new();
    for _ in 0..100 {
        let job = soon("job", puller.recv()).await.unwrap();
        seen.extend(soon("body", job.collect(1)).await.unwrap());
    }
    seen.sort_unstable();
    assert_eq!(seen, (0..100).collect::<Vec<u8>>());
}

/// Publishes until a copy arrives. One that comes before a connection is parked
/// is a drop, which the published release may count as a copy. [wire 20.4]
async fn copied(
    publisher: &server::Publisher,
    subscriber: &client::Subscriber,
    topic: &str,
    body: &[u8],
) {
    const LATE: Duration = Duration::from_millis(200);
    let arrived = async {
        loop {
            publisher.publish(topic, body.to_vec()).unwrap();
            while let Ok(copy) = tokio::time::timeout(LATE, subscriber.recv()).await {
                let copy = copy.unwrap();
                let topic_of_it = copy.meta().topic.clone();
                // Else it is an earlier one that was only late.
                if copy.collect(1 << 20).await.unwrap() == body {
                    assert_eq!(topic_of_it.as_deref(), Some(topic));
                    return;
                }
            }
        }
    };
    soon("copy", arrived).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn wire_30_19_copies_follow_filters() {
    let dir = tempfile::tempdir().unwrap();
    let server = Server::start(dir.path());
    let client = dialler();
    let subscriber = client.subscriber(terms());
    subscriber.subscribe("a.*").await.unwrap();
    soon("connect", subscriber.connect(&server.url("/md")))
        .await
        .unwrap();
    let publisher = server.listener.publisher("/md").unwrap();
    eventually("the filter", || publisher.filter_count() == 1).await;
    soon("subscribe", subscriber.subscribe("#")).await.unwrap();
    eventually("both filters", || publisher.filter_count() == 2).await;
    for n in 0..50u8 {
        copied(&publisher, &subscriber, "a.b", &[n]).await;
    }
    soon("unsubscribe", subscriber.unsubscribe("#"))
        .await
        .unwrap();
    eventually("one filter", || publisher.filter_count() == 1).await;
    assert_eq!(publisher.publish("c", "no").unwrap(), 0);
    copied(&publisher, &subscriber, "a.c", &pattern(500_000)).await;
    // The subscriber goes, and its subscriptions with it. The published release
    // may hold its sockets until its endpoints are gone.
    soon("shutdown", client.shutdown()).await;
    drop(subscriber);
    eventually("no filter", || publisher.filter_count() == 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn wire_30_16_a_redial_finds_the_socket_again() {
    let dir = tempfile::tempdir().unwrap();
    let server = Server::start(dir.path());
    let first = server.listener.publisher("/md").unwrap();
    let client = dialler();
    let subscriber = client.subscriber(terms());
    subscriber.subscribe("a").await.unwrap();
    soon("connect", subscriber.connect(&server.url("/md")))
        .await
        .unwrap();
    eventually("the filter", || first.filter_count() == 1).await;
    drop((first, server.binding, server.listener));
    soon("shutdown", server.runtime.shutdown()).await;
    // A dialler that does not watch its group notices when its next stream
    // finds nobody. [wire 20.4]
    let mut round = 0;
    soon("the loss", async {
        while subscriber.peer_count() > 0 {
            round += 1;
            let nudge = format!("nudge.{round}");
            let said = subscriber.subscribe(&nudge);
            drop(tokio::time::timeout(Duration::from_millis(100), said).await);
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    })
    .await;
    let server = Server::start(dir.path());
    let publisher = server.listener.publisher("/md").unwrap();
    eventually("the filters again", || publisher.filter_count() > 0).await;
    eventually("a copy", || {
        publisher
            .publish("a", "again")
            .is_ok_and(|copies| copies == 1)
    })
    .await;
    let copy = soon("copy", subscriber.recv()).await.unwrap();
    assert_eq!(soon("body", copy.collect(8)).await.unwrap(), b"again");
}

/// A pushed message is reported on over a socket if its client makes a way for that, which a published pusher does not.
#[tokio::test(flavor = "multi_thread")]
async fn a_push_over_a_socket_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    let server = Server::start(dir.path());
    let puller = server.listener.puller("/jobs").unwrap();
    let client = dialler();
    let pusher = client.pusher(terms());
    soon("connect", pusher.connect(&server.url("/jobs")))
        .await
        .unwrap();
    for len in [0, 7, 100_000] {
        let body = pattern(len);
        let accepted = client::CursorLevel::Known(client::Acknowledgement::Accepted);
        let meta = client::TransferMeta::default().with_report([accepted]);
        let pushing = async {
            let mut transfer = soon("open", pusher.open(meta)).await.unwrap();
            let cursors = transfer.cursors().unwrap();
            transfer.write_all(&body).await.unwrap();
            drop(transfer.finish().unwrap());
            cursors
        };
        let taking = async {
            let arrived = soon("the push", puller.recv()).await.unwrap();
            let mut reporter = arrived.reporter().unwrap();
            let body = soon("the body", arrived.collect(1 << 20)).await.unwrap();
            let accepted = server::CursorLevel::Known(server::Acknowledgement::Accepted);
            soon("a report", reporter.report(accepted, body.len() as u64))
                .await
                .unwrap();
            soon("the end", reporter.finish()).await.unwrap();
        };
        let (mut cursors, ()) = tokio::join!(pushing, taking);
        if std::any::TypeId::of::<client::Runtime>() != std::any::TypeId::of::<::weida::Runtime>() {
            // The reporter has given up by now, and nothing failed for it.
            assert!(cursors.snapshot().is_empty());
            continue;
        }
        let said = soon("the report", cursors.changed()).await;
        assert_eq!(
            said.and_then(|said| said.offset(accepted)),
            Some(len as u64)
        );
    }
}
/// Pushes on sockets of their own arrive in the order they were sent, where both sides agreed on it.
#[tokio::test(flavor = "multi_thread")]
async fn order_is_kept_over_sockets() {
    let dir = tempfile::tempdir().unwrap();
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
    let pusher = client.pusher(terms());
    soon("connect", pusher.connect(&server.url("/jobs")))
        .await
        .unwrap();
    let send = async {
        for n in 0..300u32 {
            soon("push", pusher.send(&n.to_be_bytes())).await.unwrap();
        }
    };
    let receive = async {
        let mut seen = Vec::new();
        for _ in 0..300 {
            let job = soon("job", puller.recv()).await.unwrap();
            let body = soon("body", job.collect(4)).await.unwrap();
            seen.push(u32::from_be_bytes(body[..].try_into().unwrap()));
        }
        seen
    };
    let ((), mut seen) = tokio::join!(send, receive);
    if !SERVER_IS_OURS {
        // The published release lets a late one pass about sixteen others, but loses none.
        seen.sort_unstable();
    }
    assert_eq!(seen, (0..300).collect::<Vec<_>>());
}
