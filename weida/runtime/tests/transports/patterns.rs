//! PAIR, SURVEY and BUS, the same bodies on every transport.
//! `[weida 12, TR-1]`, `[wire 11]`

use std::collections::BTreeSet;
use std::time::Duration;

use weida::{
    BusMember, Error, ErrorCode, IncomingRequest, Limits, Paired, Respondent, Runtime,
    RuntimeConfig, Surveyor, TransferMeta,
};

use super::world::{
    Via, World, client, eventually, on_every_transport, quick_redial, soon, stays_pending, terms,
};

on_every_transport! {
    weida_12_pair_talks_both_ways_once_the_dialler_has_spoken,
    weida_12_pair_has_exactly_one_peer,
    weida_12_pair_comes_back_after_a_restart,
    weida_12_pair_carries_bursts_and_large_bodies_from_the_bound_end,
    weida_12_survey_asks_everybody_once,
    weida_12_survey_without_respondents_is_empty,
    weida_12_survey_counts_a_refusal_as_one_answer,
    weida_12_survey_ends_at_its_deadline,
    weida_12_survey_that_is_dropped_ends_its_exchanges,
    weida_12_survey_and_request_are_one_on_the_wire,
    weida_12_bus_reaches_every_other_member_and_never_itself,
    weida_12_bus_does_not_relay,
    weida_12_bus_member_comes_back_after_a_restart,
}

/// Anybody's patience, in a survey that is not about its deadline.
const LONG: Duration = Duration::from_secs(30);
const SHORT: Duration = Duration::from_millis(300);

// === PAIR ===

async fn pair(world: &World, runtime: &Runtime, path: &str) -> (Paired, Paired) {
    let bound = world.listener.pair(path).unwrap();
    let dialling = runtime.pair(terms());
    assert_eq!((bound.path(), dialling.path()), (path, ""));
    soon(dialling.connect(&world.url(path))).await.unwrap();
    assert_eq!((dialling.path(), dialling.peer_count()), (path, 1));
    (bound, dialling)
}

async fn body(pair: &Paired) -> Vec<u8> {
    let transfer = soon(pair.recv()).await.unwrap();
    soon(transfer.collect(32 << 20)).await.unwrap()
}

async fn weida_12_pair_talks_both_ways_once_the_dialler_has_spoken(via: Via) {
    let world = World::start(via).await;
    let runtime = client();
    let (bound, dialling) = pair(&world, &runtime, "/pair").await;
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
        soon(bound.send(b"welcome")).await.unwrap();
    };
    let speaking = async {
        assert!(stays_pending(dialling.recv()).await);
        let meta = TransferMeta::default().with_content_type("text/plain");
        soon(dialling.send_with(meta, b"hello")).await.unwrap();
    };
    tokio::join!(waiting, speaking);
    let hello = soon(bound.recv()).await.unwrap();
    assert_eq!(hello.meta().endpoint.as_deref(), Some("/pair"));
    assert_eq!(hello.meta().content_type.as_deref(), Some("text/plain"));
    assert_eq!(soon(hello.collect(16)).await.unwrap(), b"hello");
    let welcome = soon(dialling.recv()).await.unwrap();
    assert_eq!(welcome.meta().endpoint.as_deref(), Some("/pair"));
    assert_eq!(soon(welcome.collect(16)).await.unwrap(), b"welcome");
    assert_eq!(bound.peer_count(), 1);

    let meta = TransferMeta::default().with_topic("t");
    let mut streamed = soon(bound.open(meta)).await.unwrap();
    streamed.write_all(b"streamed").await.unwrap();
    soon(streamed.finish().unwrap().delivered()).await.unwrap();
    let streamed = soon(dialling.recv()).await.unwrap();
    assert_eq!(streamed.meta().topic.as_deref(), Some("t"));
    assert_eq!(soon(streamed.collect(16)).await.unwrap(), b"streamed");
    let mut streamed = soon(dialling.open(TransferMeta::default())).await.unwrap();
    streamed.write_all(b"back").await.unwrap();
    soon(streamed.finish().unwrap().delivered()).await.unwrap();
    assert_eq!(body(&bound).await, b"back");

    assert!(bound.connection_stats().is_empty() && bound.events().is_none());
    assert_eq!(dialling.connection_stats().len(), 1);
    assert!(dialling.events().is_some());
    assert_eq!((bound.dropped(), dialling.dropped()), (0, 0));
}

