//! Assertions on whether a server admits a connection.

use std::net::SocketAddr;
use std::time::Duration;

use quinn::ConnectionError;

use crate::common::hostile::raw::{DialOptions, Raw, data, with_step_timeout};

/// QUIC's CONNECTION_REFUSED transport error.
pub(crate) const CONNECTION_REFUSED: u64 = 0x02;

/// Returns the transport error code with which a connection was refused.
pub(crate) fn refusal_code(result: Result<Raw, ConnectionError>) -> u64 {
    match result.map(drop) {
        Err(ConnectionError::ConnectionClosed(close)) => close.error_code.into(),
        other => panic!("{other:?}"),
    }
}

/// Asserts that a request on the connection succeeds.
pub(crate) async fn assert_request_succeeds(raw: &Raw) {
    let reply = raw
        .request(&[data("/echo"), b"ping".to_vec()].concat())
        .await;
    assert!(reply.ends_with(b"ping"), "{reply:02X?}");
}

/// Retries until a connection is accepted.
pub(crate) async fn dial_until_accepted(server: SocketAddr) -> Raw {
    with_step_timeout(async {
        loop {
            if let Ok(raw) = DialOptions::default().dial(server).await {
                return raw;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    })
    .await
}
