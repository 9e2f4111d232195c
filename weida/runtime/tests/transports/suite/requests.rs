//! Requests and replies, and who a peer is.

use std::time::Duration;

use tokio::task::JoinSet;
use weida::{Error, ErrorCode, PeerIdentity, Replier, TransferMeta};

use super::requester;
use crate::world::{Via, World, client, on_every_transport, soon, stays_pending};

on_every_transport! {
    tr_1_requests_are_answered,
    s8_1_the_transport_says_who_a_peer_is,
    tr_1_concurrent_exchanges_do_not_interleave,
    rr_2_rr_4_a_refusal_says_its_code,
    rr_3_an_unread_body_is_refused_by_the_reply,
    rr_3_a_body_that_was_taken_is_not,
    ad_2_unknown_and_wrong_paths_are_typed,
    lg_2_both_halves_stream_at_once,
    rr_5_a_requester_that_leaves_is_noticed,
    tr_1_large_payloads_cross_both_ways_at_once,
    lg_2_a_whole_request_may_be_answered_before_it_is_read,
    dr_2_a_drain_waits_for_the_rest_of_an_answered_request,
}

async fn echo(replier: Replier) {
    while let Ok(mut request) = replier.accept().await {
        let body = request.body().read_capped(1 << 20).await.unwrap();
        let mut reply = request.reply(TransferMeta::default()).await.unwrap();
        reply.write_all(&body).await.unwrap();
        reply.finish().unwrap();
    }
}

/// The replier sends back what it has read of a request larger than all windows;
/// `request` still returns, and with everything.
async fn lg_2_a_whole_request_may_be_answered_before_it_is_read(via: Via) {
    let world = World::start(via).await;
    let replier = world.listener.replier("/echo").unwrap();
    let _answering = JoinSet::from_iter([async move {
        let mut request = replier.accept().await.unwrap();
        let mut body = request.take_body();
        let mut reply = request.reply(TransferMeta::default()).await.unwrap();
        while let Some(chunk) = body.read_chunk(64 << 10).await.unwrap() {
            reply.write_chunk(chunk).await.unwrap();
        }
        reply.finish().unwrap();
    }]);
    let runtime = client();
    let requester = requester(&world, &runtime, "/echo").await;
    let body: Vec<u8> = (0..8 << 20).map(|at: u32| (at >> 12) as u8).collect();
    let reply = soon(requester.request(&body)).await.unwrap();
    assert!(soon(reply.collect(8 << 20)).await.unwrap() == body);
}

/// Whoever has the answer may end; what the replier has not read yet still arrives.
async fn dr_2_a_drain_waits_for_the_rest_of_an_answered_request(via: Via) {
    const BYTES: usize = 8 << 20;
    let world = World::start(via).await;
    let replier = world.listener.replier("/x").unwrap();
    let runtime = client();
    let requester = requester(&world, &runtime, "/x").await;
    let body = vec![5; BYTES];
    let answer = async {
        let mut request = soon(replier.accept()).await.unwrap();
        let body = request.take_body();
        let reply = soon(request.reply(TransferMeta::default())).await.unwrap();
        drop(reply.finish().unwrap());
        body
    };
    let (reply, rest) = tokio::join!(soon(requester.request(&body)), answer);
    assert_eq!(soon(reply.unwrap().collect(1)).await.unwrap(), b"");
    let mut draining = Box::pin(runtime.drain(Duration::from_secs(15)));
    assert!(
        stays_pending(&mut draining).await,
        "the request has not been read yet"
    );
    let (drained, rest) = tokio::join!(soon(draining), soon(rest.collect(BYTES)));
    assert!(rest.unwrap() == body);
    assert_eq!(drained.outstanding, 0);
}

async fn tr_1_requests_are_answered(via: Via) {
    let world = World::start(via).await;
    let _answering = JoinSet::from_iter([echo(world.listener.replier("/echo").unwrap())]);
    let runtime = client();
    let requester = requester(&world, &runtime, "/echo").await;
    for body in [&b"hello"[..], b"", &[7; 100_000]] {
        let reply = soon(requester.request(body)).await.unwrap();
        assert_eq!(reply.meta().endpoint, None);
        assert_eq!(soon(reply.collect(1 << 20)).await.unwrap(), body);
    }
}

/// S8-1, S8-3, ID-10: a key over QUIC for whoever has one, nobody in process.
async fn s8_1_the_transport_says_who_a_peer_is(via: Via) {
    let world = World::start(via).await;
    let replier = world.listener.replier("/who").unwrap();
    let runtime = client();
    let requester = requester(&world, &runtime, "/who").await;
    let (reply, ()) = tokio::join!(soon(requester.request(b"?")), async {
        let request = soon(replier.accept()).await.unwrap();
        assert!(request.meta().peer_chain.is_none(), "no client certificate");
        match via {
            // An anonymous client and a peer in the same process: nobody.
            Via::Quic | Via::Inproc => assert_eq!(request.meta().peer, None),
            Via::Unix => assert_own(request.meta().peer),
        }
        let reply = request.reply(TransferMeta::default()).await.unwrap();
        reply.finish().unwrap();
    });
    let server = reply.unwrap().meta().peer;
    match via {
        Via::Quic => assert!(server.as_ref().and_then(PeerIdentity::key).is_some()),
        Via::Inproc => assert_eq!(server, None),
        Via::Unix => assert_own(server),
    }
}

