//! Interoperability of PAIR, SURVEY, BUS and datagram flows, over QUIC and Unix sockets.

use std::collections::BTreeSet;
use std::time::Duration;

use super::hosts::{ClientHost, ServerHost, client_runtime};
use super::{client, server};
use crate::common::interop::{
    Transport, let_sockets_park, on_quic_and_unix, stays_pending, with_timeout,
};

const LONG_DEADLINE: Duration = Duration::from_secs(3600);

/// Matches `LimitExceeded`, which has a payload only in this workspace's runtime.
fn is_limit_exceeded(error: &impl std::fmt::Debug) -> bool {
    format!("{error:?}").starts_with("LimitExceeded")
}

macro_rules! body {
    ($endpoint:expr) => {{
        let transfer = with_timeout($endpoint.recv()).await.unwrap();
        with_timeout(transfer.collect(32 << 20)).await.unwrap()
    }};
}

on_quic_and_unix! {
    pair_is_bidirectional,
    pair_rejects_a_second_peer,
    survey_collects_replies_and_errors,
    bus_reaches_every_other_member,
    flow_carries_datagrams_until_closed,
}

async fn pair_is_bidirectional(transport: Transport) {
    let remote = ServerHost::start(transport).await;
    let bound = remote.listener.pair("/pair").unwrap();
    let runtime = client_runtime();
    let client_pair = runtime.pair(client::Trust::by_address());
    assert_eq!(client_pair.path(), "");
    with_timeout(client_pair.connect(&remote.url("/pair")))
        .await
        .unwrap();
    // The client's `path` and the server's `peer_count` differ between the implementations; see
    // `docs/guides/migrating-from-alpha-11.md`.
    assert_eq!(bound.path(), "/pair");
    assert!(stays_pending(bound.send(b"too early")).await);
    with_timeout(client_pair.send(b"hello")).await.unwrap();
    assert_eq!(body!(bound), b"hello");
    assert_eq!(client_pair.peer_count(), 1);
    let large = vec![7; 3 << 20];
    for sent in [&b"x"[..], b"", &large] {
        let_sockets_park().await;
        let (result, received) =
            tokio::join!(with_timeout(bound.send(sent)), async { body!(client_pair) });
        result.unwrap();
        assert!(received == sent);
        let (result, received) =
            tokio::join!(with_timeout(client_pair.send(sent)), async { body!(bound) });
        result.unwrap();
        assert!(received == sent);
    }
    for n in 0..20_u8 {
        let meta = server::TransferMeta::default().with_topic("t");
        with_timeout(async {
            // On a Unix socket, the alpha.11 server fails the send if the client has no idle socket
            // open for it (a parked connection), so retry.
            while let Err(error) = bound.send_with(meta.clone(), &[n]).await {
                assert!(
                    matches!(error, server::Error::NoParkedConnection),
                    "{error}"
                );
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        })
        .await;
        let transfer = with_timeout(client_pair.recv()).await.unwrap();
        assert_eq!(transfer.meta().topic.as_deref(), Some("t"));
        assert_eq!(with_timeout(transfer.collect(8)).await.unwrap(), [n]);
    }
    let error = with_timeout(client_pair.connect(&remote.url("/pair")))
        .await
        .unwrap_err();
    assert!(is_limit_exceeded(&error), "{error}");
    let error = with_timeout(bound.connect(&remote.url("/pair")))
        .await
        .unwrap_err();
    assert!(matches!(error, server::Error::Unsupported), "{error}");
}

async fn pair_rejects_a_second_peer(transport: Transport) {
    let remote = ServerHost::start(transport).await;
    let bound = remote.listener.pair("/pair").unwrap();
    let first_runtime = client_runtime();
    let second_runtime = client_runtime();
    let first = first_runtime.pair(client::Trust::by_address());
    let second = second_runtime.pair(client::Trust::by_address());
    for pair in [&first, &second] {
        with_timeout(pair.connect(&remote.url("/pair")))
            .await
            .unwrap();
    }
    with_timeout(first.send(b"1")).await.unwrap();
    assert_eq!(body!(bound), b"1");
    let mut rejected = with_timeout(second.open(client::TransferMeta::default()))
        .await
        .unwrap();
    let written = with_timeout(async {
        rejected.write_all(&vec![7; 4 << 20]).await?;
        rejected.finish()?.delivered().await
    })
    .await;
    // Unix sockets cannot signal a rejection.
    if transport == Transport::Quic {
        let error = written.unwrap_err();
        // The published crate has no `Full`, and its `LimitExceeded` has no payload.
        let name = format!("{error:?}");
        assert!(name == "Full" || name == "LimitExceeded", "{error}");
    }
    assert!(stays_pending(bound.recv()).await);
    with_timeout(first.send(b"2")).await.unwrap();
    assert_eq!(body!(bound), b"2", "the first keeps working");
    drop(first);
    with_timeout(first_runtime.shutdown()).await;
    // Retry until the server has noticed the disconnect, which alpha.11 does not expose.
    let received = with_timeout(async {
        loop {
            second.send(b"3").await.unwrap();
            let timeout = Duration::from_millis(100);
            if let Ok(transfer) = tokio::time::timeout(timeout, bound.recv()).await {
                break transfer.unwrap();
            }
        }
    });
    let received = received.await;
    assert_eq!(with_timeout(received.collect(8)).await.unwrap(), b"3");
    let_sockets_park().await;
    with_timeout(bound.send(b"4")).await.unwrap();
    assert_eq!(body!(second), b"4");
}

/// Accepts one request and replies with `reply_body`, or rejects it if `reply_body` is `None`.
async fn respond(respondent: &server::Respondent, reply_body: Option<&[u8]>) {
    let mut request = with_timeout(respondent.accept()).await.unwrap();
    let body = with_timeout(request.body().read_capped(1 << 20))
        .await
        .unwrap();
    assert_eq!(body, b"load?");
    match reply_body {
        None => request.refuse(server::ErrorCode::Rejected).await,
        Some(reply_body) => {
            let reply = request.reply(server::TransferMeta::default());
            let mut reply = with_timeout(reply).await.unwrap();
            reply.write_all(reply_body).await.unwrap();
            reply.finish().unwrap();
        }
    }
}

async fn survey_collects_replies_and_errors(transport: Transport) {
    let runtime = client_runtime();
    let surveyor = runtime.surveyor(client::Trust::by_address());
    let mut run = with_timeout(surveyor.survey(b"?", LONG_DEADLINE))
        .await
        .unwrap();
    assert!(
        with_timeout(run.next(16)).await.is_none(),
        "having no respondent is not an error"
    );
    assert_eq!(run.respondents(), 0);
    let mut all = Vec::new();
    for _ in 0..3 {
        let remote = ServerHost::start(transport).await;
        let respondent = remote.listener.respondent("/s").unwrap();
        with_timeout(surveyor.connect(&remote.url("/s")))
            .await
            .unwrap();
        all.push((remote, respondent));
    }
    assert_eq!(surveyor.peer_count(), 3);
    let large = vec![7; 300_000];
    let mut run = with_timeout(surveyor.survey(b"load?", LONG_DEADLINE))
        .await
        .unwrap();
    assert_eq!(run.respondents(), 3);
    let replies = async {
        respond(&all[0].1, Some(b"low")).await;
        respond(&all[1].1, None).await;
        respond(&all[2].1, Some(&large)).await;
    };
    let collected = async {
        let mut replies = BTreeSet::new();
        let mut errors = Vec::new();
        while let Some(reply_body) = with_timeout(run.next(1 << 20)).await {
            match reply_body {
                Ok(reply_body) => drop(replies.insert(reply_body)),
                Err(error) => errors.push(error),
            }
        }
        (replies, errors)
    };
    let ((), (replies, errors)) = tokio::join!(replies, collected);
    assert!(replies == [b"low".to_vec(), large.clone()].into());
    assert!(
        matches!(errors[..], [client::Error::Rejected]),
        "{errors:?}"
    );
    assert_eq!(run.late(), 0);
    for (_, respondent) in &all {
        assert!(
            stays_pending(respondent.accept()).await,
            "each respondent got one request"
        );
    }
}

async fn bus_reaches_every_other_member(transport: Transport) {
    let remote = ServerHost::start(transport).await;
    let local = ClientHost::start(transport).await;
    let third = ClientHost::start(transport).await;
    let remote_member = remote
        .listener
        .bus("/bus", server::Trust::by_address())
        .unwrap();
    let local_member = local
        .listener
        .bus("/bus", client::Trust::by_address())
        .unwrap();
    let third_member = third
        .listener
        .bus("/bus", client::Trust::by_address())
        .unwrap();
    assert_eq!(with_timeout(remote_member.send(b"alone")).await.unwrap(), 0);
    for url in [&local.url("/bus"), &third.url("/bus")] {
        with_timeout(remote_member.connect(url)).await.unwrap();
    }
    for url in [&remote.url("/bus"), &third.url("/bus")] {
        with_timeout(local_member.connect(url)).await.unwrap();
    }
    for url in [&remote.url("/bus"), &local.url("/bus")] {
        with_timeout(third_member.connect(url)).await.unwrap();
    }
    assert_eq!(
        (remote_member.peer_count(), local_member.peer_count()),
        (2, 2)
    );
    let large = vec![7; 300_000];
    for sent in [&b"x"[..], b"", &large] {
        assert_eq!(with_timeout(remote_member.send(sent)).await.unwrap(), 2);
        assert!(body!(local_member) == sent && body!(third_member) == sent);
        assert_eq!(with_timeout(local_member.send(sent)).await.unwrap(), 2);
        assert!(body!(remote_member) == sent && body!(third_member) == sent);
        assert_eq!(with_timeout(third_member.send(sent)).await.unwrap(), 2);
        assert!(body!(remote_member) == sent && body!(local_member) == sent);
    }
    assert!(
        stays_pending(remote_member.recv()).await,
        "one copy each, no relay"
    );
    assert!(stays_pending(local_member.recv()).await);
    assert!(stays_pending(third_member.recv()).await);
    assert_eq!((remote_member.dropped(), local_member.dropped()), (0, 0));
    let max = server::Limits::default().subscriber_buffer_bytes;
    let error = with_timeout(remote_member.send(&vec![0; max + 1]))
        .await
        .unwrap_err();
    assert!(is_limit_exceeded(&error), "{error}");
    with_timeout(remote.runtime.shutdown()).await;
    // The alpha.11 client notices a closed Unix socket only when it opens its next stream.
    with_timeout(async {
        while local_member.send(b"left").await.unwrap() > 1 {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    })
    .await;
    assert_eq!(local_member.peer_count(), 1);
    assert_eq!(body!(third_member), b"left");
    with_timeout(local.runtime.shutdown()).await;
    with_timeout(third.runtime.shutdown()).await;
}

async fn flow_carries_datagrams_until_closed(transport: Transport) {
    let remote = ServerHost::start(transport).await;
    let acceptor = remote.listener.acceptor("/cam").unwrap();
    let _puller = remote.listener.puller("/pull").unwrap();
    let runtime = client_runtime();
    let peer = runtime.peer(client::Trust::by_address());
    with_timeout(peer.connect(&remote.url("/cam")))
        .await
        .unwrap();
    let meta = client::FlowMeta::default()
        .with_topic("t")
        .with_content_type("video");
    let flow = with_timeout(peer.open_flow(meta)).await.unwrap();
    let incoming = with_timeout(acceptor.accept()).await.unwrap();
    let server::Incoming::Flow(incoming_flow) = incoming else {
        panic!("not a flow: {incoming:?}");
    };
    let info = incoming_flow.info();
    assert_eq!(info.endpoint, "/cam");
    assert_eq!(info.topic.as_deref(), Some("t"));
    assert_eq!(info.content_type.as_deref(), Some("video"));
    for n in 0..100_usize {
        flow.send(vec![n as u8; n * 10]).unwrap();
        assert_eq!(
            with_timeout(incoming_flow.recv()).await.unwrap(),
            vec![n as u8; n * 10]
        );
    }
    let max = flow.max_payload().unwrap();
    assert!((1000..10_000).contains(&max), "{max}");
    let error = flow.send(vec![0; 10_000]).unwrap_err();
    assert!(matches!(error, client::Error::TooLarge { .. }), "{error}");
    assert_eq!((flow.stats().sent, flow.stats().too_large), (100, 1));
    assert_eq!(incoming_flow.stats().received, 100);
    flow.close();
    assert_eq!(with_timeout(incoming_flow.recv()).await, None);
    if transport == Transport::Unix {
        return; // Unix sockets cannot signal a rejection.
    }
    let send_until_error = async |flow: client::Flow| {
        with_timeout(async {
            loop {
                if let Err(error) = flow.send("x") {
                    return error;
                }
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        })
        .await
    };
    let flow = with_timeout(peer.open_flow(client::FlowMeta::default()))
        .await
        .unwrap();
    let server::Incoming::Flow(incoming_flow) = with_timeout(acceptor.accept()).await.unwrap()
    else {
        panic!("not a flow");
    };
    incoming_flow.refuse();
    let error = send_until_error(flow).await;
    assert!(matches!(error, client::Error::Rejected), "{error}");
    for (path, expected) in [
        ("/pull", client::Error::Unsupported),
        ("/nope", client::Error::UnknownEndpoint),
    ] {
        let peer = runtime.peer(client::Trust::by_address());
        with_timeout(peer.connect(&remote.url(path))).await.unwrap();
        let flow = with_timeout(peer.open_flow(client::FlowMeta::default()))
            .await
            .unwrap();
        assert_eq!(
            send_until_error(flow).await.to_string(),
            expected.to_string(),
            "{path}"
        );
    }
}
