//! Tests of the HELLO timeout.

use std::time::Duration;

use weida_core::codes;

use crate::common::hostile::fixture::{Case, Fixture};
use crate::common::hostile::implementation::Tuning;
use crate::common::hostile::test_both_runtimes_and_roles;

test_both_runtimes_and_roles! {
    missing_hello_times_out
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
    let transfer = fixture.transfer(b"never taken");
    fixture.raw.write_stream(&transfer).await;
    fixture
        .raw
        .assert_closed_with(codes::NEGOTIATION_FAILED)
        .await;
    fixture.assert_nothing_delivered();
    fixture.assert_connect_failed("Io").await;
}