async fn weida_12_pair_has_exactly_one_peer(via: Via) {
    let world = World::start(via).await;
    let (first_runtime, second_runtime) = (client(), client());
    let (bound, first) = pair(&world, &first_runtime, "/pair").await;
    let url = world.url("/pair");
    // At the one that dials: once.
    let error = soon(first.connect(&url)).await.unwrap_err();
    assert!(matches!(error, Error::LimitExceeded(None)), "{error}");
    let error = soon(bound.connect(&url)).await.unwrap_err();
    assert!(matches!(error, Error::Unsupported), "{error}");
    assert_eq!(first.peer_count(), 1);
    // At the one that is bound: whoever spoke first.
    soon(first.send(b"first")).await.unwrap();
    assert_eq!(body(&bound).await, b"first");
    let second = second_runtime.pair(terms());
    soon(second.connect(&url)).await.unwrap();
    let mut refused = soon(second.open(TransferMeta::default())).await.unwrap();
    let written = async {
        refused.write_all(&vec![7; 4 << 20]).await?;
        refused.finish()?.delivered().await
    };
    match (via, soon(written).await) {
        // A refusal is invisible on a socket. [wire 20.4]
        (Via::Unix, written) => drop(written),
        (_, written) => {
            let error = written.unwrap_err();
            assert!(matches!(error, Error::LimitExceeded(None)), "{error}");
        }
    }
    soon(second.send(b"refused")).await.unwrap();
    assert!(
        stays_pending(bound.recv()).await,
        "only the first peer is accepted"
    );
    soon(bound.send(b"to the first")).await.unwrap();
    assert_eq!(body(&first).await, b"to the first");
    assert!(stays_pending(second.recv()).await);
    soon(first.send(b"still")).await.unwrap();
    assert_eq!(body(&bound).await, b"still");
    // Until it is gone.
    drop(first);
    soon(first_runtime.shutdown()).await;
    eventually(|| bound.peer_count() == 0).await;
    soon(second.send(b"mine")).await.unwrap();
    assert_eq!(body(&bound).await, b"mine");
    soon(bound.send(b"yours")).await.unwrap();
    assert_eq!(body(&second).await, b"yours");
}

/// RD-5, OB-2: the dialler dials again and sends what it held; then the bound
/// end can send again.
async fn weida_12_pair_comes_back_after_a_restart(via: Via) {
    let world = World::start(via).await;
    let runtime = quick_redial();
    let (bound, dialling) = pair(&world, &runtime, "/pair").await;
    soon(dialling.send(b"before")).await.unwrap();
    assert_eq!(body(&bound).await, b"before");
    drop(bound);
    let place = soon(world.stop()).await;
    eventually(|| dialling.peer_count() == 0).await;
    soon(dialling.send(b"held")).await.unwrap();
    assert_eq!(
        (dialling.outbox_messages(), dialling.outbox_bytes()),
        (1, 4)
    );
    let runtime = Runtime::new(RuntimeConfig::default()).unwrap();
    let (_world, bound) =
        World::of(runtime, place, |listener| listener.pair("/pair").unwrap()).await;
    assert_eq!(body(&bound).await, b"held");
    soon(bound.send(b"again")).await.unwrap();
    assert_eq!(body(&dialling).await, b"again");
    assert_eq!(dialling.connection_stats()[0].redials, 1);
}

/// More messages than a socket's dialler parks connections.
async fn weida_12_pair_carries_bursts_and_large_bodies_from_the_bound_end(via: Via) {
    let world = World::start(via).await;
    let runtime = client();
    let (bound, dialling) = pair(&world, &runtime, "/pair").await;
    soon(dialling.send(b"hello")).await.unwrap();
    assert_eq!(body(&bound).await, b"hello");
    let send = async {
        for n in 0..100_u8 {
            soon(bound.send(&[n])).await.unwrap();
        }
    };
    let receive = async {
        let mut seen = BTreeSet::new();
        for _ in 0..100 {
            seen.extend(body(&dialling).await);
        }
        seen
    };
    let ((), seen) = tokio::join!(send, receive);
    assert_eq!(seen, (0..100).collect());
    let large = vec![9; 17 << 20];
    let (sent, got) = tokio::join!(soon(bound.send(&large)), body(&dialling));
    sent.unwrap();
    assert!(got == large);
}

