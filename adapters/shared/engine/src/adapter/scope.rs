//! Owned groups of tasks with graceful shutdown.

use std::future::Future;
use std::time::Duration;

use futures_core::future::BoxFuture;
use tokio::task::{AbortHandle, JoinError, JoinSet};
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;

/// A group of tasks that are shut down together.
///
/// [`TaskScope::finish`] cancels the scope's token, waits for the tasks until a deadline, and
/// aborts the rest. Dropping the scope aborts all tasks immediately.
///
/// ```
/// use std::time::Duration;
/// use tokio_util::sync::CancellationToken;
/// use weida_engine::TaskScope;
///
/// # #[tokio::main(flavor = "current_thread")] async fn main() {
/// let process = CancellationToken::new();
/// let mut scope = TaskScope::new(&process, Duration::from_secs(8));
/// let stop = scope.token().clone();
/// scope.spawn(async move { stop.cancelled().await });
/// process.cancel();
/// assert_eq!(scope.finish().await.aborted, 0);
/// # }
/// ```
#[derive(Debug)]
pub struct TaskScope {
    tasks: JoinSet<()>,
    token: CancellationToken,
    drain: Duration,
    panicked: usize,
    ended: usize,
}

impl TaskScope {
    /// Creates a scope whose token is a child of `parent`. [`finish`](Self::finish) waits up to
    /// `drain` for the tasks.
    #[must_use]
    pub fn new(parent: &CancellationToken, drain: Duration) -> Self {
        Self {
            tasks: JoinSet::new(),
            token: parent.child_token(),
            drain,
            panicked: 0,
            ended: 0,
        }
    }

    /// Returns the token that signals shutdown to the scope's tasks.
    #[must_use]
    pub const fn token(&self) -> &CancellationToken {
        &self.token
    }

    /// Spawns a task in this scope.
    ///
    /// The scope does not limit the number of tasks. Use [`running`](Self::running) to do that.
    pub fn spawn(&mut self, task: impl Future<Output = ()> + Send + 'static) -> AbortHandle {
        // With one type of future, tokio's task code is compiled once instead of for every caller.
        self.spawn_boxed(Box::pin(task))
    }

    fn spawn_boxed(&mut self, task: BoxFuture<'static, ()>) -> AbortHandle {
        self.tasks.spawn(task)
    }

    /// Returns the number of tasks that have not been joined.
    #[must_use]
    pub fn running(&self) -> usize {
        self.tasks.len()
    }

    /// Waits for one task to finish, or returns `None` if the scope is empty. Call it regularly to
    /// release finished tasks.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub async fn join_next(&mut self) -> Option<Result<(), JoinError>> {
        let joined = self.tasks.join_next().await?;
        self.record_exit(&joined);
        Some(joined)
    }

    /// Cancels the token, waits for the tasks until the deadline, and aborts the rest.
    ///
    /// # Cancel safety
    /// Dropping the future aborts the remaining tasks.
    pub async fn finish(self) -> ShutdownSummary {
        let deadline = Instant::now() + self.drain;
        self.finish_by(deadline).await
    }

    /// Like [`finish`](Self::finish), but with a deadline that several scopes can share.
    pub async fn finish_by(mut self, deadline: Instant) -> ShutdownSummary {
        self.token.cancel();
        let drained = timeout_at(deadline, async {
            while let Some(joined) = self.tasks.join_next().await {
                self.panicked += usize::from(joined.as_ref().is_err_and(JoinError::is_panic));
                self.ended += 1;
            }
        })
        .await;
        if drained.is_ok() {
            return ShutdownSummary {
                ended: self.ended,
                aborted: 0,
                panicked: self.panicked,
            };
        }
        let mut aborted = 0;
        self.tasks.abort_all();
        while let Some(joined) = self.tasks.join_next().await {
            match joined {
                Err(error) if error.is_cancelled() => aborted += 1,
                joined => self.record_exit(&joined),
            }
        }
        ShutdownSummary {
            ended: self.ended,
            aborted,
            panicked: self.panicked,
        }
    }

    fn record_exit(&mut self, joined: &Result<(), JoinError>) {
        self.ended += 1;
        self.panicked += usize::from(joined.as_ref().is_err_and(JoinError::is_panic));
    }
}

/// The result of shutting down a scope.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[must_use = "aborted or panicked tasks should be logged"]
pub struct ShutdownSummary {
    /// The number of tasks that finished or panicked during the scope's lifetime.
    pub ended: usize,
    /// The number of tasks that were aborted at the deadline.
    pub aborted: usize,
    /// The number of tasks that panicked.
    pub panicked: usize,
}

#[cfg(test)]
mod tests {
    use std::future::pending;
    use std::sync::Arc;

    use super::*;

    fn scope() -> (CancellationToken, TaskScope) {
        let parent = CancellationToken::new();
        let scope = TaskScope::new(&parent, Duration::from_secs(8));
        (parent, scope)
    }

    #[tokio::test(start_paused = true)]
    async fn tasks_that_ignore_the_token_are_aborted_at_the_deadline() {
        let (_parent, mut scope) = scope();
        for _ in 0..3 {
            let stop = scope.token().clone();
            scope.spawn(async move { stop.cancelled().await });
        }
        for _ in 0..2 {
            scope.spawn(pending());
        }
        let start = Instant::now();
        let finished = scope.finish().await;
        assert_eq!(
            finished,
            ShutdownSummary {
                ended: 3,
                aborted: 2,
                panicked: 0
            }
        );
        assert_eq!(start.elapsed(), Duration::from_secs(8));
    }

    #[tokio::test(start_paused = true)]
    async fn finish_returns_immediately_if_all_tasks_stop() {
        let (parent, mut scope) = scope();
        let stop = scope.token().clone();
        scope.spawn(async move { stop.cancelled().await });
        parent.cancel();
        assert!(scope.join_next().await.unwrap().is_ok());
        let start = Instant::now();
        assert_eq!(
            scope.finish().await,
            ShutdownSummary {
                ended: 1,
                aborted: 0,
                panicked: 0
            }
        );
        assert_eq!(start.elapsed(), Duration::ZERO);
    }

    #[tokio::test]
    async fn dropping_a_scope_aborts_its_tasks() {
        let (_parent, mut scope) = scope();
        let marker = Arc::new(());
        let task_marker = Arc::clone(&marker);
        scope.spawn(async move {
            pending::<()>().await;
            drop(task_marker);
        });
        tokio::task::yield_now().await;
        assert_eq!(Arc::strong_count(&marker), 2);
        drop(scope);
        while Arc::strong_count(&marker) > 1 {
            tokio::task::yield_now().await;
        }
    }

    #[tokio::test]
    async fn panic_is_reported_and_does_not_affect_other_tasks() {
        let (_parent, mut scope) = scope();
        scope.spawn(async { panic!("on purpose") });
        let stop = scope.token().clone();
        scope.spawn(async move { stop.cancelled().await });
        assert!(scope.join_next().await.unwrap().unwrap_err().is_panic());
        assert_eq!(scope.running(), 1);
        assert_eq!(
            scope.finish().await,
            ShutdownSummary {
                ended: 2,
                aborted: 0,
                panicked: 1
            }
        );
    }
}
