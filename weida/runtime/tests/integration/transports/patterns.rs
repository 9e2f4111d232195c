//! Tests of PAIR, SURVEY and BUS on every transport.

use std::collections::BTreeSet;
use std::time::Duration;

use weida::{
    BusMember, Error, ErrorCode, IncomingRequest, Limits, Paired, Respondent, Runtime, Surveyor,
    TransferMeta,
};
use weida_testkit::{SteppedClock, wait_until};

use crate::common::{client, stays_pending, test_config, with_timeout};
use crate::transports::fixture::{
    Fixture, Transport, fast_reconnect_client, on_every_transport, trust,
};

on_every_transport! {
    pair_is_bidirectional_after_the_first_message,
    pair_has_exactly_one_peer,
    pair_reconnects_after_a_restart,
    bound_pair_sends_bursts_and_large_bodies,
    survey_reaches_each_respondent_once,
    survey_without_respondents_is_empty,
    survey_yields_one_error_per_failed_respondent,
    survey_ends_at_its_deadline,
    dropped_survey_cancels_its_requests,
    survey_and_request_reply_interoperate,
    bus_reaches_every_member_except_the_sender,
    bus_does_not_relay,
    bus_member_reconnects_after_a_restart,
}

/// A survey deadline that does not expire during a test.
const LONG_DEADLINE: Duration = Duration::from_secs(3600);
const SHORT_DEADLINE: Duration = Duration::from_millis(300);

// === PAIR ===

async fn connect_pair(fixture: &Fixture, runtime: &Runtime, path: &str) -> (Paired, Paired) {
    let bound = fixture.listener.pair(path).unwrap();
    let client_pair = runtime.pair(trust());
    assert_eq!((bound.path(), client_pair.path()), (path, ""));
    with_timeout(client_pair.connect(&fixture.url(path)))
        .await
        .unwrap();
    assert_eq!((client_pair.path(), client_pair.peer_count()), (path, 1));
    (bound, client_pair)
}

async fn receive_body(pair: &Paired) -> Vec<u8> {
    let transfer = with_timeout(pair.recv()).await.unwrap();
    with_timeout(transfer.collect(32 << 20)).await.unwrap()
}

async fn pair_is_bidirectional_after_the_first_message(transport: Transport) {
    let fixture = Fixture::start(transport).await;
    let runtime = client();
    let (bound, client_pair) = connect_pair(&fixture, &runtime, "/pair").await;
    assert_eq!(
        bound.peer_count(),
        0,
        "the client has not sent anything yet"
    );
    {
        let early = bound.send(b"too early");
        assert!(stays_pending(early).await, "the bound side has no peer yet");
    }
    let waiting = async {
        with_timeout(bound.send(b"welcome")).await.unwrap();
    };
    let sending = async {
        assert!(stays_pending(client_pair.recv()).await);
        let meta = TransferMeta::default().with_content_type("text/plain");
        with_timeout(client_pair.send_with(meta, b"hello"))
            .await
            .unwrap();
    };
    tokio::join!(waiting, sending);
    let hello = with_timeout(bound.recv()).await.unwrap();
    assert_eq!(hello.meta().endpoint.as_deref(), Some("/pair"));
    assert_eq!(hello.meta().content_type.as_deref(), Some("text/plain"));
    assert_eq!(with_timeout(hello.collect(16)).await.unwrap(), b"hello");
    let welcome = with_timeout(client_pair.recv()).await.unwrap();
    assert_eq!(welcome.meta().endpoint.as_deref(), Some("/pair"));
    assert_eq!(with_timeout(welcome.collect(16)).await.unwrap(), b"welcome");
    assert_eq!(bound.peer_count(), 1);

    let meta = TransferMeta::default().with_topic("t");
    let mut streamed = with_timeout(bound.open(meta)).await.unwrap();
    streamed.write_all(b"streamed").await.unwrap();
    with_timeout(streamed.finish().unwrap().delivered())
        .await
        .unwrap();
    let streamed = with_timeout(client_pair.recv()).await.unwrap();
    assert_eq!(streamed.meta().topic.as_deref(), Some("t"));
    assert_eq!(
        with_timeout(streamed.collect(16)).await.unwrap(),
        b"streamed"
    );
    let mut streamed = with_timeout(client_pair.open(TransferMeta::default()))
        .await
        .unwrap();
    streamed.write_all(b"back").await.unwrap();
    with_timeout(streamed.finish().unwrap().delivered())
        .await
        .unwrap();
    assert_eq!(receive_body(&bound).await, b"back");

    assert!(bound.connection_stats().is_empty() && bound.events().is_none());
    assert_eq!(client_pair.connection_stats().len(), 1);
    assert!(client_pair.events().is_some());
    assert_eq!((bound.dropped(), client_pair.dropped()), (0, 0));
}