/// The kernel names this very process at both ends.
fn assert_own(peer: Option<PeerIdentity>) {
    let principal = peer.and_then(|peer| peer.local()).unwrap();
    assert_eq!(principal.pid, Some(std::process::id()));
    let own = std::fs::metadata("/proc/self").unwrap();
    assert_eq!(principal.uid, std::os::unix::fs::MetadataExt::uid(&own));
}

async fn tr_1_concurrent_exchanges_do_not_interleave(via: Via) {
    let world = World::start(via).await;
    let _answering = JoinSet::from_iter([echo(world.listener.replier("/echo").unwrap())]);
    let runtime = client();
    let requester = requester(&world, &runtime, "/echo").await;
    let one = |n: u32| {
        let requester = &requester;
        async move {
            let reply = requester.request(&n.to_be_bytes()).await.unwrap();
            assert_eq!(reply.collect(4).await.unwrap(), n.to_be_bytes());
        }
    };
    soon(futures_util::future::join_all((0..200).map(one))).await;
}

async fn rr_2_rr_4_a_refusal_says_its_code(via: Via) {
    let world = World::start(via).await;
    let replier = world.listener.replier("/x").unwrap();
    let runtime = client();
    let requester = requester(&world, &runtime, "/x").await;
    for code in [
        ErrorCode::Rejected,
        ErrorCode::UnknownEndpoint,
        ErrorCode::Unsupported,
        ErrorCode::NoReply,
    ] {
        let (asked, ()) = tokio::join!(soon(requester.request(&[7; 4096])), async {
            soon(replier.accept()).await.unwrap().refuse(code).await;
        });
        let expected = Error::from(code).to_string();
        assert_eq!(asked.unwrap_err().to_string(), expected);
    }
    let (asked, ()) = tokio::join!(soon(requester.request(b"?")), async {
        drop(soon(replier.accept()).await.unwrap());
    });
    assert!(matches!(asked.unwrap_err(), Error::NoReply));
    assert_eq!(
        requester.peer_count(),
        1,
        "a rejection keeps the connection open"
    );
}

/// On a socket nothing can say so: what is refused is read out there, and its
/// sender sees no failure. `[wire 20.3]`
async fn rr_3_an_unread_body_is_refused_by_the_reply(via: Via) {
    let world = World::start(via).await;
    let replier = world.listener.replier("/x").unwrap();
    let runtime = client();
    let requester = requester(&world, &runtime, "/x").await;
    let (mut request, reply) = soon(requester.open(TransferMeta::default())).await.unwrap();
    request.write_all(b"first").await.unwrap();
    let incoming = soon(replier.accept()).await.unwrap();
    let mut answer = soon(incoming.reply(TransferMeta::default())).await.unwrap();
    // More than any window or buffer holds.
    let outcome = soon(async {
        for _ in 0..16 << 8 {
            request.write_all(&[0; 4096]).await?;
        }
        weida::Result::Ok(())
    });
    match (via, outcome.await) {
        (Via::Unix, outcome) => {
            outcome.unwrap();
            drop(request.finish().unwrap());
        }
        (_, outcome) => assert!(matches!(outcome, Err(Error::Rejected)), "{outcome:?}"),
    }
    answer.write_all(b"done").await.unwrap();
    drop(answer.finish().unwrap());
    let body = soon(soon(reply.recv()).await.unwrap().collect(16)).await;
    assert_eq!(body.unwrap(), b"done");
}

async fn rr_3_a_body_that_was_taken_is_not(via: Via) {
    let world = World::start(via).await;
    let replier = world.listener.replier("/x").unwrap();
    let runtime = client();
    let requester = requester(&world, &runtime, "/x").await;
    let (mut request, reply) = soon(requester.open(TransferMeta::default())).await.unwrap();
    request.write_all(b"first").await.unwrap();
    let mut incoming = soon(replier.accept()).await.unwrap();
    let body = incoming.take_body();
    let mut answer = soon(incoming.reply(TransferMeta::default())).await.unwrap();
    answer.write_all(b"done").await.unwrap();
    drop(answer.finish().unwrap());
    let reply = soon(soon(reply.recv()).await.unwrap().collect(16)).await;
    assert_eq!(reply.unwrap(), b"done");
    // The whole reply is here, and the request goes on.
    request.write_all(b" and last").await.unwrap();
    drop(request.finish().unwrap());
    assert_eq!(soon(body.collect(64)).await.unwrap(), b"first and last");
}

