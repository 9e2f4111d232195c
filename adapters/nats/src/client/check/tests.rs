use weida_bridge::{Pattern, RouteId, Template, WEIDA};

use super::*;
use crate::client::config::{Answers, Secret, StreamTarget};

fn route(pattern: Pattern, delivery: DeliveryClass, ack_on: AckOn) -> Route {
    Route {
        is_request: matches!(pattern, Pattern::Request | Pattern::Reply),
        delivery,
        ack_on,
        timeout: Some(Duration::from_secs(2)),
        ..Route::new(RouteId::new("r"), Template::identity(&WEIDA))
    }
}

fn broker() -> Broker {
    Broker::new("n", "nats://127.0.0.1".parse().unwrap())
}

fn subject(text: &str) -> Subject {
    Subject::parse(text).unwrap()
}

/// The first reason, or nothing.
fn refusal(broker: Broker, sources: Vec<BrokerSource>, sinks: Vec<BrokerSink>) -> Option<String> {
    let config = ConnectorConfig {
        brokers: vec![broker],
        sources,
        sinks,
        drain_timeout: Duration::from_secs(8),
    };
    let checked = config.check().err();
    checked.map(|error| error.refused[0].to_string())
}

fn source(route: Route, from: Origin) -> Option<String> {
    let source = BrokerSource {
        route,
        broker: "n".into(),
        from,
    };
    refusal(broker(), vec![source], Vec::new())
}

fn sink(broker: Broker, route: Route, to: Target) -> Option<String> {
    refusal(broker, Vec::new(), vec![BrokerSink::new(route, "n", to)])
}

use AckOn::{Accepted, Processed, Receipt, Reply, Sent, Stored};
use DeliveryClass::{AtLeastOnce, AtMostOnce};

#[track_caller]
fn says(refused: Option<String>, words: &str) {
    let refused = refused.expect("it is refused");
    assert!(refused.contains(words), "{refused}");
}

#[test]
fn nats_12_a_subject_promises_nothing() {
    let from = |text| Origin::Subject(SubjectOrigin::new(subject(text)));
    let lossy = || route(Pattern::Push, AtMostOnce, Receipt);
    assert_eq!(source(lossy(), from("tele.>")), None);
    says(
        source(route(Pattern::Push, AtLeastOnce, Receipt), from("a")),
        "core NATS does not",
    );
    says(source(lossy(), from("a..b")), "not a valid subscription");
    for system in [">", "$SYS.>", "$JS.API.>", "*.>", "*.*", "_INBOX.*"] {
        says(source(lossy(), from(system)), "allow_system");
    }
    for plain in ["*", "*.temp", "*.*.temp", "a.>"] {
        assert_eq!(source(lossy(), from(plain)), None, "{plain}");
    }
    let meant = SubjectOrigin {
        allow_system: true,
        ..SubjectOrigin::new(subject(">"))
    };
    assert_eq!(source(lossy(), Origin::Subject(meant)), None);
    let to = |pattern, delivery, ack_on| {
        sink(broker(), route(pattern, delivery, ack_on), Target::Subject)
    };
    assert_eq!(to(Pattern::Pull, AtMostOnce, Receipt), None);
    says(
        to(Pattern::Pull, AtLeastOnce, Receipt),
        "core NATS does not",
    );
    says(to(Pattern::Pull, AtMostOnce, Accepted), "only confirms");
}

#[test]
fn nats_12_a_consumer_that_would_lose_messages_is_refused() {
    let from = |change: fn(&mut StreamOrigin)| {
        let mut from = StreamOrigin::new("ORDERS", "weida");
        change(&mut from);
        source(
            route(Pattern::Push, AtLeastOnce, Receipt),
            Origin::Stream(from),
        )
    };
    assert_eq!(from(|_| {}), None);
    says(
        from(|it| it.ack_wait = Some(Duration::from_millis(1999))),
        "outside 2000..",
    );
    says(from(|it| it.max_deliver = Some(4)), "at least 5");
    assert_eq!(from(|it| it.max_deliver = Some(-1)), None);
    says(from(|it| it.stream = "a.b".into()), "a name must be");
    says(
        from(|it| it.stream_subjects = vec![subject("a")]),
        "requires provision",
    );
    let fan_out = route(Pattern::Publish, AtLeastOnce, Sent);
    says(
        source(fan_out, Origin::Stream(StreamOrigin::new("A", "b"))),
        "at-least-once delivery requires",
    );
}

/// What the acknowledgement of a stream is worth depends on what the operator states. [reconciled 4]
#[test]
fn reconciled_4_a_stream_gives_accepted_and_stored_only_where_stated() {
    let to = |broker, ack_on| {
        let stream = Target::Stream(StreamTarget::default());
        sink(broker, route(Pattern::Pull, AtLeastOnce, ack_on), stream)
    };
    let synced = || Broker {
        sync_always: true,
        ..broker()
    };
    assert_eq!(to(broker(), Accepted), None);
    says(to(broker(), Stored), "sync_always");
    assert_eq!(to(synced(), Stored), None);
    says(to(synced(), Processed), "cannot confirm processing");
}

#[test]
fn requests_have_an_end_and_only_requesters_ask() {
    let ask = Target::Ask(Answers::First);
    let mut waits = route(Pattern::Reply, AtMostOnce, Reply);
    assert_eq!(sink(broker(), waits.clone(), ask.clone()), None);
    waits.timeout = None;
    says(sink(broker(), waits, ask.clone()), "timeout");
    says(
        sink(broker(), route(Pattern::Pull, AtMostOnce, Receipt), ask),
        "pattern",
    );
    let stream = Origin::Stream(StreamOrigin::new("A", "b"));
    says(
        source(route(Pattern::Request, AtLeastOnce, Reply), stream),
        "pattern",
    );
}

#[test]
fn nats_8_secrets_stay_off_the_network() {
    let with = |url: &str, auth: Auth| {
        let broker = Broker {
            auth,
            ..Broker::new("n", url.parse().unwrap())
        };
        refusal(broker, Vec::new(), Vec::new())
    };
    let token = || Auth::Token(Secret::File("token".into()));
    says(with("nats://hub", token()), "unencrypted");
    assert_eq!(with("tls://hub", token()), None);
    assert_eq!(with("nats://127.0.0.1", token()), None);
    // The seed never leaves this process.
    assert_eq!(
        with("nats://hub", Auth::Nkey(Secret::File("seed".into()))),
        None
    );
}

#[test]
fn buckets_are_named_as_servers_allow() {
    let put = |bucket: &str| {
        let to = Target::Put {
            bucket: bucket.into(),
        };
        sink(broker(), route(Pattern::Pull, AtLeastOnce, Accepted), to)
    };
    assert_eq!(put("cfg-1_a"), None);
    says(put("cfg.1"), "a bucket name");
}

#[test]
fn routes_that_share_a_consumer_need_the_same_filter() {
    let reader = |id, filter| BrokerSource {
        route: Route {
            id: RouteId::new(id),
            ..route(Pattern::Push, AtLeastOnce, Receipt)
        },
        broker: "n".into(),
        from: Origin::Stream(StreamOrigin {
            filters: vec![subject(filter)],
            ..StreamOrigin::new("S", "c")
        }),
    };
    let with = |filter| {
        refusal(
            broker(),
            vec![reader("a", "x"), reader("b", filter)],
            Vec::new(),
        )
    };
    assert_eq!(with("x"), None);
    says(with("y"), "different filter_subject");
}
