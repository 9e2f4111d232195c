//! Tests of confirmed sends, lazy connections, key files, streams and tower services.

use std::os::unix::fs::PermissionsExt as _;

use futures_util::StreamExt as _;
use weida::{Error, Identity, Message, TransferMeta, Trust};

use crate::common::{Server, client, with_timeout};

#[tokio::test]
async fn confirmed_send_returns_the_receivers_verdict() {
    let server = Server::start().await;
    let runtime = client();
    let (pusher, puller) = server.push_pull(&runtime, "/x").await;
    let serve = async {
        let mut messages = puller.messages(16);
        while let Some(Ok(message)) = messages.next().await {
            match message.payload() {
                b"reject" => drop(message.reject()),
                b"requeue" => message.requeue(),
                b"crash" => server.runtime.clone().close_now().await,
                _ => Message::ack_pipelined(message),
            }
        }
    };
    let send = async {
        let lost = runtime.pusher(Trust::by_address());
        lost.connect(&server.url("/typo")).await.unwrap();
        let result = lost.send_confirmed(TransferMeta::default(), b"1").await;
        assert!(matches!(result, Err(Error::UnknownEndpoint)), "{result:?}");
        for (body, expected) in [
            (&b"ack"[..], "Ok(())"),
            (b"", "Ok(())"),
            (b"reject", "Err(Rejected)"),
            (b"requeue", "Err(NoReply)"),
            (&[0; 100_000], "Err(Rejected)"),
            (b"crash", "Err(Indeterminate)"),
        ] {
            let result = pusher.send_confirmed(TransferMeta::default(), body).await;
            assert_eq!(format!("{result:?}"), expected);
        }
    };
    // The stream ends with the runtime.
    with_timeout(Box::pin(async { tokio::join!(serve, send) })).await;
}

#[tokio::test]
async fn lazy_connection_to_a_wrong_key_fails_later_calls() {
    let server = Server::start().await;
    let other = Identity::generate().unwrap().fingerprint().unwrap();
    let requester = client().requester(Trust::by_address());
    assert!(requester.connect_lazy("no address").is_err());
    let url = format!("weida://{other}@{}/x", server.binding.local_addr());
    requester.connect_lazy(&url).unwrap();
    let error = with_timeout(requester.request(b"?")).await.unwrap_err();
    assert!(matches!(error, Error::Untrusted(key) if key == server.fingerprint));
}

#[test]
fn key_file_is_private_and_never_replaced() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("me.pem");
    let load = || Identity::load_or_create(&path).and_then(|identity| identity.fingerprint());
    let key = load().unwrap();
    assert_eq!(load().unwrap(), key);
    assert_eq!(std::fs::read_dir(&folder).unwrap().count(), 1);

    let set_mode = |mode| std::fs::set_permissions(&path, std::fs::Permissions::from_mode(mode));
    for mode in [0o644, 0o660] {
        set_mode(mode).unwrap();
        assert!(load().unwrap_err().to_string().contains("chmod 600"));
    }
    set_mode(0o440).unwrap();
    assert_eq!(load().unwrap(), key);
    set_mode(0o600).unwrap();
    std::fs::write(&path, "damaged").unwrap();
    assert!(
        load()
            .unwrap_err()
            .to_string()
            .contains("not a valid identity file")
    );
    assert_eq!(std::fs::read(&path).unwrap(), b"damaged");
}

#[cfg(feature = "tower")]
#[tokio::test]
async fn served_service_answers_concurrently_and_its_failure_is_no_reply() {
    use tower::{BoxError, ServiceExt as _};
    use weida::service::IncomingMessage;

    let server = Server::start().await;
    let replier = server.listener.replier("/x").unwrap();
    let requester = client().requester(Trust::by_address());
    requester.connect_lazy(&server.url("/x")).unwrap();
    let both_arrived = std::sync::Arc::new(tokio::sync::Barrier::new(2));
    let service = tower::service_fn(move |request: IncomingMessage| {
        let both_arrived = std::sync::Arc::clone(&both_arrived);
        async move {
            if request.payload == "fail" {
                return Err(BoxError::from("it failed"));
            }
            both_arrived.wait().await;
            Ok(request.payload.to_ascii_uppercase())
        }
    });
    let mut serving = tokio::task::JoinSet::new();
    serving.spawn(async move { replier.serve(8, service).await });
    let ask = async |text: &'static str| {
        let reply = with_timeout(requester.clone().oneshot(text)).await;
        reply.map(|reply| reply.payload)
    };
    let (first, second) = tokio::join!(ask("a"), ask("b"));
    assert_eq!([first.unwrap(), second.unwrap()], ["A", "B"]);
    assert!(matches!(ask("fail").await, Err(Error::NoReply)));
    assert!(matches!(ask("much too long").await, Err(Error::Rejected)));
    server.runtime.close_now().await;
    with_timeout(serving.join_all()).await.remove(0).unwrap();
}

