//! Tests of how senders assign sequence numbers. See
//! `docs/internals/wire-protocol.md#sequence-numbers`.

use std::time::Duration;

use weida::{
    Admission, ClientTls, ClientTrust, Error, GuaranteeSet, Identity, Incoming, PeerIdentity,
    Runtime, ServerTls, TransferMeta, Trust,
};
use weida_protocol::{DataHeader, FrameKind, SubscriptionHeader};
use weida_testkit::wait_until;

use super::fixture::{DETECT, REASSEMBLE, accept, config, config_with_limits, frame, raw_client};
use crate::common::raw::{RawServer, send_bi, send_uni};
use crate::common::{Server, loopback, with_timeout};

/// Reads the next unidirectional stream to its end.
async fn next_frame(connection: &quinn::Connection) -> Vec<u8> {
    let mut stream = with_timeout(connection.accept_uni()).await.unwrap();
    with_timeout(stream.read_to_end(1 << 16)).await.unwrap()
}

/// A small sequence number costs two bytes, and no producer ID is sent.
#[tokio::test]
async fn sequence_number_is_sent_only_with_ordering() {
    let cases: [(GuaranteeSet, &[u8]); 3] = [
        (GuaranteeSet::CORE, b"\x57\x01\x06\xA1\x00\x63/inx"),
        (DETECT, b"\x57\x01\x08\xA2\x00\x63/in\x06\x00x"),
        (REASSEMBLE, b"\x57\x01\x08\xA2\x00\x63/in\x06\x00x"),
    ];
    for (set, expected) in cases {
        let server = RawServer::start("/in");
        let runtime = Runtime::new(config(set)).unwrap();
        let pusher = runtime.pusher(Trust::by_address());
        let (connected, connection) = tokio::join!(
            with_timeout(pusher.connect(&server.url)),
            accept(&server, set)
        );
        connected.unwrap();
        with_timeout(pusher.send(b"x")).await.unwrap();
        assert_eq!(next_frame(&connection).await, expected);
    }
}

/// `open` and `send` use the same counter, and other metadata is unchanged.
#[tokio::test]
async fn pushers_of_one_runtime_share_a_sequence() {
    let server = RawServer::start("/in");
    let runtime = Runtime::new(config(DETECT)).unwrap();
    let one = runtime.pusher(Trust::by_address());
    let two = runtime.pusher(Trust::by_address());
    let (connected, connection) = tokio::join!(
        with_timeout(one.connect(&server.url)),
        accept(&server, DETECT)
    );
    connected.unwrap();
    with_timeout(two.connect(&server.url)).await.unwrap();
    with_timeout(one.send(b"a")).await.unwrap();
    let meta = TransferMeta::default()
        .with_content_type("c")
        .with_topic("t")
        .with_content_len(1)
        .with_extension(
            64,
            &weida::ExtensionValue::Item(weida::ExtensionItem::Uint(9)),
        )
        .unwrap();
    let mut transfer = with_timeout(two.open(meta)).await.unwrap();
    transfer.write_all(b"b").await.unwrap();
    drop(transfer.finish().unwrap());
    with_timeout(two.send(&vec![b'c'; 40_000])).await.unwrap();
    for (number, topic) in [(0, None), (1, Some("t")), (2, None)] {
        let bytes = next_frame(&connection).await;
        let (preamble, rest) = bytes.split_at(3);
        let header = DataHeader::decode(&rest[..usize::from(preamble[2])]).unwrap();
        assert_eq!(header.sequence, Some(number));
        assert_eq!((header.topic, header.producer), (topic, None));
        assert_eq!(header.content_type, topic.map(|_| "c"));
        assert_eq!(header.extensions.get(64).is_some(), topic.is_some());
    }
}

