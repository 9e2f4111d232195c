//! Tests of routes with several subjects, and of several routes on one stream.

use crate::fixture::{
    Fixture, Server, Table, Version, broker_config, connect_client, next, stream_source,
    subject_source, warm_up,
};
use crate::streams::server_with_orders;
use crate::with_both;

with_both! {
    message_matching_several_core_subjects_is_forwarded_once;
    position_is_not_applied_to_another_route_or_other_subjects;
}

async fn message_matching_several_core_subjects_is_forwarded_once(version: Version) {
    let server = Server::start(version).await;
    let client = connect_client(&server).await;
    for queue in ["", "queue = 'gw'"] {
        let from = Table::new("subject = ['a.*.c', 'a.b.*', 'a.b.c']").with(queue);
        let (fixture, probe) =
            Fixture::with_source(&broker_config(&server), subject_source("in", from));
        fixture.wait_connected("in").await;
        warm_up(&client, "a.b.x", &probe).await;
        let subjects = ["a.b.c", "a.x.c", "a.b.x"].repeat(20);
        for (number, subject) in subjects.iter().enumerate() {
            client.publish(subject, &number.to_string()).await;
        }
        for number in 0..subjects.len() {
            assert_eq!(next(&probe).await.payload, number.to_string(), "{queue}");
        }
        fixture.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn message_matching_several_stream_filters_is_forwarded_once() {
    let (server, client) = server_with_orders(Version::Current).await;
    let subjects = ["orders.b.c", "orders.x.c", "orders.b.x"];
    for subject in subjects {
        client.stream_publish(subject, subject).await;
    }
    let from =
        Table::new("stream = 'ORDERS'\nsubject = ['orders.*.c', 'orders.b.*', 'orders.b.c']");
    let (fixture, probe) = Fixture::with_source(&broker_config(&server), stream_source("in", from));
    fixture.wait_connected("in").await;
    for subject in subjects {
        assert_eq!(next(&probe).await.payload, subject);
    }
    fixture.stop().await;
    assert_eq!(probe.seen(), 3);
}

async fn position_is_not_applied_to_another_route_or_other_subjects(version: Version) {
    let (server, client) = server_with_orders(version).await;
    for subject in ["orders.a", "orders.b"] {
        client.stream_publish(subject, subject).await;
    }
    for (id, subject) in [
        ("in.1", "orders.b"),
        ("in.2", "orders.b"),
        ("in.2", "orders.a"),
    ] {
        let from = Table::new(&format!("stream = 'ORDERS'\nsubject = '{subject}'"));
        let (fixture, probe) =
            Fixture::with_source(&broker_config(&server), stream_source(id, from));
        assert_eq!(next(&probe).await.payload, subject);
        fixture.stop().await;
    }
}
