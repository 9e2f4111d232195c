//! Tests of request/reply and peer identity.

use tokio::task::JoinSet;
use weida::{Error, ErrorCode, PeerIdentity, Replier, TransferMeta};

use super::connect_requester;
use crate::common::{TEST_TIMEOUT, client, stays_pending, with_timeout};
use crate::transports::fixture::{Fixture, Transport, on_every_transport};

on_every_transport! {
    requests_are_echoed,
    peer_identity_depends_on_the_transport,
    concurrent_exchanges_do_not_interleave,
    refuse_sends_the_given_code,
    reply_rejects_an_unread_request_body,
    taken_body_is_readable_after_the_reply,
    unknown_and_wrong_paths_return_typed_errors,
    request_and_reply_stream_concurrently,
    replier_notices_a_canceled_request,
    large_payloads_flow_in_both_directions,
    request_does_not_deadlock_with_a_streaming_reply,
    drain_waits_for_the_rest_of_a_request,
}

async fn echo(replier: Replier) {
    while let Ok(mut request) = replier.accept().await {
        let body = request.body().read_capped(1 << 20).await.unwrap();
        let mut reply = request.reply(TransferMeta::default()).await.unwrap();
        reply.write_all(&body).await.unwrap();
        reply.finish().unwrap();
    }
}

/// The replier echoes a request that exceeds all windows while it is still being sent.
async fn request_does_not_deadlock_with_a_streaming_reply(transport: Transport) {
    let fixture = Fixture::start(transport).await;
    let replier = fixture.listener.replier("/echo").unwrap();
    let _echo_task = JoinSet::from_iter([async move {
        let mut request = replier.accept().await.unwrap();
        let mut body = request.take_body();
        let mut reply = request.reply(TransferMeta::default()).await.unwrap();
        while let Some(chunk) = body.read_chunk(64 << 10).await.unwrap() {
            reply.write_chunk(chunk).await.unwrap();
        }
        reply.finish().unwrap();
    }]);
    let runtime = client();
    let requester = connect_requester(&fixture, &runtime, "/echo").await;
    let body: Vec<u8> = (0..8 << 20).map(|index: u32| (index >> 12) as u8).collect();
    let reply = with_timeout(requester.request(&body)).await.unwrap();
    assert!(with_timeout(reply.collect(8 << 20)).await.unwrap() == body);
}

/// The reply is complete before the replier has read the request.
async fn drain_waits_for_the_rest_of_a_request(transport: Transport) {
    const BYTES: usize = 8 << 20;
    let fixture = Fixture::start(transport).await;
    let replier = fixture.listener.replier("/x").unwrap();
    let runtime = client();
    let requester = connect_requester(&fixture, &runtime, "/x").await;
    let body = vec![5; BYTES];
    let response = async {
        let mut request = with_timeout(replier.accept()).await.unwrap();
        let body = request.take_body();
        let reply = with_timeout(request.reply(TransferMeta::default()))
            .await
            .unwrap();
        drop(reply.finish().unwrap());
        body
    };
    let (reply, rest) = tokio::join!(with_timeout(requester.request(&body)), response);
    assert_eq!(with_timeout(reply.unwrap().collect(1)).await.unwrap(), b"");
    let mut draining = Box::pin(runtime.drain(TEST_TIMEOUT));
    assert!(
        stays_pending(&mut draining).await,
        "the request has not been read yet"
    );
    let (drained, rest) = tokio::join!(with_timeout(draining), with_timeout(rest.collect(BYTES)));
    assert!(rest.unwrap() == body);
    assert_eq!(drained.outstanding, 0);
}

async fn requests_are_echoed(transport: Transport) {
    let fixture = Fixture::start(transport).await;
    let _echo_task = JoinSet::from_iter([echo(fixture.listener.replier("/echo").unwrap())]);
    let runtime = client();
    let requester = connect_requester(&fixture, &runtime, "/echo").await;
    for body in [&b"hello"[..], b"", &[7; 100_000]] {
        let reply = with_timeout(requester.request(body)).await.unwrap();
        assert_eq!(reply.meta().endpoint, None);
        assert_eq!(with_timeout(reply.collect(1 << 20)).await.unwrap(), body);
    }
}

async fn peer_identity_depends_on_the_transport(transport: Transport) {
    let fixture = Fixture::start(transport).await;
    let replier = fixture.listener.replier("/who").unwrap();
    let runtime = client();
    let requester = connect_requester(&fixture, &runtime, "/who").await;
    let (reply, ()) = tokio::join!(with_timeout(requester.request(b"?")), async {
        let request = with_timeout(replier.accept()).await.unwrap();
        assert!(request.meta().peer_chain.is_none(), "no client certificate");
        match transport {
            // Anonymous and in-process clients have no identity.
            Transport::Quic | Transport::Inproc => assert_eq!(request.meta().peer, None),
            Transport::Unix => assert_is_this_process(request.meta().peer),
        }
        let reply = request.reply(TransferMeta::default()).await.unwrap();
        reply.finish().unwrap();
    });
    let server = reply.unwrap().meta().peer;
    match transport {
        Transport::Quic => assert!(server.as_ref().and_then(PeerIdentity::key).is_some()),
        Transport::Inproc => assert_eq!(server, None),
        Transport::Unix => assert_is_this_process(server),
    }
}