async fn pair_has_exactly_one_peer(transport: Transport) {
    let fixture = Fixture::start(transport).await;
    let first_runtime = client();
    let second_runtime = client();
    let (bound, first) = connect_pair(&fixture, &first_runtime, "/pair").await;
    let url = fixture.url("/pair");
    // The client side connects only once.
    let error = with_timeout(first.connect(&url)).await.unwrap_err();
    assert!(matches!(error, Error::LimitExceeded(None)), "{error}");
    let error = with_timeout(bound.connect(&url)).await.unwrap_err();
    assert!(matches!(error, Error::Unsupported), "{error}");
    assert_eq!(first.peer_count(), 1);
    // On the bound side, the first sender becomes the peer.
    with_timeout(first.send(b"first")).await.unwrap();
    assert_eq!(receive_body(&bound).await, b"first");
    let second = second_runtime.pair(trust());
    with_timeout(second.connect(&url)).await.unwrap();
    let mut rejected = with_timeout(second.open(TransferMeta::default()))
        .await
        .unwrap();
    let written = async {
        rejected.write_all(&vec![7; 4 << 20]).await?;
        rejected.finish()?.delivered().await
    };
    match (transport, with_timeout(written).await) {
        // Unix sockets cannot signal a rejection.
        (Transport::Unix, written) => drop(written),
        (_, written) => {
            let error = written.unwrap_err();
            assert!(matches!(error, Error::Full), "{error}");
        }
    }
    with_timeout(second.send(b"refused")).await.unwrap();
    assert!(
        stays_pending(bound.recv()).await,
        "only the first peer is accepted"
    );
    with_timeout(bound.send(b"to the first")).await.unwrap();
    assert_eq!(receive_body(&first).await, b"to the first");
    assert!(stays_pending(second.recv()).await);
    with_timeout(first.send(b"still")).await.unwrap();
    assert_eq!(receive_body(&bound).await, b"still");
    // When the first peer disconnects, the second can take over.
    drop(first);
    with_timeout(first_runtime.close_now()).await;
    wait_until(|| bound.peer_count() == 0).await;
    with_timeout(second.send(b"mine")).await.unwrap();
    assert_eq!(receive_body(&bound).await, b"mine");
    with_timeout(bound.send(b"yours")).await.unwrap();
    assert_eq!(receive_body(&second).await, b"yours");
}

/// The client reconnects and flushes its outbox, after which the bound side can send again.
async fn pair_reconnects_after_a_restart(transport: Transport) {
    let fixture = Fixture::start(transport).await;
    let runtime = fast_reconnect_client();
    let (bound, client_pair) = connect_pair(&fixture, &runtime, "/pair").await;
    with_timeout(client_pair.send(b"before")).await.unwrap();
    assert_eq!(receive_body(&bound).await, b"before");
    drop(bound);
    let address = with_timeout(fixture.stop()).await;
    wait_until(|| client_pair.peer_count() == 0).await;
    with_timeout(client_pair.send(b"held")).await.unwrap();
    assert_eq!(
        (client_pair.outbox_messages(), client_pair.outbox_bytes()),
        (1, 4)
    );
    let runtime = Runtime::new(test_config()).unwrap();
    let (_fixture, bound) =
        Fixture::start_with_endpoints(runtime, address, |listener| listener.pair("/pair").unwrap())
            .await;
    assert_eq!(receive_body(&bound).await, b"held");
    with_timeout(bound.send(b"again")).await.unwrap();
    assert_eq!(receive_body(&client_pair).await, b"again");
    assert_eq!(client_pair.connection_stats()[0].redials, 1);
}

/// Sends more messages than a Unix socket client keeps reverse sockets open for. The server needs
/// one such socket per message; see `docs/internals/wire-protocol.md#local-transports`.
async fn bound_pair_sends_bursts_and_large_bodies(transport: Transport) {
    let fixture = Fixture::start(transport).await;
    let runtime = client();
    let (bound, client_pair) = connect_pair(&fixture, &runtime, "/pair").await;
    with_timeout(client_pair.send(b"hello")).await.unwrap();
    assert_eq!(receive_body(&bound).await, b"hello");
    let send = async {
        for n in 0..100_u8 {
            with_timeout(bound.send(&[n])).await.unwrap();
        }
    };
    let receive = async {
        let mut received = BTreeSet::new();
        for _ in 0..100 {
            received.extend(receive_body(&client_pair).await);
        }
        received
    };
    let ((), received) = tokio::join!(send, receive);
    assert_eq!(received, (0..100).collect());
    let large = vec![9; 17 << 20];
    let (sent, received_body) =
        tokio::join!(with_timeout(bound.send(&large)), receive_body(&client_pair));
    sent.unwrap();
    assert!(received_body == large);
}

