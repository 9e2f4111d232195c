//! Helpers for the tests that connect two implementations of the runtime.

use std::time::Duration;

use weida_testkit::TIMEOUT;

/// Awaits `step`, and panics on timeout.
pub(crate) async fn with_timeout<T>(step: impl Future<Output = T>) -> T {
    tokio::time::timeout(TIMEOUT, step)
        .await
        .expect("a step took too long")
}

/// Returns `true` if `step` is still pending after 200 ms.
pub(crate) async fn stays_pending(step: impl Future) -> bool {
    tokio::time::timeout(Duration::from_millis(200), step)
        .await
        .is_err()
}

/// Variants that name the step in the panic message.
pub(crate) mod named {
    use super::TIMEOUT;

    /// Awaits `step`, and panics with `label` on timeout.
    pub(crate) async fn with_timeout<T>(label: &str, step: impl Future<Output = T>) -> T {
        match tokio::time::timeout(TIMEOUT, step).await {
            Ok(value) => value,
            Err(_) => panic!("{label} took longer than {TIMEOUT:?}"),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Transport {
    Quic,
    Unix,
}

/// Runs each listed function over QUIC and over a Unix socket, on a single thread.
macro_rules! on_quic_and_unix {
    ($($(#[$doc:meta])* $body:ident,)*) => {
        mod quic {
            $($(#[$doc])* #[tokio::test]
            async fn $body() { super::$body(super::Transport::Quic).await; })*
        }
        mod unix {
            $($(#[$doc])* #[tokio::test]
            async fn $body() { super::$body(super::Transport::Unix).await; })*
        }
    };
}
pub(crate) use on_quic_and_unix;

/// Lets the clients on Unix sockets open their idle sockets, and the server register them.
///
/// The alpha.11 server fails a send without such a socket, and nothing shows that it has one. This
/// counts turns of a single-threaded runtime that runs both peers, so a slow machine waits longer.
pub(crate) async fn let_sockets_park() {
    for _ in 0..200 {
        tokio::task::yield_now().await;
    }
}

/// Returns `len` deterministic pseudo-random bytes.
pub(crate) fn test_payload(len: usize) -> Vec<u8> {
    // A prime, so that a misplaced chunk shows. Computing every byte takes seconds unoptimized.
    const PERIOD: u32 = 65_521;
    let byte = |index: u32| index.wrapping_mul(2_654_435_761).rotate_left(9) as u8;
    let block = Vec::from_iter((0..PERIOD).take(len).map(byte));
    let mut payload = block.repeat(len.div_ceil(PERIOD as usize));
    payload.truncate(len);
    payload
}
