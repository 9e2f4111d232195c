//! Tests that only the broker, and no outage, lowers the version or the session expiry.

use weida_engine::config::Time;

use super::*;
use crate::codec::{Connack, Connect, Packet, ReasonCode, Version};

#[derive(Debug, Clone, Copy)]
enum Answer {
    Accept,
    Refuse(ReasonCode),
    Close,
}

/// Answers each CONNECT, given its number, as a broker that starts without a session. Returns the
/// CONNECT of the first connection that subscribes.
async fn negotiate(fixture: &mut Fixture, answer: impl Fn(usize, &Connect) -> Answer) -> Connect {
    let mut has_session = false;
    for number in 0..100 {
        let (_, mut peer) = fixture.next_dial().await;
        let connect = peer.expect_connect().await;
        let connack = match answer(number, &connect) {
            Answer::Close => continue,
            Answer::Refuse(code) => Connack::refusal(code),
            Answer::Accept => Connack {
                session_present: std::mem::replace(&mut has_session, true) && !connect.legacy,
                ..Connack::refusal(ReasonCode::Success)
            },
        };
        peer.write(&Packet::Connack(Box::new(connack))).await;
        if let Some(Packet::Subscribe(_)) = peer.next_raw().await {
            return connect;
        }
    }
    panic!("the client never subscribed");
}

#[tokio::test(start_paused = true)]
async fn outage_of_any_length_changes_neither_version_nor_expiry() {
    for failure in [Answer::Close, Answer::Refuse(ReasonCode::UnspecifiedError)] {
        for failures in 0..30 {
            let (mut fixture, _probe) = Fixture::with_source(broker(), source("in", "a", 1));
            for time in ["at the start", "later"] {
                let connect = negotiate(&mut fixture, |number, _| {
                    // The proxy also fails once after the broker has returned.
                    if number < failures || number == failures + 1 {
                        failure
                    } else {
                        Answer::Accept
                    }
                })
                .await;
                let expiry = connect.properties.session_expiry_secs;
                assert_eq!(expiry, Some(u32::MAX), "{failures} x {failure:?} {time}");
            }
            fixture.kill().await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn broker_that_closes_at_mqtt_5_gets_v311_even_if_it_starts_late() {
    for failures in 0..12 {
        let (mut fixture, _probe) = Fixture::with_source(broker(), source("in", "a", 1));
        let connect = negotiate(&mut fixture, |number, connect| {
            if number < failures || connect.version.is_v5() {
                Answer::Close
            } else {
                Answer::Accept
            }
        })
        .await;
        assert_eq!((connect.version, connect.legacy), (Version::V311, false));
        fixture.kill().await;
    }
}

#[tokio::test(start_paused = true)]
async fn broker_that_refuses_a_long_expiry_gets_a_shorter_one() {
    for (refusal, max, expected) in [
        (Answer::Refuse(ReasonCode::QuotaExceeded), 100_000, 86_400),
        (Answer::Refuse(ReasonCode::ProtocolError), 600, 60),
        (Answer::Close, 7200, 3600),
        (Answer::Close, 1_000_000, 604_800),
    ] {
        let (mut fixture, _probe) = Fixture::with_source(broker(), source("in", "a", 1));
        negotiate(&mut fixture, |_, _| Answer::Accept).await;
        let connect = negotiate(&mut fixture, |_, connect| {
            if connect.properties.session_expiry_secs > Some(max) {
                refusal
            } else {
                Answer::Accept
            }
        })
        .await;
        assert_eq!(connect.properties.session_expiry_secs, Some(expected));
        // Only the connection that was not used saw that the session was gone.
        assert_eq!(fixture.metrics.session_lost.get(), 1);
        fixture.kill().await;
    }
}

#[tokio::test(start_paused = true)]
async fn frequent_reconnects_do_not_prolong_a_fallback() {
    let (mut fixture, _probe) = Fixture::with_source(broker(), source("in", "a", 1));
    let (_, mut peer) = fixture.next_dial().await;
    peer.refuse(ReasonCode::UnsupportedProtocolVersion).await;
    for expected in [Version::V311, Version::V311, Version::V5] {
        let mut peer = fixture.accept_connection(false).await;
        assert_eq!(peer.version, expected);
        timeout(Duration::from_secs(400), peer.next())
            .await
            .unwrap_err();
    }
    fixture.kill().await;
}

#[tokio::test(start_paused = true)]
async fn session_with_a_shared_subscription_lasts_an_hour_by_default() {
    for (configured, expected) in [(None, 3600), (Some(Time::new(9_000_000)), 9000)] {
        let mut broker = broker();
        broker.options.mqtt.session_expiry = configured;
        let (mut fixture, _probe) = Fixture::with_source(broker, source("in", "$share/g/a", 1));
        let connect = negotiate(&mut fixture, |_, _| Answer::Accept).await;
        assert_eq!(connect.properties.session_expiry_secs, Some(expected));
        fixture.kill().await;
    }
}
