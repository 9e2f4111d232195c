//! The checks of the adapter contract, their scripted peers, and the macro that combines them.

pub(crate) mod checks;
pub(crate) mod gateway;
pub(crate) mod peers;
pub(crate) mod script;

use futures_util::future::LocalBoxFuture;

/// The number of modules in `peers`.
pub(crate) const ADAPTERS: usize = 9;

pub(crate) const NO_ACKS: &str = "ZeroMQ does not acknowledge or refuse messages";
pub(crate) const ALL_URLS: &str = "ZeroMQ connects to all addresses at once";
pub(crate) const NO_TCP: &str =
    "a QUIC connection leaves nothing in the kernel, and has its own timers";
pub(crate) const NO_CALLS: &str = "the destination does not reply to a message";
pub(crate) const ONE_URL: &str = "a route names one weida peer";
pub(crate) const NO_LOGIN: &str =
    "a weida peer knows the gateway by its key, and has no login to refuse";

/// Declares a test for each adapter of each check. The checks must be in scope.
///
/// Each row must name every adapter, or it does not compile. An adapter that cannot run a check is
/// listed under `except`, with the reason.
macro_rules! contract {
    ($($check:ident: $($adapter:ident),+ $(; except { $($exempt:ident: $reason:expr),+ $(,)? })?.)+) => {$(
        const _: [&str; crate::common::contract::ADAPTERS] = [$(stringify!($adapter),)+ $($($reason,)+)?];

        mod $check {
            use crate::common::contract::{peers, run};

            #[expect(dead_code, non_camel_case_types, reason = "rejects an adapter that is named twice")]
            enum Named { $($adapter,)+ $($($exempt,)+)? }

            $(#[test]
            fn $adapter() {
                run(Box::pin(super::$check(&peers::$adapter::Scripted)));
            })+
        }
    )+};
}

pub(crate) use contract;

/// Runs a check. `#[tokio::test]` would repeat this code for every cell of the table.
pub(crate) fn run(check: LocalBoxFuture<'_, ()>) {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    runtime.enable_all().build().unwrap().block_on(check);
}
