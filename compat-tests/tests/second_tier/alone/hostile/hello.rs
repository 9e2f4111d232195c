//! Tests of the timeouts for HELLO and for the head of a frame.

use std::time::Duration;

use tokio::time::Instant;
use weida_core::codes;

use crate::common::hostile::fixture::{Case, Fixture};
use crate::common::hostile::implementation::Tuning;
use crate::common::hostile::raw::{assert_stopped, data};
use crate::common::hostile::test_both_runtimes_and_roles;

test_both_runtimes_and_roles! {
    missing_hello_times_out
    stalled_head_is_stopped_at_the_configured_time
}

/// Shorter than the default of both timeouts.
const LIMIT: Duration = Duration::from_secs(8);

async fn stalled_head_is_stopped_at_the_configured_time(case: Case) {
    let short_timeout = Tuning {
        header_timeout_ms: 150,
        ..Tuning::default()
    };
    let fixture = Fixture::connect_with(case, &short_timeout).await;
    let head = data(fixture.path());
    let started = Instant::now();
    let stream = fixture.raw.open_uni(&head[..2]).await;
    assert_stopped(&stream, 3).await;
    let (request, _reply) = fixture.raw.open_bi(&head[..2]).await;
    assert_stopped(&request, 3).await;
    assert!(started.elapsed() < LIMIT);
}

async fn missing_hello_times_out(case: Case) {
    let short_timeout = Tuning {
        hello_timeout_ms: 400,
        ..Tuning::default()
    };
    // A HELLO within the timeout cancels it.
    let mut fixture = Fixture::without_hello(case, &short_timeout).await;
    fixture.exchange_hello().await;
    tokio::time::sleep(Duration::from_millis(500)).await;
    fixture.assert_alive().await;

    // Other frames do not.
    let mut fixture = Fixture::without_hello(case, &short_timeout).await;
    let started = Instant::now();
    let transfer = fixture.transfer(b"never taken");
    fixture.raw.write_stream(&transfer).await;
    fixture
        .raw
        .assert_closed_with(codes::NEGOTIATION_FAILED)
        .await;
    assert!(started.elapsed() < LIMIT);
    fixture.assert_nothing_delivered();
    fixture.assert_connect_failed("Io").await;
}
