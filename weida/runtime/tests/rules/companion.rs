//! Runs the `companion` example, which queries authorization on a request endpoint.

use std::time::Duration;

#[path = "../../examples/companion.rs"]
mod example;

#[tokio::test]
async fn example_reports_authorization_of_each_client() {
    let results = tokio::time::timeout(Duration::from_secs(20), example::run());
    let results = results.await.unwrap().unwrap();
    assert_eq!(results, [("yes".to_owned(), 1), ("no".to_owned(), 0)]);
}