// === SURVEY ===

/// `count` respondents, each a listener of its own.
async fn respondents(via: Via, count: usize) -> Vec<(World, Respondent)> {
    let mut all = Vec::new();
    for _ in 0..count {
        let world = World::start(via).await;
        let respondent = world.listener.respondent("/s").unwrap();
        assert_eq!(respondent.path(), "/s");
        all.push((world, respondent));
    }
    all
}

async fn surveyor(runtime: &Runtime, all: &[(World, Respondent)]) -> Surveyor {
    let surveyor = runtime.surveyor(terms());
    for (world, _) in all {
        soon(surveyor.connect(&world.url("/s"))).await.unwrap();
    }
    assert_eq!(surveyor.peer_count(), all.len());
    assert_eq!(surveyor.connection_stats().len(), all.len());
    surveyor
}

/// Takes one question and sees that it says `question`.
async fn asked(respondent: &Respondent, question: &[u8]) -> IncomingRequest {
    let mut request = soon(respondent.accept()).await.unwrap();
    let body = soon(request.body().read_capped(1 << 20)).await.unwrap();
    assert!(body == question);
    request
}

async fn answer(request: IncomingRequest, body: &[u8]) {
    let mut reply = soon(request.reply(TransferMeta::default())).await.unwrap();
    soon(reply.write_all(body)).await.unwrap();
    reply.finish().unwrap();
}

async fn weida_12_survey_asks_everybody_once(via: Via) {
    let all = respondents(via, 3).await;
    let runtime = client();
    let surveyor = surveyor(&runtime, &all).await;
    // Dialled twice is still one to ask.
    soon(surveyor.connect(&all[0].0.url("/s"))).await.unwrap();
    assert_eq!(surveyor.peer_count(), 3);
    for question in [&b"load?"[..], b"", &[7; 100_000]] {
        let mut run = soon(surveyor.survey(question, LONG)).await.unwrap();
        assert_eq!(run.respondents(), 3);
        let answering = async {
            for (n, (_, respondent)) in all.iter().enumerate() {
                let request = asked(respondent, question).await;
                answer(request, format!("{n}").as_bytes()).await;
            }
        };
        let collecting = async {
            let mut answers = BTreeSet::new();
            while let Some(answer) = soon(run.next(16)).await {
                answers.insert(String::from_utf8(answer.unwrap()).unwrap());
            }
            answers
        };
        let ((), answers) = tokio::join!(answering, collecting);
        assert_eq!(answers, ["0", "1", "2"].map(String::from).into());
        assert!(
            soon(run.next(16)).await.is_none(),
            "the survey stays finished"
        );
        assert_eq!(run.late(), 0);
    }
    for (_, respondent) in &all {
        assert!(
            stays_pending(respondent.accept()).await,
            "each respondent got one request"
        );
    }
}

async fn weida_12_survey_without_respondents_is_empty(via: Via) {
    let runtime = client();
    let surveyor = runtime.surveyor(terms());
    let mut run = soon(surveyor.survey(b"?", LONG)).await.unwrap();
    assert_eq!(run.respondents(), 0);
    assert!(soon(run.next(16)).await.is_none());
    // One that left is nobody either.
    let all = respondents(via, 1).await;
    let url = all[0].0.url("/s");
    soon(surveyor.connect(&url)).await.unwrap();
    assert!(surveyor.disconnect(&url) && !surveyor.disconnect(&url));
    let mut run = soon(surveyor.survey(b"?", LONG)).await.unwrap();
    assert!(soon(run.next(16)).await.is_none());
    assert_eq!((run.respondents(), run.late()), (0, 0));
}