/// Sequences are per authenticated peer, or per connection for anonymous peers.
#[tokio::test]
async fn each_peer_has_its_own_sequence() {
    let identity = Identity::generate().unwrap();
    let fingerprint = identity.fingerprint().unwrap();
    let runtime = Runtime::new(config(DETECT)).unwrap();
    let listener = runtime.listener();
    let puller = listener.puller("/in").unwrap();
    let tls = ServerTls::new(identity.clone()).require_client(ClientTrust::AnyKey);
    let mtls_binding = listener.bind_quic(loopback(), tls).await.unwrap();
    let anonymous_binding = listener.bind_quic(loopback(), identity).await.unwrap();
    let mut producers = Vec::new();
    for authenticated in [true, true, false, false] {
        let runtime = Runtime::new(config(DETECT)).unwrap();
        let client_identity = authenticated.then(|| Identity::generate().unwrap());
        let mut tls = ClientTls::new(Trust::by_address());
        if let Some(client_key) = &client_identity {
            tls = tls.with_identity(client_key.clone());
        }
        producers.push((
            runtime,
            client_identity.map(|client_key| client_key.fingerprint().unwrap()),
            tls,
        ));
    }
    let mut pushers = Vec::new();
    for (runtime, client_key, tls) in &producers {
        let binding = if client_key.is_some() {
            &mtls_binding
        } else {
            &anonymous_binding
        };
        let pusher = runtime.pusher(tls.clone());
        let url = format!("weida://{fingerprint}@{}/in", binding.local_addr());
        with_timeout(pusher.connect(&url)).await.unwrap();
        pushers.push(pusher);
    }
    for number in 0..3 {
        for (pusher, (_, client_key, _)) in pushers.iter().zip(&producers) {
            with_timeout(pusher.send(b"x")).await.unwrap();
            let transfer = with_timeout(puller.recv()).await.unwrap();
            let meta = transfer.meta();
            assert_eq!((meta.sequence, meta.gap), (Some(number), None));
            assert_eq!(meta.peer.as_ref().and_then(PeerIdentity::key), *client_key);
        }
    }
}

#[tokio::test]
async fn sequence_restarts_with_each_connection() {
    let raw = RawServer::start("/in");
    let runtime = Runtime::new(config(DETECT)).unwrap();
    let pusher = runtime.pusher(Trust::by_address());
    let (connected, connection) =
        tokio::join!(with_timeout(pusher.connect(&raw.url)), accept(&raw, DETECT));
    connected.unwrap();
    for number in 0..2 {
        with_timeout(pusher.send(b"x")).await.unwrap();
        assert_eq!(next_frame(&connection).await[9..11], [0x06, number]);
    }
    connection.close(0_u32.into(), b"");
    wait_until(|| pusher.peer_count() == 0).await;
    let connection = accept(&raw, DETECT).await;
    with_timeout(pusher.send(b"x")).await.unwrap();
    assert_eq!(next_frame(&connection).await[9..11], [0x06, 0]);

    let server = Server::with_config(config(DETECT)).await;
    let puller = server.listener.puller("/in").unwrap();
    for round in 0..3 {
        let client = Runtime::new(config(DETECT)).unwrap();
        let fresh = client.pusher(Trust::by_address());
        with_timeout(fresh.connect(&server.url("/in")))
            .await
            .unwrap();
        for number in 0..=round {
            with_timeout(fresh.send(b"x")).await.unwrap();
            let transfer = with_timeout(puller.recv()).await.unwrap();
            let meta = transfer.meta();
            assert_eq!((meta.sequence, meta.gap), (Some(number), None));
        }
        with_timeout(client.close_now()).await;
    }
}

