//! Runs the examples that contain both a client and a server.

#[path = "../../../examples/accepted.rs"]
mod accepted;
#[path = "../../../examples/acl_query.rs"]
mod acl_query;
#[path = "../../../examples/large_request.rs"]
mod large_request;

use weida::{TransferMeta, Trust};

use self::accepted::Outcome;
use crate::common::{Server, stays_pending, with_timeout};

#[tokio::test]
async fn example_reports_accepted_and_unknown_outcomes() {
    let (outcomes, orders) = with_timeout(accepted::run()).await.unwrap();
    assert_eq!(
        outcomes,
        [Outcome::Accepted, Outcome::Unknown, Outcome::Accepted]
    );
    assert_eq!(orders, ["one coffee", "two teas"]);
}

#[tokio::test]
async fn example_reports_authorization_of_each_client() {
    let results = with_timeout(acl_query::run()).await.unwrap();
    assert_eq!(results, [("yes".to_owned(), 1), ("no".to_owned(), 0)]);
}

/// Writing the whole request before reading the reply deadlocks.
#[tokio::test]
async fn large_request_requires_reading_the_reply_concurrently() {
    let server = Server::with_config(large_request::small_windows()).await;
    let replier = server.listener.replier("/echo").unwrap();
    let runtime = weida::Runtime::new(large_request::small_windows()).unwrap();
    let requester = runtime.requester(Trust::by_address());
    with_timeout(requester.connect(&server.url("/echo")))
        .await
        .unwrap();
    let body = vec![3; 2 << 20];

    let (mut request, reply) = with_timeout(requester.open(TransferMeta::default()))
        .await
        .unwrap();
    let both = async { tokio::join!(request.write_all(&body), large_request::echo(&replier)) };
    assert!(
        stays_pending(both).await,
        "both directions are blocked by flow control"
    );
    drop((request, reply));

    let requesting = large_request::request_concurrently(&requester, &body, 4 << 20);
    let (response, echoed) = tokio::join!(
        with_timeout(requesting),
        with_timeout(large_request::echo(&replier))
    );
    echoed.unwrap();
    assert_eq!(response.unwrap(), body);
}