async fn weida_12_survey_counts_a_refusal_as_one_answer(via: Via) {
    let all = respondents(via, 4).await;
    let runtime = client();
    let surveyor = surveyor(&runtime, &all).await;
    let mut run = soon(surveyor.survey(b"?", LONG)).await.unwrap();
    let requests = [
        asked(&all[0].1, b"?").await,
        asked(&all[1].1, b"?").await,
        asked(&all[2].1, b"?").await,
        asked(&all[3].1, b"?").await,
    ];
    let [refusing, leaving, talking, good] = requests;
    refusing.refuse(ErrorCode::Rejected).await;
    drop(leaving);
    answer(talking, &[7; 1000]).await;
    answer(good, b"yes").await;
    let (mut answers, mut errors) = (Vec::new(), BTreeSet::new());
    while let Some(answer) = soon(run.next(100)).await {
        match answer {
            Ok(body) => answers.push(body),
            Err(error) => drop(errors.insert(error.to_string())),
        }
    }
    assert_eq!(answers, [b"yes"]);
    let expected = [Error::Rejected, Error::NoReply, Error::LimitExceeded(None)];
    assert_eq!(errors, expected.map(|error| error.to_string()).into());
}

/// The deadline is local: whoever answers after it is told that nobody waits,
/// and counted.
async fn weida_12_survey_ends_at_its_deadline(via: Via) {
    let all = respondents(via, 3).await;
    let runtime = client();
    let surveyor = surveyor(&runtime, &all).await;
    let mut run = soon(surveyor.survey(b"?", SHORT)).await.unwrap();
    let quick = asked(&all[0].1, b"?").await;
    let half = asked(&all[1].1, b"?").await;
    let slow = asked(&all[2].1, b"?").await;
    let slow_is_canceled = slow.canceled();
    answer(quick, b"quick").await;
    // Its body is still on the way when time is up.
    let mut half = soon(half.reply(TransferMeta::default())).await.unwrap();
    soon(half.write_all(b"ha")).await.unwrap();
    assert_eq!(soon(run.next(16)).await.unwrap().unwrap(), b"quick");
    let before = tokio::time::Instant::now();
    assert!(soon(run.next(16)).await.is_none());
    assert!(before.elapsed() < LONG / 2);
    assert_eq!(run.late(), 1, "the incomplete reply is late");
    answer(slow, b"slow").await;
    eventually(|| run.late() == 2).await;
    assert!(soon(run.next(16)).await.is_none());
    assert_eq!((run.late(), run.respondents()), (2, 3));
    drop(run);
    soon(slow_is_canceled).await;
}

async fn weida_12_survey_that_is_dropped_ends_its_exchanges(via: Via) {
    let all = respondents(via, 1).await;
    let runtime = client();
    let surveyor = surveyor(&runtime, &all).await;
    let run = soon(surveyor.survey(b"?", LONG)).await.unwrap();
    let request = asked(&all[0].1, b"?").await;
    let mut canceled = Box::pin(request.canceled());
    assert!(stays_pending(&mut canceled).await);
    drop(run);
    soon(canceled).await;
    assert_eq!(surveyor.peer_count(), 1, "the connection stays open");
}

async fn weida_12_survey_and_request_are_one_on_the_wire(via: Via) {
    let world = World::start(via).await;
    let respondent = world.listener.respondent("/s").unwrap();
    let replier = world.listener.replier("/r").unwrap();
    let runtime = client();
    let requester = runtime.requester(terms());
    soon(requester.connect(&world.url("/s"))).await.unwrap();
    let (reply, ()) = tokio::join!(soon(requester.request(b"?")), async {
        answer(asked(&respondent, b"?").await, b"!").await;
    });
    assert_eq!(soon(reply.unwrap().collect(8)).await.unwrap(), b"!");
    let surveyor = runtime.surveyor(terms());
    soon(surveyor.connect(&world.url("/r"))).await.unwrap();
    let mut run = soon(surveyor.survey(b"?", LONG)).await.unwrap();
    answer(soon(replier.accept()).await.unwrap(), b"!").await;
    assert_eq!(soon(run.next(8)).await.unwrap().unwrap(), b"!");
}

// === BUS ===

/// A member on a listener of its own.
async fn member(via: Via) -> (World, BusMember) {
    let world = World::start(via).await;
    let member = world.listener.bus("/bus", terms()).unwrap();
    assert_eq!(member.path(), "/bus");
    (world, member)
}