/// Requests and replies are correlated by their stream, so a sequence number on them is ignored.
#[tokio::test]
async fn requests_and_replies_are_not_numbered() {
    let raw = RawServer::start("/in");
    let runtime = Runtime::new(config(DETECT)).unwrap();
    let requester = runtime.requester(Trust::by_address());
    let (connected, connection) = tokio::join!(
        with_timeout(requester.connect(&raw.url)),
        accept(&raw, DETECT)
    );
    connected.unwrap();
    let request_frame = async {
        let (_reply, mut request) = with_timeout(connection.accept_bi()).await.unwrap();
        with_timeout(request.read_to_end(1024)).await.unwrap()
    };
    let (_dropped, request) = tokio::join!(with_timeout(requester.request(b"?")), request_frame);
    assert_eq!(request, b"\x57\x01\x06\xA1\x00\x63/in?");

    let server = Server::with_config(config(DETECT)).await;
    let replier = server.listener.replier("/in").unwrap();
    let client = raw_client(server.binding.local_addr(), DETECT).await;
    for number in [5, 9] {
        let request_frame = super::fixture::message("/in", None, number);
        let (_request, mut reply) = send_bi(&client.connection, &request_frame).await;
        let serve = async {
            let request = with_timeout(replier.accept()).await.unwrap();
            let meta = request.meta();
            assert_eq!((meta.sequence, meta.gap), (None, None));
            let reply = request.reply(TransferMeta::default()).await.unwrap();
            reply.finish().unwrap();
        };
        let (reply, ()) = tokio::join!(with_timeout(reply.read_to_end(64)), serve);
        assert_eq!(reply.unwrap(), b"\x57\x01\x01\xA0");
    }
}

/// A message is numbered before fan-out, so only the subscriber that missed it sees a gap.
#[tokio::test]
async fn dropped_copy_appears_as_a_gap() {
    let server = Server::with_config(config(DETECT)).await;
    let publisher = server.listener.publisher("/p").unwrap();
    let admitted = subscriber(&server, "t").await;
    let declined = subscriber(&server, "#").await;
    wait_until(|| publisher.filter_count() == 2).await;
    publisher.publish("t", "0").unwrap();
    // Stop sending copies for the filter "#".
    let publisher = publisher.with_admission(|request| match request.filter {
        "#" => Admission::DeclineCopies,
        _ => Admission::Record,
    });
    assert_eq!(publisher.publish("t", "1").unwrap(), 1);
    assert_eq!(publisher.publish("t", "2").unwrap(), 1);
    assert_eq!(publisher.dropped_on("t").unwrap().declined, 2);
    let publisher = publisher.with_admission(|_| Admission::Record);
    assert_eq!(publisher.publish("t", "3").unwrap(), 2);
    for number in 0..4 {
        let copy = with_timeout(admitted.1.recv()).await.unwrap();
        assert_eq!(
            (copy.meta().sequence, copy.meta().gap),
            (Some(number), None)
        );
    }
    let copy = with_timeout(declined.1.recv()).await.unwrap();
    assert_eq!((copy.meta().sequence, copy.meta().gap), (Some(0), None));
    let copy = with_timeout(declined.1.recv()).await.unwrap();
    let gap = copy.meta().gap.unwrap();
    assert_eq!((gap.expected, gap.seen, gap.missed()), (1, 3, 2));
}

async fn subscriber(server: &Server, filter: &str) -> (Runtime, weida::Subscriber) {
    let runtime = Runtime::new(config(server.runtime.config().guarantees)).unwrap();
    let subscriber = runtime.subscriber(Trust::by_address());
    with_timeout(subscriber.subscribe(filter)).await.unwrap();
    with_timeout(subscriber.connect(&server.url("/p")))
        .await
        .unwrap();
    (runtime, subscriber)
}

