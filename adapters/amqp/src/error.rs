//! Errors that end a whole component.

use weida_engine::TaskScope;

/// The reason why a connector or listener stopped by itself.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// One of its tasks panicked.
    #[error("an adapter task panicked")]
    Panicked,
    /// The listening socket failed.
    #[error("the listener stopped accepting connections")]
    Accept(#[source] std::io::Error),
}

/// Waits until a task of `scope` panics.
///
/// # Cancel safety
///
/// This function is cancel safe.
pub(crate) async fn task_panicked(scope: &mut TaskScope) {
    while let Some(ended) = scope.join_next().await {
        if ended.is_err() {
            return;
        }
    }
    std::future::pending().await
}