async fn join(from: &BusMember, to: &World) {
    soon(from.connect(&to.url("/bus"))).await.unwrap();
}

async fn heard(member: &BusMember) -> Vec<u8> {
    let transfer = soon(member.recv()).await.unwrap();
    soon(transfer.collect(1 << 20)).await.unwrap()
}

async fn weida_12_bus_reaches_every_other_member_and_never_itself(via: Via) {
    let all = [member(via).await, member(via).await, member(via).await];
    for (n, (_, from)) in all.iter().enumerate() {
        assert_eq!(soon(from.send(b"alone")).await.unwrap(), 0);
        for (m, (world, _)) in all.iter().enumerate() {
            if n != m {
                join(from, world).await;
                // Joined twice is joined.
                join(from, world).await;
            }
        }
        assert_eq!(from.peer_count(), 2);
        assert!(!from.connection_stats().is_empty());
    }
    let big = vec![3; 200_000];
    for (n, (_, from)) in all.iter().enumerate() {
        for body in [&b"x"[..], b"", &big] {
            assert_eq!(soon(from.send(body)).await.unwrap(), 2);
            for (m, (_, to)) in all.iter().enumerate() {
                if n != m {
                    assert!(heard(to).await == body);
                }
            }
        }
    }
    let meta = TransferMeta::default().with_topic("t");
    assert_eq!(soon(all[0].1.send_with(meta, b"m")).await.unwrap(), 2);
    for (_, to) in &all[1..] {
        let copy = soon(to.recv()).await.unwrap();
        assert_eq!(copy.meta().topic.as_deref(), Some("t"));
        assert_eq!(copy.meta().endpoint.as_deref(), Some("/bus"));
    }
    for (_, member) in &all {
        assert!(stays_pending(member.recv()).await, "one copy each");
        assert_eq!(member.dropped(), 0);
    }
    // Leaving is the end of a connection and nothing more.
    let url = all[1].0.url("/bus");
    assert!(all[0].1.disconnect(&url) && !all[0].1.disconnect(&url));
    assert_eq!(soon(all[0].1.send(b"two")).await.unwrap(), 1);
    assert_eq!(heard(&all[2].1).await, b"two");
    assert!(stays_pending(all[1].1.recv()).await);
}

async fn weida_12_bus_does_not_relay(via: Via) {
    let (a, b, c) = (member(via).await, member(via).await, member(via).await);
    join(&a.1, &b.0).await;
    join(&b.1, &c.0).await;
    assert_eq!(soon(a.1.send(b"a")).await.unwrap(), 1);
    assert_eq!(heard(&b.1).await, b"a");
    assert!(stays_pending(c.1.recv()).await);
    assert_eq!(soon(b.1.send(b"b")).await.unwrap(), 1);
    assert_eq!(heard(&c.1).await, b"b");
    assert!(stays_pending(a.1.recv()).await, "b never joined a");
    // A body above a member's budget could never be queued for anybody.
    let max = Limits::default().subscriber_buffer_bytes;
    let error = soon(a.1.send(&vec![0; max + 1])).await.unwrap_err();
    assert!(matches!(error, Error::LimitExceeded(None)), "{error}");
}

async fn weida_12_bus_member_comes_back_after_a_restart(via: Via) {
    let (there, other) = member(via).await;
    let runtime = quick_redial();
    let listener = runtime.listener();
    let here = listener.bus("/bus", terms()).unwrap();
    join(&here, &there).await;
    assert_eq!(soon(here.send(b"1")).await.unwrap(), 1);
    assert_eq!(heard(&other).await, b"1");
    drop(other);
    let place = soon(there.stop()).await;
    eventually(|| here.peer_count() == 0).await;
    assert_eq!(soon(here.send(b"dropped")).await.unwrap(), 0);
    let runtime = Runtime::new(RuntimeConfig::default()).unwrap();
    let (_world, other) = World::of(runtime, place, |listener| {
        listener.bus("/bus", terms()).unwrap()
    })
    .await;
    eventually(|| here.peer_count() == 1).await;
    assert_eq!(soon(here.send(b"2")).await.unwrap(), 1);
    assert_eq!(heard(&other).await, b"2");
}
