//! A gateway, users and clients for running the same attack against every listener.

pub(crate) mod amqp;
pub(crate) mod client;
pub(crate) mod fixture;
pub(crate) mod listener;
pub(crate) mod user;
pub(crate) mod wire;

use std::panic::AssertUnwindSafe;

use futures_util::FutureExt as _;
use futures_util::future::{LocalBoxFuture, join_all};

use self::listener::Listener;

/// Runs `attack` against the listeners that `applies` selects, and names all that fail.
pub(crate) async fn against(applies: impl Fn(Listener) -> bool, attack: impl AsyncFn(Listener)) {
    against_boxed(&applies, &|listener| Box::pin(attack(listener))).await;
}

/// The part of [`against`] that is compiled only once.
async fn against_boxed<'a>(
    applies: &dyn Fn(Listener) -> bool,
    attack: &dyn Fn(Listener) -> LocalBoxFuture<'a, ()>,
) {
    let run = async |listener| {
        let result = AssertUnwindSafe(attack(listener)).catch_unwind().await;
        result.err().map(|_| listener)
    };
    let listeners = Listener::ALL
        .into_iter()
        .filter(|listener| applies(*listener));
    let failed = Vec::from_iter(join_all(listeners.map(run)).await.into_iter().flatten());
    assert!(failed.is_empty(), "the attack succeeds against {failed:?}");
}
