//! Tests of acknowledgement levels and drop causes.

use super::*;

fn reply(achieved: Option<Level>) -> Outcome {
    Outcome::Reply(Box::new(Reply {
        achieved,
        ..Reply::default()
    }))
}

#[test]
fn outcomes_reach_the_expected_level() {
    let published = |copies, dropped| Outcome::Published { copies, dropped };
    for (outcome, level) in [
        (published(3, 9), Some(Level::Sent)),
        (published(0, 4), None),
        (Outcome::Receipt, Some(Level::Receipt)),
        (Outcome::Accepted, Some(Level::Accepted)),
        (Outcome::Stored, Some(Level::Stored)),
        (Outcome::Processed, Some(Level::Processed)),
        (reply(None), Some(Level::Receipt)),
        (reply(Some(Level::Sent)), Some(Level::Receipt)),
        (reply(Some(Level::Stored)), Some(Level::Stored)),
        (Outcome::Refused(Refusal::Rejected), None),
        (Outcome::DeadLettered(DropCause::Loop), None),
        (Outcome::Filtered, None),
        (Outcome::Indeterminate, None),
    ] {
        assert_eq!(outcome.reached(), level, "{outcome:?}");
    }
}

#[test]
fn drop_cause_labels_are_stable() {
    let labels: Vec<_> = DropCause::ALL.iter().map(|cause| cause.as_str()).collect();
    assert_eq!(
        labels.join(" "),
        "queue_full rate_limited too_large bad_name name_too_long bad_payload unroutable \
         refused_by_destination not_authorized expired attempts_exhausted loop no_subscriber \
         qos0_disconnected meta_too_large store_full shutdown internal"
    );
    for (index, cause) in DropCause::ALL.iter().enumerate() {
        assert_eq!(cause.index(), index);
    }
}

#[test]
fn refusals_have_one_cause() {
    let rows = [
        (Refusal::Rejected, "refused_by_destination"),
        (
            Refusal::LimitExceeded(Some("too many".into())),
            "refused_by_destination",
        ),
        (Refusal::UnknownEndpoint, "unroutable"),
        (Refusal::Unsupported, "unroutable"),
        (Refusal::NotAuthorized, "not_authorized"),
        (Refusal::QueueFull, "queue_full"),
        (Refusal::TooLarge, "too_large"),
        (Refusal::BadName, "bad_name"),
        (Refusal::RateLimited, "rate_limited"),
    ];
    for (refusal, cause) in rows {
        assert_eq!(refusal.cause().as_str(), cause, "{refusal:?}");
    }
}

#[test]
fn no_subscribers_differs_from_dropped_copies() {
    assert!(
        Outcome::Published {
            copies: 0,
            dropped: 0
        }
        .had_no_subscribers()
    );
    assert!(Outcome::Dropped(DropCause::NoSubscriber).had_no_subscribers());
    assert!(
        !Outcome::Published {
            copies: 0,
            dropped: 1
        }
        .had_no_subscribers()
    );
    assert!(
        !Outcome::Published {
            copies: 1,
            dropped: 0
        }
        .had_no_subscribers()
    );
}