// === SURVEY ===

/// Starts `count` respondents on separate listeners.
async fn start_respondents(transport: Transport, count: usize) -> Vec<(Fixture, Respondent)> {
    let mut servers = Vec::new();
    for _ in 0..count {
        let fixture = Fixture::start(transport).await;
        let respondent = fixture.listener.respondent("/s").unwrap();
        assert_eq!(respondent.path(), "/s");
        servers.push((fixture, respondent));
    }
    servers
}

async fn connect_surveyor(runtime: &Runtime, servers: &[(Fixture, Respondent)]) -> Surveyor {
    let surveyor = runtime.surveyor(trust());
    for (fixture, _) in servers {
        with_timeout(surveyor.connect(&fixture.url("/s")))
            .await
            .unwrap();
    }
    assert_eq!(surveyor.peer_count(), servers.len());
    assert_eq!(surveyor.connection_stats().len(), servers.len());
    surveyor
}

/// Accepts one request and asserts that its body is `payload`.
async fn accept_request(respondent: &Respondent, payload: &[u8]) -> IncomingRequest {
    let mut request = with_timeout(respondent.accept()).await.unwrap();
    let body = with_timeout(request.body().read_capped(1 << 20))
        .await
        .unwrap();
    assert!(body == payload);
    request
}

async fn reply_with(request: IncomingRequest, body: &[u8]) {
    let mut reply = with_timeout(request.reply(TransferMeta::default()))
        .await
        .unwrap();
    with_timeout(reply.write_all(body)).await.unwrap();
    reply.finish().unwrap();
}

async fn survey_reaches_each_respondent_once(transport: Transport) {
    let servers = start_respondents(transport, 3).await;
    let runtime = client();
    let surveyor = connect_surveyor(&runtime, &servers).await;
    // Connecting to the same address twice adds no respondent.
    with_timeout(surveyor.connect(&servers[0].0.url("/s")))
        .await
        .unwrap();
    assert_eq!(surveyor.peer_count(), 3);
    for payload in [&b"load?"[..], b"", &[7; 100_000]] {
        let mut run = with_timeout(surveyor.survey(payload, LONG_DEADLINE))
            .await
            .unwrap();
        assert_eq!(run.respondents(), 3);
        let replying = async {
            for (n, (_, respondent)) in servers.iter().enumerate() {
                let request = accept_request(respondent, payload).await;
                reply_with(request, format!("{n}").as_bytes()).await;
            }
        };
        let collecting = async {
            let mut replies = BTreeSet::new();
            while let Some(answer) = with_timeout(run.next(16)).await {
                replies.insert(String::from_utf8(answer.unwrap()).unwrap());
            }
            replies
        };
        let ((), replies) = tokio::join!(replying, collecting);
        assert_eq!(replies, ["0", "1", "2"].map(String::from).into());
        assert!(
            with_timeout(run.next(16)).await.is_none(),
            "the survey stays finished"
        );
        assert_eq!(run.late(), 0);
    }
    for (_, respondent) in &servers {
        assert!(
            stays_pending(respondent.accept()).await,
            "each respondent got one request"
        );
    }
}

async fn survey_without_respondents_is_empty(transport: Transport) {
    let runtime = client();
    let surveyor = runtime.surveyor(trust());
    let mut run = with_timeout(surveyor.survey(b"?", LONG_DEADLINE))
        .await
        .unwrap();
    assert_eq!(run.respondents(), 0);
    assert!(with_timeout(run.next(16)).await.is_none());
    // A disconnected respondent does not count.
    let servers = start_respondents(transport, 1).await;
    let url = servers[0].0.url("/s");
    with_timeout(surveyor.connect(&url)).await.unwrap();
    assert!(surveyor.disconnect(&url) && !surveyor.disconnect(&url));
    let mut run = with_timeout(surveyor.survey(b"?", LONG_DEADLINE))
        .await
        .unwrap();
    assert!(with_timeout(run.next(16)).await.is_none());
    assert_eq!((run.respondents(), run.late()), (0, 0));
}