/// Asserts that `peer` is this process.
fn assert_is_this_process(peer: Option<PeerIdentity>) {
    let principal = peer.and_then(|peer| peer.local()).unwrap();
    assert_eq!(principal.pid, Some(std::process::id()));
    let proc_metadata = std::fs::metadata("/proc/self").unwrap();
    assert_eq!(
        principal.uid,
        std::os::unix::fs::MetadataExt::uid(&proc_metadata)
    );
}

async fn concurrent_exchanges_do_not_interleave(transport: Transport) {
    let fixture = Fixture::start(transport).await;
    let _echo_task = JoinSet::from_iter([echo(fixture.listener.replier("/echo").unwrap())]);
    let runtime = client();
    let requester = connect_requester(&fixture, &runtime, "/echo").await;
    let request_one = |n: u32| {
        let requester = &requester;
        async move {
            let reply = requester.request(&n.to_be_bytes()).await.unwrap();
            assert_eq!(reply.collect(4).await.unwrap(), n.to_be_bytes());
        }
    };
    with_timeout(futures_util::future::join_all((0..200).map(request_one))).await;
}

async fn refuse_sends_the_given_code(transport: Transport) {
    let fixture = Fixture::start(transport).await;
    let replier = fixture.listener.replier("/x").unwrap();
    let runtime = client();
    let requester = connect_requester(&fixture, &runtime, "/x").await;
    for code in [
        ErrorCode::Rejected,
        ErrorCode::UnknownEndpoint,
        ErrorCode::Unsupported,
        ErrorCode::NoReply,
    ] {
        let (result, ()) = tokio::join!(with_timeout(requester.request(&[7; 4096])), async {
            with_timeout(replier.accept())
                .await
                .unwrap()
                .refuse(code)
                .await;
        });
        let expected = Error::from(code).to_string();
        assert_eq!(result.unwrap_err().to_string(), expected);
    }
    let (result, ()) = tokio::join!(with_timeout(requester.request(b"?")), async {
        drop(with_timeout(replier.accept()).await.unwrap());
    });
    assert!(matches!(result.unwrap_err(), Error::NoReply));
    assert_eq!(
        requester.peer_count(),
        1,
        "a rejection keeps the connection open"
    );
}

/// A Unix socket cannot signal this: the rest of the body is discarded and the sender sees no
/// error.
async fn reply_rejects_an_unread_request_body(transport: Transport) {
    let fixture = Fixture::start(transport).await;
    let replier = fixture.listener.replier("/x").unwrap();
    let runtime = client();
    let requester = connect_requester(&fixture, &runtime, "/x").await;
    let (mut request, reply) = with_timeout(requester.open(TransferMeta::default()))
        .await
        .unwrap();
    request.write_all(b"first").await.unwrap();
    let incoming = with_timeout(replier.accept()).await.unwrap();
    let mut response = with_timeout(incoming.reply(TransferMeta::default()))
        .await
        .unwrap();
    // Exceeds all windows and buffers.
    let outcome = with_timeout(async {
        for _ in 0..16 << 8 {
            request.write_all(&[0; 4096]).await?;
        }
        weida::Result::Ok(())
    });
    match (transport, outcome.await) {
        (Transport::Unix, outcome) => {
            outcome.unwrap();
            drop(request.finish().unwrap());
        }
        (_, outcome) => assert!(matches!(outcome, Err(Error::Rejected)), "{outcome:?}"),
    }
    response.write_all(b"done").await.unwrap();
    drop(response.finish().unwrap());
    let body = with_timeout(with_timeout(reply.recv()).await.unwrap().collect(16)).await;
    assert_eq!(body.unwrap(), b"done");
}

async fn taken_body_is_readable_after_the_reply(transport: Transport) {
    let fixture = Fixture::start(transport).await;
    let replier = fixture.listener.replier("/x").unwrap();
    let runtime = client();
    let requester = connect_requester(&fixture, &runtime, "/x").await;
    let (mut request, reply) = with_timeout(requester.open(TransferMeta::default()))
        .await
        .unwrap();
    request.write_all(b"first").await.unwrap();
    let mut incoming = with_timeout(replier.accept()).await.unwrap();
    let body = incoming.take_body();
    let mut response = with_timeout(incoming.reply(TransferMeta::default()))
        .await
        .unwrap();
    response.write_all(b"done").await.unwrap();
    drop(response.finish().unwrap());
    let reply = with_timeout(with_timeout(reply.recv()).await.unwrap().collect(16)).await;
    assert_eq!(reply.unwrap(), b"done");
    // The request continues after the reply is complete.
    request.write_all(b" and last").await.unwrap();
    drop(request.finish().unwrap());
    assert_eq!(
        with_timeout(body.collect(64)).await.unwrap(),
        b"first and last"
    );
}

