//! Runs the first phase of a reload on a blocking thread, and names the step at which it is stuck.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::task::{JoinError, spawn_blocking};
use tokio::time::timeout;

/// How long the first phase may take, in case a file system hangs.
const TIMEOUT: Duration = Duration::from_secs(10);

/// A part of the first phase.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Step {
    #[default]
    ReadConfig,
    Check,
    ReadWatchedFiles,
    Build,
    Record,
}

impl Step {
    const fn text(self) -> &'static str {
        match self {
            Self::ReadConfig => "reading the configuration files",
            Self::Check => "checking the configuration and the files that it names",
            Self::ReadWatchedFiles => "reading certificates and password files",
            Self::Build => "building the listeners, brokers and routes",
            Self::Record => "writing to the data folder",
        }
    }
}

/// The reason why the first phase has no result.
#[derive(Debug, thiserror::Error)]
pub(super) enum Unfinished {
    #[error("the previous reload is still {}", .0.text())]
    Busy(Step),
    #[error("reload timed out after {} s while {}", TIMEOUT.as_secs(), .0.text())]
    TimedOut(Step),
    #[error(transparent)]
    Panicked(JoinError),
}

/// The thread that prepares reloads. There is at most one, even if it hangs.
#[derive(Debug)]
pub(crate) struct FirstPhase {
    permit: Arc<Semaphore>,
    step: Mutex<Step>,
}

impl Default for FirstPhase {
    fn default() -> Self {
        Self {
            permit: Arc::new(Semaphore::new(1)),
            step: Mutex::default(),
        }
    }
}

impl FirstPhase {
    /// Records that the thread begins `step`.
    pub(super) fn begin(&self, step: Step) {
        *self.step.lock() = step;
    }

    /// Runs `work` on the thread.
    pub(super) async fn run<T: Send + 'static>(
        self: Arc<Self>,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Unfinished> {
        let Ok(permit) = Arc::clone(&self.permit).try_acquire_owned() else {
            return Err(Unfinished::Busy(*self.step.lock()));
        };
        self.begin(Step::default());
        let thread = spawn_blocking(move || {
            let _permit = permit;
            work()
        });
        match timeout(TIMEOUT, thread).await {
            Ok(result) => result.map_err(Unfinished::Panicked),
            Err(_elapsed) => Err(Unfinished::TimedOut(*self.step.lock())),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use tokio::sync::oneshot;
    use tokio::task::JoinSet;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn errors_name_the_step_that_takes_too_long() {
        let phase = Arc::new(FirstPhase::default());
        let (started, has_started) = oneshot::channel();
        let (finish, may_finish) = mpsc::channel::<()>();
        let progress = Arc::clone(&phase);
        let mut tasks = JoinSet::new();
        tasks.spawn(Arc::clone(&phase).run(move || {
            progress.begin(Step::Build);
            started.send(()).unwrap();
            may_finish.recv()
        }));
        has_started.await.unwrap();
        tokio::time::advance(TIMEOUT).await;
        assert_eq!(
            tasks
                .join_next()
                .await
                .unwrap()
                .unwrap()
                .unwrap_err()
                .to_string(),
            "reload timed out after 10 s while building the listeners, brokers and routes"
        );
        assert_eq!(
            phase.run(|| ()).await.unwrap_err().to_string(),
            "the previous reload is still building the listeners, brokers and routes"
        );
        drop(finish);
    }
}