async fn survey_yields_one_error_per_failed_respondent(transport: Transport) {
    let servers = start_respondents(transport, 4).await;
    let runtime = client();
    let surveyor = connect_surveyor(&runtime, &servers).await;
    let mut run = with_timeout(surveyor.survey(b"?", LONG_DEADLINE))
        .await
        .unwrap();
    let requests = [
        accept_request(&servers[0].1, b"?").await,
        accept_request(&servers[1].1, b"?").await,
        accept_request(&servers[2].1, b"?").await,
        accept_request(&servers[3].1, b"?").await,
    ];
    let [rejecting, dropping, oversized, good] = requests;
    rejecting.refuse(ErrorCode::Rejected).await;
    drop(dropping);
    reply_with(oversized, &[7; 1000]).await;
    reply_with(good, b"yes").await;
    let mut replies = Vec::new();
    let mut errors = BTreeSet::new();
    while let Some(reply) = with_timeout(run.next(100)).await {
        match reply {
            Ok(body) => replies.push(body),
            Err(error) => drop(errors.insert(error.to_string())),
        }
    }
    assert_eq!(replies, [b"yes"]);
    let expected = [Error::Rejected, Error::NoReply, Error::LimitExceeded(None)];
    assert_eq!(errors, expected.map(|error| error.to_string()).into());
}

/// Replies after the deadline are canceled and counted as late.
async fn survey_ends_at_its_deadline(transport: Transport) {
    let _clock = SteppedClock::start();
    let servers = start_respondents(transport, 3).await;
    let runtime = client();
    let surveyor = connect_surveyor(&runtime, &servers).await;
    let mut run = with_timeout(surveyor.survey(b"?", SHORT_DEADLINE))
        .await
        .unwrap();
    let quick = accept_request(&servers[0].1, b"?").await;
    let half = accept_request(&servers[1].1, b"?").await;
    let slow = accept_request(&servers[2].1, b"?").await;
    let slow_is_canceled = slow.canceled();
    reply_with(quick, b"quick").await;
    // This reply is incomplete at the deadline.
    let mut half = with_timeout(half.reply(TransferMeta::default()))
        .await
        .unwrap();
    with_timeout(half.write_all(b"ha")).await.unwrap();
    assert_eq!(with_timeout(run.next(16)).await.unwrap().unwrap(), b"quick");
    let before = tokio::time::Instant::now();
    assert!(with_timeout(run.next(16)).await.is_none());
    assert!(before.elapsed() < 2 * SHORT_DEADLINE);
    assert_eq!(run.late(), 1, "the incomplete reply is late");
    reply_with(slow, b"slow").await;
    wait_until(|| run.late() == 2).await;
    assert!(with_timeout(run.next(16)).await.is_none());
    assert_eq!((run.late(), run.respondents()), (2, 3));
    drop(run);
    with_timeout(slow_is_canceled).await;
}

async fn dropped_survey_cancels_its_requests(transport: Transport) {
    let servers = start_respondents(transport, 1).await;
    let runtime = client();
    let surveyor = connect_surveyor(&runtime, &servers).await;
    let run = with_timeout(surveyor.survey(b"?", LONG_DEADLINE))
        .await
        .unwrap();
    let request = accept_request(&servers[0].1, b"?").await;
    let mut canceled = Box::pin(request.canceled());
    assert!(stays_pending(&mut canceled).await);
    drop(run);
    with_timeout(canceled).await;
    assert_eq!(surveyor.peer_count(), 1, "the connection stays open");
}

async fn survey_and_request_reply_interoperate(transport: Transport) {
    let fixture = Fixture::start(transport).await;
    let respondent = fixture.listener.respondent("/s").unwrap();
    let replier = fixture.listener.replier("/r").unwrap();
    let runtime = client();
    let requester = runtime.requester(trust());
    with_timeout(requester.connect(&fixture.url("/s")))
        .await
        .unwrap();
    let (reply, ()) = tokio::join!(with_timeout(requester.request(b"?")), async {
        reply_with(accept_request(&respondent, b"?").await, b"!").await;
    });
    assert_eq!(with_timeout(reply.unwrap().collect(8)).await.unwrap(), b"!");
    let surveyor = runtime.surveyor(trust());
    with_timeout(surveyor.connect(&fixture.url("/r")))
        .await
        .unwrap();
    let mut run = with_timeout(surveyor.survey(b"?", LONG_DEADLINE))
        .await
        .unwrap();
    reply_with(with_timeout(replier.accept()).await.unwrap(), b"!").await;
    assert_eq!(with_timeout(run.next(8)).await.unwrap().unwrap(), b"!");
}

// === BUS ===

