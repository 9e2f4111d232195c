//! Tests of a route to which several sites send.

use super::*;
use crate::message::reserved::PEER_NAME_HEADER;

/// Sends messages from a new source, on `topics` different topics.
fn send_from(route: &Route, site: &str, topics: u8, numbers: std::ops::Range<u8>) -> SourceHandle {
    let mut source = route.ends.source();
    for number in numbers {
        let mut envelope = message(&format!("t{}", number % topics), number);
        envelope.stored_peer_id = Some(site.into());
        envelope.headers.push(PEER_NAME_HEADER, site).unwrap();
        source.push(Some(number.into()), envelope);
    }
    let _: Option<()> = source.acks(&mut Vec::new()).now_or_never();
    source
}

#[tokio::test(start_paused = true)]
async fn sites_take_turns_and_keep_their_order() {
    let mut route = Route::new(|settings| settings.max_in_flight = 1);
    let _busy = send_from(&route, "busy", 5, 0..100);
    let _quiet = send_from(&route, "quiet", 5, 200..203);
    let mut arrived = route.accept_all().await;
    assert!(arrived[..6].contains(&202), "{arrived:?}");
    arrived.sort_by_key(|number| *number >= 200);
    assert_eq!(arrived, Vec::from_iter((0..100).chain(200..203)));
}

#[tokio::test(start_paused = true)]
async fn refused_site_leaves_room_for_the_same_topics_of_another() {
    // One topic fills the spool, and many fill the buffer with their first messages.
    for topics in [1, 100] {
        let mut route = Route::new(|settings| {
            settings.buffer_messages = 16;
            settings.max_in_flight = 4;
        });
        let _refused = send_from(&route, "refused", topics, 0..200);
        for number in 200..210 {
            let _healthy = send_from(&route, "healthy", topics, number..number + 1);
            let end = Instant::now() + SECOND * 20;
            let mut arrived = Vec::new();
            while Instant::now() < end {
                for delivery in route.take_within(SECOND).await {
                    if delivery.envelope.peer_name() == Some("refused") {
                        route.sink.fail(delivery.id, Outcome::Uncertain, "404");
                    } else {
                        arrived.push(delivery.envelope.payload[0]);
                        route.sink.complete([(delivery.id, Outcome::Accepted)]);
                    }
                }
            }
            assert_eq!(arrived, [number], "{topics} topics");
        }
        assert_eq!(route.dead_letters(), []);
    }
}

#[tokio::test(start_paused = true)]
async fn backlog_of_a_site_leaves_room_and_turns_with_any_overflow() {
    for overflow in [Overflow::Spill, Overflow::Reject, Overflow::DropNewest] {
        let mut route = Route::new(|settings| {
            settings.buffer_messages = 39;
            settings.max_in_flight = 1;
            settings.overflow = overflow;
        });
        let _busy = send_from(&route, "busy", 1, 0..200);
        sleep(SECOND * 5).await;
        let _quiet = send_from(&route, "quiet", 1, 200..203);
        sleep(SECOND).await;
        let mut arrived = route.accept_all().await;
        assert!(arrived[..6].contains(&202), "{overflow:?}: {arrived:?}");
        if overflow == Overflow::Spill {
            arrived.sort_by_key(|number| *number >= 200);
            assert_eq!(arrived, Vec::from_iter(0..203));
        }
    }
}