async fn ad_2_unknown_and_wrong_paths_are_typed(via: Via) {
    let world = World::start(via).await;
    let _puller = world.listener.puller("/pull").unwrap();
    let _publisher = world.listener.publisher("/pub").unwrap();
    let runtime = client();
    let on_a_one_way_path = match via {
        Via::Quic | Via::Inproc => Error::Unsupported,
        // It cannot be told from a push there. [wire 20.4]
        Via::Unix => Error::Canceled,
    };
    for (path, expected) in [
        ("/nope", Error::UnknownEndpoint),
        ("/pub", Error::Unsupported),
        ("/pull", on_a_one_way_path),
    ] {
        let requester = requester(&world, &runtime, path).await;
        for body in [&b"small"[..], &[0; 300_000]] {
            let error = soon(requester.request(body)).await.unwrap_err();
            assert_eq!(error.to_string(), expected.to_string(), "{path}");
        }
        assert_eq!(
            requester.peer_count(),
            1,
            "a rejection keeps the connection open"
        );
    }
}

async fn lg_2_both_halves_stream_at_once(via: Via) {
    let world = World::start(via).await;
    let replier = world.listener.replier("/x").unwrap();
    let runtime = client();
    let requester = requester(&world, &runtime, "/x").await;
    let serve = async {
        let mut incoming = soon(replier.accept()).await.unwrap();
        let mut body = incoming.take_body();
        let mut answer = incoming.reply(TransferMeta::default()).await.unwrap();
        while let Some(byte) = soon(body.read_chunk(1)).await.unwrap() {
            answer.write_all(&byte).await.unwrap();
        }
        answer.finish().unwrap();
    };
    let ask = async {
        let (mut request, reply) = soon(requester.open(TransferMeta::default())).await.unwrap();
        request.write_all(b"0").await.unwrap();
        let mut reply = soon(reply.recv()).await.unwrap();
        for n in b'1'..b'9' {
            // The next byte goes out only after the last one came back.
            let back = soon(reply.read_chunk(1)).await.unwrap().unwrap();
            assert_eq!(back[..], [n - 1]);
            request.write_all(&[n]).await.unwrap();
        }
        request.finish().unwrap();
        assert_eq!(soon(reply.read_chunk(16)).await.unwrap().unwrap(), "8");
        assert_eq!(soon(reply.read_chunk(16)).await.unwrap(), None);
    };
    tokio::join!(serve, ask);
}

async fn rr_5_a_requester_that_leaves_is_noticed(via: Via) {
    let world = World::start(via).await;
    let replier = world.listener.replier("/x").unwrap();
    let runtime = client();
    let requester = requester(&world, &runtime, "/x").await;
    let (mut request, reply) = soon(requester.open(TransferMeta::default())).await.unwrap();
    request.write_all(b"?").await.unwrap();
    let incoming = soon(replier.accept()).await.unwrap();
    let mut canceled = Box::pin(incoming.canceled());
    assert!(stays_pending(&mut canceled).await);
    let mut answer = incoming.reply(TransferMeta::default()).await.unwrap();
    drop((reply, request));
    soon(canceled).await;
    let error = soon(async {
        loop {
            if let Err(error) = answer.write_all(b"more").await {
                break error;
            }
            tokio::task::yield_now().await;
        }
    })
    .await;
    assert!(matches!(error, Error::Canceled), "{error}");
}

/// `[wire 30]` item 20: more than a connection window, both ways at once.
async fn tr_1_large_payloads_cross_both_ways_at_once(via: Via) {
    const BYTES: usize = 17 << 20;
    let world = World::start(via).await;
    let replier = world.listener.replier("/x").unwrap();
    let runtime = client();
    let requester = requester(&world, &runtime, "/x").await;
    let serve = async {
        let mut incoming = soon(replier.accept()).await.unwrap();
        let mut body = incoming.take_body();
        let mut answer = incoming.reply(TransferMeta::default()).await.unwrap();
        while let Some(chunk) = soon(body.read_chunk(1 << 20)).await.unwrap() {
            soon(answer.write_chunk(chunk)).await.unwrap();
        }
        answer.finish().unwrap();
    };
    let ask = async {
        let (mut request, reply) = soon(requester.open(TransferMeta::default())).await.unwrap();
        let send = async {
            for _ in 0..17 {
                soon(request.write_all(&vec![5; 1 << 20])).await.unwrap();
            }
            soon(request.finish().unwrap().delivered()).await.unwrap();
        };
        let receive = async {
            let mut reply = soon(reply.recv()).await.unwrap();
            let mut bytes = 0;
            while let Some(chunk) = soon(reply.read_chunk(1 << 20)).await.unwrap() {
                assert!(chunk.iter().all(|byte| *byte == 5));
                bytes += chunk.len();
            }
            assert_eq!(bytes, BYTES);
        };
        tokio::join!(send, receive);
    };
    tokio::join!(serve, ask);
}