/// Starts a bus member on its own listener.
async fn start_member(transport: Transport) -> (Fixture, BusMember) {
    let fixture = Fixture::start(transport).await;
    let member = fixture.listener.bus("/bus", trust()).unwrap();
    assert_eq!(member.path(), "/bus");
    (fixture, member)
}

async fn join(from: &BusMember, to: &Fixture) {
    with_timeout(from.connect(&to.url("/bus"))).await.unwrap();
}

async fn next_body(member: &BusMember) -> Vec<u8> {
    let transfer = with_timeout(member.recv()).await.unwrap();
    with_timeout(transfer.collect(1 << 20)).await.unwrap()
}

async fn bus_reaches_every_member_except_the_sender(transport: Transport) {
    let servers = [
        start_member(transport).await,
        start_member(transport).await,
        start_member(transport).await,
    ];
    for (n, (_, from)) in servers.iter().enumerate() {
        assert_eq!(with_timeout(from.send(b"alone")).await.unwrap(), 0);
        for (m, (fixture, _)) in servers.iter().enumerate() {
            if n != m {
                join(from, fixture).await;
                // Joining twice has no effect.
                join(from, fixture).await;
            }
        }
        assert_eq!(from.peer_count(), 2);
        assert!(!from.connection_stats().is_empty());
    }
    let big = vec![3; 200_000];
    for (n, (_, from)) in servers.iter().enumerate() {
        for body in [&b"x"[..], b"", &big] {
            assert_eq!(with_timeout(from.send(body)).await.unwrap(), 2);
            for (m, (_, to)) in servers.iter().enumerate() {
                if n != m {
                    assert!(next_body(to).await == body);
                }
            }
        }
    }
    let meta = TransferMeta::default().with_topic("t");
    assert_eq!(
        with_timeout(servers[0].1.send_with(meta, b"m"))
            .await
            .unwrap(),
        2
    );
    for (_, to) in &servers[1..] {
        let copy = with_timeout(to.recv()).await.unwrap();
        assert_eq!(copy.meta().topic.as_deref(), Some("t"));
        assert_eq!(copy.meta().endpoint.as_deref(), Some("/bus"));
    }
    for (_, member) in &servers {
        assert!(stays_pending(member.recv()).await, "one copy each");
        assert_eq!(member.dropped(), 0);
    }
    let url = servers[1].0.url("/bus");
    assert!(servers[0].1.disconnect(&url) && !servers[0].1.disconnect(&url));
    assert_eq!(with_timeout(servers[0].1.send(b"two")).await.unwrap(), 1);
    assert_eq!(next_body(&servers[2].1).await, b"two");
    assert!(stays_pending(servers[1].1.recv()).await);
}

async fn bus_does_not_relay(transport: Transport) {
    let a = start_member(transport).await;
    let b = start_member(transport).await;
    let c = start_member(transport).await;
    join(&a.1, &b.0).await;
    join(&b.1, &c.0).await;
    assert_eq!(with_timeout(a.1.send(b"a")).await.unwrap(), 1);
    assert_eq!(next_body(&b.1).await, b"a");
    assert!(stays_pending(c.1.recv()).await);
    assert_eq!(with_timeout(b.1.send(b"b")).await.unwrap(), 1);
    assert_eq!(next_body(&c.1).await, b"b");
    assert!(stays_pending(a.1.recv()).await, "b never joined a");
    // A body larger than the per-member budget is rejected.
    let max = Limits::default().subscriber_buffer_bytes;
    let error = with_timeout(a.1.send(&vec![0; max + 1])).await.unwrap_err();
    assert!(matches!(error, Error::LimitExceeded(None)), "{error}");
}

async fn bus_member_reconnects_after_a_restart(transport: Transport) {
    let (remote, other) = start_member(transport).await;
    let runtime = fast_reconnect_client();
    let listener = runtime.listener();
    let local = listener.bus("/bus", trust()).unwrap();
    join(&local, &remote).await;
    assert_eq!(with_timeout(local.send(b"1")).await.unwrap(), 1);
    assert_eq!(next_body(&other).await, b"1");
    drop(other);
    let address = with_timeout(remote.stop()).await;
    wait_until(|| local.peer_count() == 0).await;
    assert_eq!(with_timeout(local.send(b"dropped")).await.unwrap(), 0);
    let runtime = Runtime::new(test_config()).unwrap();
    let (_fixture, other) = Fixture::start_with_endpoints(runtime, address, |listener| {
        listener.bus("/bus", trust()).unwrap()
    })
    .await;
    wait_until(|| local.peer_count() == 1).await;
    assert_eq!(with_timeout(local.send(b"2")).await.unwrap(), 1);
    assert_eq!(next_body(&other).await, b"2");
}