#[cfg(feature = "tower")]
#[tokio::test]
async fn slow_calls_of_some_peers_do_not_stop_another() {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use tower::{BoxError, ServiceExt as _};
    use weida::service::IncomingMessage;

    let server = Server::start().await;
    let replier = server.listener.replier("/x").unwrap();
    let slow_calls = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&slow_calls);
    let service = tower::service_fn(move |request: IncomingMessage| {
        let counter = Arc::clone(&counter);
        async move {
            if request.payload == "slow" {
                counter.fetch_add(1, Ordering::Relaxed);
                std::future::pending::<()>().await;
            }
            Ok::<_, BoxError>(request.payload)
        }
    });
    let mut tasks = tokio::task::JoinSet::new();
    tasks.spawn(async move { replier.serve(8, service).await.unwrap() });
    let connect = || {
        let requester = client().requester(Trust::by_address());
        requester.connect_lazy(&server.url("/x")).unwrap();
        requester
    };
    for expected in [128, 256, 257] {
        let greedy = connect();
        for _ in 0..300 {
            let call = greedy.clone().oneshot(b"slow".to_vec());
            tasks.spawn(async move { drop(call.await) });
        }
        weida_testkit::wait_until(|| slow_calls.load(Ordering::Relaxed) >= expected).await;
        let reply = with_timeout(connect().oneshot("quick")).await;
        assert_eq!(reply.unwrap().payload, "quick");
        assert_eq!(slow_calls.load(Ordering::Relaxed), expected);
    }
}

#[tokio::test]
async fn ask_returns_the_whole_reply_or_times_out() {
    let server = Server::start().await;
    let replier = server.listener.replier("/x").unwrap();
    let requester = client().requester(Trust::by_address());
    requester.connect(&server.url("/x")).await.unwrap();
    let answer = async {
        let request = replier.accept().await.unwrap();
        let topic = request.meta().topic.clone().unwrap();
        request.respond(topic.repeat(100_000)).await.unwrap();
    };
    let (reply, ()) = tokio::join!(with_timeout(requester.ask("7.fan", "on")), answer);
    assert_eq!(reply.unwrap(), "7.fan".repeat(100_000).as_bytes());

    let timeout = std::time::Duration::from_millis(10);
    let unanswered = requester.ask_with(TransferMeta::default(), "on", timeout);
    assert!(matches!(unanswered.await, Err(Error::Expired)));
}

#[tokio::test]
async fn test_message_shows_what_its_handler_has_done() {
    use weida::testing::{self, MessageOutcome};

    let new = || testing::message(TransferMeta::default().with_topic("a"), "1");
    let (message, outcome) = new();
    assert_eq!((message.topic(), message.payload()), (Some("a"), &b"1"[..]));
    assert_eq!(outcome.get(), None);
    message.ack().await.unwrap();
    assert_eq!(outcome.get(), Some(MessageOutcome::Acknowledged));
    let (message, outcome) = new();
    message.reject().await.unwrap();
    assert_eq!(outcome.get(), Some(MessageOutcome::Rejected));
    let (message, outcome) = new();
    message.requeue_after(std::time::Duration::MAX);
    let longest = MessageOutcome::RequeuedAfter(weida::Acker::MAX_DELAY);
    assert_eq!(outcome.get(), Some(longest));
    let (_, outcome) = new();
    assert_eq!(outcome.get(), Some(MessageOutcome::Requeued));
}
