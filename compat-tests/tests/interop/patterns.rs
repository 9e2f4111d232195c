//! PAIR, SURVEY, BUS and datagram flows [wire 11, 15]: what the two implementations make of each other, over QUIC and over a local socket.

use std::collections::BTreeSet;
use std::time::Duration;

use super::{client, server};
use crate::patience::{eventually, soon, stays_pending};

const LONG: Duration = Duration::from_secs(30);
const SHORT: Duration = Duration::from_millis(400);

/// The two spell this variant differently: ours carries the peer's reason.
fn is_limit(error: &impl std::fmt::Debug) -> bool {
    format!("{error:?}").starts_with("LimitExceeded")
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Via {
    Quic,
    Unix,
}

/// A serving runtime of either side, and the address it answers on.
macro_rules! served {
    ($name:ident, $side:ident) => {
        struct $name {
            runtime: $side::Runtime,
            listener: $side::Listener,
            /// The binding, and the folder of its socket.
            _bound: (Box<dyn std::fmt::Debug>, Option<tempfile::TempDir>),
            base: String,
        }

        impl $name {
            async fn start(via: Via) -> Self {
                let mut config = $side::RuntimeConfig::default();
                config.limits.datagram_receive_bytes = 65_536;
                let runtime = $side::Runtime::new(config).unwrap();
                let listener = runtime.listener();
                match via {
                    Via::Quic => {
                        let identity = $side::Identity::generate().unwrap();
                        let key = identity.fingerprint().unwrap().to_string();
                        let loopback = "127.0.0.1:0".parse().unwrap();
                        let binding = soon(listener.bind_quic(loopback, identity)).await.unwrap();
                        let base = format!("weida://{key}@{}", binding.local_addr());
                        Self {
                            runtime,
                            listener,
                            _bound: (Box::new(binding), None),
                            base,
                        }
                    }
                    Via::Unix => {
                        let dir = tempfile::tempdir().unwrap();
                        let socket = dir.path().join("w.sock");
                        let binding = listener.bind_unix(&socket).unwrap();
                        let encoded = socket.to_str().unwrap().replace('/', "%2F");
                        Self {
                            runtime,
                            listener,
                            _bound: (Box::new(binding), Some(dir)),
                            base: format!("weida+unix://{encoded}"),
                        }
                    }
                }
            }

            fn url(&self, path: &str) -> String {
                format!("{}{path}", self.base)
            }
        }
    };
}

served!(Served, server);
served!(Here, client);

fn dialler() -> client::Runtime {
    let mut config = client::RuntimeConfig::default();
    config.limits.datagram_receive_bytes = 65_536;
    client::Runtime::new(config).unwrap()
}

macro_rules! body {
    ($endpoint:expr) => {{
        let transfer = soon($endpoint.recv()).await.unwrap();
        soon(transfer.collect(32 << 20)).await.unwrap()
    }};
}

over_both! {
    wire_11_pair_talks_both_ways,
    wire_10_pair_taken_is_refused,
    wire_11_survey_collects_answers_and_refusals,
    wire_11_survey_leaves_late_answers_behind,
    wire_11_bus_reaches_every_other_member,
    wire_15_1_flow_carries_datagrams_and_ends,
}

async fn wire_11_pair_talks_both_ways(via: Via) {
    let there = Served::start(via).await;
    let bound = there.listener.pair("/pair").unwrap();
    let runtime = dialler();
    let dialling = runtime.pair(client::Trust::by_address());
    assert_eq!(dialling.path(), "");
    soon(dialling.connect(&there.url("/pair"))).await.unwrap();
    // `path` of the dialling end and `peer_count` of the bound one differ: docs/migration.md.
    assert_eq!(bound.path(), "/pair");
    assert!(stays_pending(bound.send(b"too early")).await);
    soon(dialling.send(b"hello")).await.unwrap();
    assert_eq!(body!(bound), b"hello");
    assert_eq!(dialling.peer_count(), 1);
    let large = vec![7; 3 << 20];
    for sent in [&b"x"[..], b"", &large] {
        let (back, got) = tokio::join!(soon(bound.send(sent)), async { body!(dialling) });
        back.unwrap();
        assert!(got == sent);
        let (forth, got) = tokio::join!(soon(dialling.send(sent)), async { body!(bound) });
        forth.unwrap();
        assert!(got == sent);
    }
    // One by one, because the published bound end does not wait for a parked connection.
    for n in 0..20_u8 {
        let meta = server::TransferMeta::default().with_topic("t");
        soon(bound.send_with(meta, &[n])).await.unwrap();
        let transfer = soon(dialling.recv()).await.unwrap();
        assert_eq!(transfer.meta().topic.as_deref(), Some("t"));
        assert_eq!(soon(transfer.collect(8)).await.unwrap(), [n]);
        tokio::time::sleep(Duration::from_millis(u64::from(via == Via::Unix) * 10)).await;
    }
    let error = soon(dialling.connect(&there.url("/pair")))
        .await
        .unwrap_err();
    assert!(is_limit(&error), "{error}");
    let error = soon(bound.connect(&there.url("/pair"))).await.unwrap_err();
    assert!(matches!(error, server::Error::Unsupported), "{error}");
}

async fn wire_10_pair_taken_is_refused(via: Via) {
    let there = Served::start(via).await;
    let bound = there.listener.pair("/pair").unwrap();
    let (first_runtime, second_runtime) = (dialler(), dialler());
    let first = first_runtime.pair(client::Trust::by_address());
    let second = second_runtime.pair(client::Trust::by_address());
    for pair in [&first, &second] {
        soon(pair.connect(&there.url("/pair"))).await.unwrap();
    }
    soon(first.send(b"1")).await.unwrap();
    assert_eq!(body!(bound), b"1");
    let mut refused = soon(second.open(client::TransferMeta::default()))
        .await
        .unwrap();
    let written = soon(async {
        refused.write_all(&vec![7; 4 << 20]).await?;
        refused.finish()?.delivered().await
    })
    .await;
    // Over a socket a refusal is invisible. [wire 20.4]
    if via == Via::Quic {
        let error = written.unwrap_err();
        assert!(is_limit(&error), "{error}");
    }
    assert!(stays_pending(bound.recv()).await);
    soon(first.send(b"2")).await.unwrap();
    assert_eq!(body!(bound), b"2", "the first keeps working");
    drop(first);
    soon(first_runtime.shutdown()).await;
    // Until the bound end knows, the next one is refused too; the published one does not say when.
    let heard = soon(async {
        loop {
            second.send(b"3").await.unwrap();
            let moment = Duration::from_millis(100);
            if let Ok(transfer) = tokio::time::timeout(moment, bound.recv()).await {
                break transfer.unwrap();
            }
        }
    });
    let heard = heard.await;
    assert_eq!(soon(heard.collect(8)).await.unwrap(), b"3");
    soon(bound.send(b"4")).await.unwrap();
    assert_eq!(body!(second), b"4");
}

/// Answers each question on `respondent` with `answer`; none is a refusal.
async fn answering(respondent: &server::Respondent, answer: Option<&[u8]>) {
    let mut request = soon(respondent.accept()).await.unwrap();
    let question = soon(request.body().read_capped(1 << 20)).await.unwrap();
    assert_eq!(question, b"load?");
    match answer {
        None => request.refuse(server::ErrorCode::Rejected).await,
        Some(answer) => {
            let reply = request.reply(server::TransferMeta::default());
            let mut reply = soon(reply).await.unwrap();
            reply.write_all(answer).await.unwrap();
            reply.finish().unwrap();
        }
    }
}

async fn wire_11_survey_collects_answers_and_refusals(via: Via) {
    let runtime = dialler();
    let surveyor = runtime.surveyor(client::Trust::by_address());
    let mut run = soon(surveyor.survey(b"?", LONG)).await.unwrap();
    assert!(
        soon(run.next(16)).await.is_none(),
        "having no respondent is not an error"
    );
    assert_eq!(run.respondents(), 0);
    let mut all = Vec::new();
    for _ in 0..3 {
        let there = Served::start(via).await;
        let respondent = there.listener.respondent("/s").unwrap();
        soon(surveyor.connect(&there.url("/s"))).await.unwrap();
        all.push((there, respondent));
    }
    assert_eq!(surveyor.peer_count(), 3);
    let large = vec![7; 300_000];
    let mut run = soon(surveyor.survey(b"load?", LONG)).await.unwrap();
    assert_eq!(run.respondents(), 3);
    let answers = async {
        answering(&all[0].1, Some(b"low")).await;
        answering(&all[1].1, None).await;
        answering(&all[2].1, Some(&large)).await;
    };
    let collected = async {
        let (mut answers, mut errors) = (BTreeSet::new(), Vec::new());
        while let Some(answer) = soon(run.next(1 << 20)).await {
            match answer {
                Ok(answer) => drop(answers.insert(answer)),
                Err(error) => errors.push(error),
            }
        }
        (answers, errors)
    };
    let ((), (answers, errors)) = tokio::join!(answers, collected);
    assert!(answers == [b"low".to_vec(), large.clone()].into());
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

async fn wire_11_survey_leaves_late_answers_behind(via: Via) {
    let runtime = dialler();
    let surveyor = runtime.surveyor(client::Trust::by_address());
    let there = Served::start(via).await;
    let respondent = there.listener.respondent("/s").unwrap();
    soon(surveyor.connect(&there.url("/s"))).await.unwrap();
    let mut run = soon(surveyor.survey(b"load?", SHORT)).await.unwrap();
    let mut late = soon(respondent.accept()).await.unwrap();
    soon(late.body().read_capped(64)).await.unwrap();
    assert!(soon(run.next(64)).await.is_none());
    let mut reply = soon(late.reply(server::TransferMeta::default()))
        .await
        .unwrap();
    drop(reply.write_all(b"late").await);
    drop(reply.finish());
    eventually(|| run.late() == 1).await;
    drop(run);
    // A run that is dropped ends its exchanges.
    let run = soon(surveyor.survey(b"load?", LONG)).await.unwrap();
    let request = soon(respondent.accept()).await.unwrap();
    let canceled = request.canceled();
    drop(run);
    // The published dialler says nothing of it on a socket.
    if via == Via::Quic {
        soon(canceled).await;
    }
}

async fn wire_11_bus_reaches_every_other_member(via: Via) {
    let (there, here) = (Served::start(via).await, Here::start(via).await);
    let third = Here::start(via).await;
    let at_there = there
        .listener
        .bus("/bus", server::Trust::by_address())
        .unwrap();
    let at_here = here
        .listener
        .bus("/bus", client::Trust::by_address())
        .unwrap();
    let at_third = third
        .listener
        .bus("/bus", client::Trust::by_address())
        .unwrap();
    assert_eq!(soon(at_there.send(b"alone")).await.unwrap(), 0);
    for url in [&here.url("/bus"), &third.url("/bus")] {
        soon(at_there.connect(url)).await.unwrap();
    }
    for url in [&there.url("/bus"), &third.url("/bus")] {
        soon(at_here.connect(url)).await.unwrap();
    }
    for url in [&there.url("/bus"), &here.url("/bus")] {
        soon(at_third.connect(url)).await.unwrap();
    }
    assert_eq!((at_there.peer_count(), at_here.peer_count()), (2, 2));
    let large = vec![7; 300_000];
    for sent in [&b"x"[..], b"", &large] {
        assert_eq!(soon(at_there.send(sent)).await.unwrap(), 2);
        assert!(body!(at_here) == sent && body!(at_third) == sent);
        assert_eq!(soon(at_here.send(sent)).await.unwrap(), 2);
        assert!(body!(at_there) == sent && body!(at_third) == sent);
        assert_eq!(soon(at_third.send(sent)).await.unwrap(), 2);
        assert!(body!(at_there) == sent && body!(at_here) == sent);
    }
    assert!(
        stays_pending(at_there.recv()).await,
        "one copy each, no relay"
    );
    assert!(stays_pending(at_here.recv()).await);
    assert!(stays_pending(at_third.recv()).await);
    assert_eq!((at_there.dropped(), at_here.dropped()), (0, 0));
    let max = server::Limits::default().subscriber_buffer_bytes;
    let error = soon(at_there.send(&vec![0; max + 1])).await.unwrap_err();
    assert!(is_limit(&error), "{error}");
    soon(there.runtime.shutdown()).await;
    // A dialler that does not watch its group notices with its next stream. [wire 20.4]
    soon(async {
        while at_here.send(b"left").await.unwrap() > 1 {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    })
    .await;
    assert_eq!(at_here.peer_count(), 1);
    assert_eq!(body!(at_third), b"left");
    soon(here.runtime.shutdown()).await;
    soon(third.runtime.shutdown()).await;
}

async fn wire_15_1_flow_carries_datagrams_and_ends(via: Via) {
    let there = Served::start(via).await;
    let acceptor = there.listener.acceptor("/cam").unwrap();
    let _puller = there.listener.puller("/pull").unwrap();
    let runtime = dialler();
    let peer = runtime.peer(client::Trust::by_address());
    soon(peer.connect(&there.url("/cam"))).await.unwrap();
    let meta = client::FlowMeta::default()
        .with_topic("t")
        .with_content_type("video");
    let flow = soon(peer.open_flow(meta)).await.unwrap();
    let arrived = soon(acceptor.accept()).await.unwrap();
    let server::Incoming::Flow(arriving) = arrived else {
        panic!("not a flow: {arrived:?}");
    };
    let info = arriving.info();
    assert_eq!(info.endpoint, "/cam");
    assert_eq!(info.topic.as_deref(), Some("t"));
    assert_eq!(info.content_type.as_deref(), Some("video"));
    for n in 0..100_usize {
        flow.send(vec![n as u8; n * 10]).unwrap();
        assert_eq!(soon(arriving.recv()).await.unwrap(), vec![n as u8; n * 10]);
    }
    let max = flow.max_payload().unwrap();
    assert!((1000..10_000).contains(&max), "{max}");
    let error = flow.send(vec![0; 10_000]).unwrap_err();
    assert!(matches!(error, client::Error::TooLarge { .. }), "{error}");
    assert_eq!((flow.stats().sent, flow.stats().too_large), (100, 1));
    assert_eq!(arriving.stats().received, 100);
    flow.close();
    assert_eq!(soon(arriving.recv()).await, None);
    if via == Via::Unix {
        return; // A refusal is invisible there. [wire 20.4]
    }
    let ended = async |flow: client::Flow| {
        soon(async {
            loop {
                if let Err(error) = flow.send("x") {
                    return error;
                }
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        })
        .await
    };
    let flow = soon(peer.open_flow(client::FlowMeta::default()))
        .await
        .unwrap();
    let server::Incoming::Flow(arriving) = soon(acceptor.accept()).await.unwrap() else {
        panic!("not a flow");
    };
    arriving.refuse();
    let error = ended(flow).await;
    assert!(matches!(error, client::Error::Rejected), "{error}");
    for (path, expected) in [
        ("/pull", client::Error::Unsupported),
        ("/nope", client::Error::UnknownEndpoint),
    ] {
        let peer = runtime.peer(client::Trust::by_address());
        soon(peer.connect(&there.url(path))).await.unwrap();
        let flow = soon(peer.open_flow(client::FlowMeta::default()))
            .await
            .unwrap();
        assert_eq!(
            ended(flow).await.to_string(),
            expected.to_string(),
            "{path}"
        );
    }
}
