//! Tests of acknowledgement levels and drop causes.

use super::*;

fn reply(achieved: Option<Level>) -> Outcome {
    Outcome::Reply(Box::new(Reply {
        achieved,
        ..Reply::default()
    }))
}

/// The columns are sent, receipt, accepted, stored, processed and reply.
#[test]
fn outcomes_satisfy_the_expected_ack_levels() {
    let published = |copies, dropped| Outcome::Published { copies, dropped };
    let rows: &[(Outcome, &str)] = &[
        (published(1, 0), "y....."),
        (published(3, 9), "y....."),
        (published(0, 0), "......"),
        (published(0, 4), "......"),
        (Outcome::Receipt, "yy...."),
        (Outcome::Accepted, "yyy..."),
        (Outcome::Stored, "yyyy.."),
        (Outcome::Processed, "yyyyy."),
        (reply(None), "yy...y"),
        (reply(Some(Level::Sent)), "yy...y"),
        (reply(Some(Level::Receipt)), "yy...y"),
        (reply(Some(Level::Accepted)), "yyy..y"),
        (reply(Some(Level::Stored)), "yyyy.y"),
        (reply(Some(Level::Processed)), "yyyyyy"),
        (Outcome::Refused(Refusal::Rejected), "......"),
        (Outcome::Dropped(DropCause::QueueFull), "......"),
        (
            Outcome::DeadLettered(DropCause::AttemptsExhausted),
            "......",
        ),
        (Outcome::Filtered, "......"),
        (Outcome::Expired, "......"),
        (Outcome::Indeterminate, "......"),
    ];
    for (outcome, expected) in rows {
        let got: String = AckOn::ALL
            .iter()
            .map(|ack| if outcome.satisfies(*ack) { 'y' } else { '.' })
            .collect();
        assert_eq!(&got, expected, "{outcome:?}");
    }
}

#[test]
fn levels_are_ordered() {
    let mut levels = [
        Level::Processed,
        Level::Sent,
        Level::Stored,
        Level::Receipt,
        Level::Accepted,
    ];
    levels.sort();
    let names: Vec<_> = levels.iter().map(|level| level.as_str()).collect();
    assert_eq!(
        names,
        ["sent", "receipt", "accepted", "stored", "processed"]
    );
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
