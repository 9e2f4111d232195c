//! Runs the `accepted` example.

use std::time::Duration;

#[path = "../../examples/accepted.rs"]
mod example;

use example::Outcome;

#[tokio::test]
async fn example_reports_accepted_and_unknown_outcomes() {
    let run = tokio::time::timeout(Duration::from_secs(20), example::run());
    let (outcomes, orders) = run.await.unwrap().unwrap();
    assert_eq!(
        outcomes,
        [Outcome::Accepted, Outcome::Unknown, Outcome::Accepted]
    );
    assert_eq!(orders, ["one coffee", "two teas"]);
}