/// Once there is a subscriber, every message is numbered even if no filter matches. A message that
/// fails validation consumes no number.
#[tokio::test]
async fn publisher_numbers_each_topic_even_without_a_match() {
    let small_table = config_with_limits(DETECT, |limits| limits.max_sequence_scopes = 2);
    let server = Server::with_config(small_table).await;
    let publisher = server.listener.publisher("/p").unwrap();
    publisher.publish("t", "no subscriber yet").unwrap();
    let raw = raw_client(server.binding.local_addr(), DETECT).await;
    let subscribe = SubscriptionHeader::new("/p", "t");
    send_uni(&raw.connection, &frame(FrameKind::Subscribe, &subscribe)).await;
    wait_until(|| publisher.filter_count() == 1).await;
    publisher.publish("t", "x").unwrap();
    publisher.publish("u", "unwanted").unwrap();
    let subscribe = SubscriptionHeader::new("/p", "#");
    send_uni(&raw.connection, &frame(FrameKind::Subscribe, &subscribe)).await;
    wait_until(|| publisher.filter_count() == 2).await;
    let too_long = TransferMeta::default().with_content_type("c".repeat(257));
    let error = publisher.publish_with("t", &too_long, "x").unwrap_err();
    assert!(matches!(error, Error::LimitExceeded(_)), "{error}");
    publisher.publish("t", "x").unwrap();
    publisher.publish("u", "x").unwrap();
    publisher.publish("past the bound", "x").unwrap();
    let mut streamed = publisher.open("t");
    streamed.write_now("x").unwrap();
    assert_eq!(streamed.finish(), 1);
    let mut received = Vec::new();
    for _ in 0..5 {
        let bytes = next_frame(&raw.connection).await;
        let (preamble, rest) = bytes.split_at(3);
        let header = DataHeader::decode(&rest[..usize::from(preamble[2])]).unwrap();
        received.push((header.topic.unwrap().to_owned(), header.sequence));
    }
    received.sort();
    let expected = [
        ("past the bound", None),
        ("t", Some(0)),
        ("t", Some(1)),
        ("t", Some(2)),
        ("u", Some(1)),
    ];
    assert_eq!(
        received,
        expected.map(|(topic, number)| (topic.to_owned(), number))
    );
}

#[tokio::test]
async fn consumer_deliveries_are_numbered_by_path() {
    let server = Server::with_config(config(DETECT)).await;
    let acceptor = server.listener.acceptor("/q").unwrap();
    let raw = raw_client(server.binding.local_addr(), DETECT).await;
    let subscribe = SubscriptionHeader::new("/q", "");
    send_uni(&raw.connection, &frame(FrameKind::Subscribe, &subscribe)).await;
    let Incoming::Subscribed(consumer) = with_timeout(acceptor.accept()).await.unwrap() else {
        panic!("no subscription");
    };
    for number in 0..3 {
        with_timeout(consumer.deliver(TransferMeta::default(), b"x"))
            .await
            .unwrap();
        let expected = [&b"\x57\x01\x07\xA2\x00\x62/q\x06"[..], &[number], b"x"].concat();
        assert_eq!(next_frame(&raw.connection).await, expected);
    }
}

/// A send that is canceled while waiting for stream credit consumes no number.
#[tokio::test]
async fn canceled_send_leaves_no_gap() {
    let few_streams = config_with_limits(DETECT, |limits| limits.max_concurrent_uni_streams = 4);
    let server = Server::with_config(few_streams).await;
    let runtime = Runtime::new(config(DETECT)).unwrap();
    let (pusher, puller) = server.push_pull(&runtime, "/in").await;
    let mut sent = 0;
    let timeout = Duration::from_millis(200);
    while let Ok(result) = tokio::time::timeout(timeout, pusher.send(b"x")).await {
        result.unwrap();
        sent += 1;
        assert!(sent < 100, "credit never ran out");
    }
    let too_long = TransferMeta::default().with_content_type("c".repeat(257));
    assert!(
        with_timeout(pusher.send_with(too_long, b"x"))
            .await
            .is_err()
    );
    let more = async {
        for _ in 0..3 {
            with_timeout(pusher.send(b"x")).await.unwrap();
        }
    };
    let read = async {
        for number in 0..sent + 3 {
            let transfer = with_timeout(puller.recv()).await.unwrap();
            let meta = transfer.meta();
            assert_eq!((meta.sequence, meta.gap), (Some(number), None));
            transfer.collect(16).await.unwrap();
        }
    };
    tokio::join!(more, read);
}
