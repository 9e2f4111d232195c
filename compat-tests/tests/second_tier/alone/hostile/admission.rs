//! Tests of connection admission under floods and stalled handshakes.

use std::time::Duration;

use tokio::task::JoinSet;

use crate::common::hostile::admission::{
    CONNECTION_REFUSED, assert_request_succeeds, dial_until_accepted, refusal_code,
};
use crate::common::hostile::implementation::{Implementation, Tuning, serve};
use crate::common::hostile::raw::{DialOptions, Raw, with_step_timeout};
use crate::common::hostile::relay::Relay;
use crate::common::hostile::test_both_runtimes;

test_both_runtimes! {
    handshakes_above_the_limit_are_refused
    handshake_flood_does_not_block_clients
    connection_flood_is_limited_to_max_connections
}

async fn handshakes_above_the_limit_are_refused(implementation: Implementation) {
    let tuning = Tuning {
        max_handshakes: 3,
        retry_above_handshakes: usize::MAX,
        idle_timeout: Duration::from_secs(2),
        ..Tuning::default()
    };
    let server = serve(implementation, &tuning).await;
    let relay = Relay::start(server.addr).await;
    let mut stalled = relay.stall_handshakes(2).await;
    // A completed handshake no longer counts against the limit.
    let accepted = Raw::dial(server.addr).await;
    let third = relay.stall_handshakes(1).await;
    let result = DialOptions::default().dial(server.addr).await;
    assert_eq!(refusal_code(result), CONNECTION_REFUSED);
    assert_request_succeeds(&accepted).await;
    // The stalled handshakes time out.
    stalled.abort_all();
    drop((stalled, third));
    let after = dial_until_accepted(server.addr).await;
    after.exchange_hello().await;
    assert_request_succeeds(&after).await;
}

/// With default limits, stalled handshakes after the 64th get a stateless Retry. New and existing
/// clients are still served.
async fn handshake_flood_does_not_block_clients(implementation: Implementation) {
    const FLOOD: usize = 300;
    let server = serve(implementation, &Tuning::default()).await;
    let existing = Raw::dial(server.addr).await;
    let relay = Relay::start(server.addr).await;
    let _stalled = relay.stall_handshakes(FLOOD).await;
    weida_testkit::wait_until(|| relay.retries() >= FLOOD - 64).await;
    assert_request_succeeds(&existing).await;
    for _ in 0..3 {
        assert_request_succeeds(&Raw::dial(server.addr).await).await;
    }
    assert_request_succeeds(&existing).await;
}

async fn connection_flood_is_limited_to_max_connections(implementation: Implementation) {
    let tuning = Tuning {
        max_connections: 8,
        ..Tuning::default()
    };
    let server = serve(implementation, &tuning).await;
    let existing = Raw::dial(server.addr).await;
    let mut dials = JoinSet::new();
    for _ in 0..48 {
        let addr = server.addr;
        dials.spawn(async move { DialOptions::default().dial(addr).await });
    }
    let result = with_step_timeout(dials.join_all()).await;
    let (accepted, refused): (Vec<_>, Vec<_>) = result.into_iter().partition(Result::is_ok);
    assert_eq!((accepted.len(), refused.len()), (7, 41));
    for result in refused {
        assert_eq!(refusal_code(result), CONNECTION_REFUSED);
    }
    assert_request_succeeds(&existing).await;
    drop(accepted);
    assert_request_succeeds(&dial_until_accepted(server.addr).await.with_hello().await).await;
}