async fn unknown_and_wrong_paths_return_typed_errors(transport: Transport) {
    let fixture = Fixture::start(transport).await;
    let _puller = fixture.listener.puller("/pull").unwrap();
    let _publisher = fixture.listener.publisher("/pub").unwrap();
    let runtime = client();
    let puller_error = match transport {
        Transport::Quic | Transport::Inproc => Error::Unsupported,
        // On a Unix socket, a request is indistinguishable from a push.
        Transport::Unix => Error::Canceled,
    };
    for (path, expected) in [
        ("/nope", Error::UnknownEndpoint),
        ("/pub", Error::Unsupported),
        ("/pull", puller_error),
    ] {
        let requester = connect_requester(&fixture, &runtime, path).await;
        for body in [&b"small"[..], &[0; 300_000]] {
            let error = with_timeout(requester.request(body)).await.unwrap_err();
            assert_eq!(error.to_string(), expected.to_string(), "{path}");
        }
        assert_eq!(
            requester.peer_count(),
            1,
            "a rejection keeps the connection open"
        );
    }
}

async fn request_and_reply_stream_concurrently(transport: Transport) {
    let fixture = Fixture::start(transport).await;
    let replier = fixture.listener.replier("/x").unwrap();
    let runtime = client();
    let requester = connect_requester(&fixture, &runtime, "/x").await;
    let serve = async {
        let mut incoming = with_timeout(replier.accept()).await.unwrap();
        let mut body = incoming.take_body();
        let mut response = incoming.reply(TransferMeta::default()).await.unwrap();
        while let Some(byte) = with_timeout(body.read_chunk(1)).await.unwrap() {
            response.write_all(&byte).await.unwrap();
        }
        response.finish().unwrap();
    };
    let requesting = async {
        let (mut request, reply) = with_timeout(requester.open(TransferMeta::default()))
            .await
            .unwrap();
        request.write_all(b"0").await.unwrap();
        let mut reply = with_timeout(reply.recv()).await.unwrap();
        for n in b'1'..b'9' {
            // Send each byte only after the previous one has been echoed.
            let echoed = with_timeout(reply.read_chunk(1)).await.unwrap().unwrap();
            assert_eq!(echoed[..], [n - 1]);
            request.write_all(&[n]).await.unwrap();
        }
        request.finish().unwrap();
        assert_eq!(
            with_timeout(reply.read_chunk(16)).await.unwrap().unwrap(),
            "8"
        );
        assert_eq!(with_timeout(reply.read_chunk(16)).await.unwrap(), None);
    };
    tokio::join!(serve, requesting);
}

async fn replier_notices_a_canceled_request(transport: Transport) {
    let fixture = Fixture::start(transport).await;
    let replier = fixture.listener.replier("/x").unwrap();
    let runtime = client();
    let requester = connect_requester(&fixture, &runtime, "/x").await;
    let (mut request, reply) = with_timeout(requester.open(TransferMeta::default()))
        .await
        .unwrap();
    request.write_all(b"?").await.unwrap();
    let incoming = with_timeout(replier.accept()).await.unwrap();
    let mut canceled = Box::pin(incoming.canceled());
    assert!(stays_pending(&mut canceled).await);
    let mut response = incoming.reply(TransferMeta::default()).await.unwrap();
    drop((reply, request));
    with_timeout(canceled).await;
    let error = with_timeout(async {
        loop {
            if let Err(error) = response.write_all(b"more").await {
                break error;
            }
            tokio::task::yield_now().await;
        }
    })
    .await;
    assert!(matches!(error, Error::Canceled), "{error}");
}

/// The payload exceeds the connection window.
async fn large_payloads_flow_in_both_directions(transport: Transport) {
    const BYTES: usize = 17 << 20;
    let fixture = Fixture::start(transport).await;
    let replier = fixture.listener.replier("/x").unwrap();
    let runtime = client();
    let requester = connect_requester(&fixture, &runtime, "/x").await;
    let serve = async {
        let mut incoming = with_timeout(replier.accept()).await.unwrap();
        let mut body = incoming.take_body();
        let mut response = incoming.reply(TransferMeta::default()).await.unwrap();
        while let Some(chunk) = with_timeout(body.read_chunk(1 << 20)).await.unwrap() {
            with_timeout(response.write_chunk(chunk)).await.unwrap();
        }
        response.finish().unwrap();
    };
    let requesting = async {
        let (mut request, reply) = with_timeout(requester.open(TransferMeta::default()))
            .await
            .unwrap();
        let send = async {
            for _ in 0..17 {
                with_timeout(request.write_all(&vec![5; 1 << 20]))
                    .await
                    .unwrap();
            }
            with_timeout(request.finish().unwrap().delivered())
                .await
                .unwrap();
        };
        let receive = async {
            let mut reply = with_timeout(reply.recv()).await.unwrap();
            let mut bytes = 0;
            while let Some(chunk) = with_timeout(reply.read_chunk(1 << 20)).await.unwrap() {
                assert!(chunk.iter().all(|byte| *byte == 5));
                bytes += chunk.len();
            }
            assert_eq!(bytes, BYTES);
        };
        tokio::join!(send, receive);
    };
    tokio::join!(serve, requesting);
}
