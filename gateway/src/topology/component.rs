//! A running component (a listener or broker connection), and the lifecycle of its task.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tracing::error;
use weida_engine::adapter::status::{BrokerState, BrokerStatus, ConnectionStatus};
use weida_engine::adapter::{AnySpec, Component, ComponentError, Task};
use weida_engine::metrics::MetricsScope;
use weida_engine::{Reason, TaskScope};

use crate::monitor::ComponentEntry;

/// How long a replaced component may keep delivering the messages of removed routes while its
/// replacement waits to start.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(2);

/// One listener or broker connection. For a shared adapter, one component serves all of that
/// adapter's tables.
#[derive(Clone)]
pub(super) struct RunningComponent {
    pub(super) spec: AnySpec,
    pub(super) handle: Arc<dyn Component>,
    /// The scope that owns the component's metrics. Like `status`, it is passed on to a replacement
    /// component.
    pub(super) metrics: MetricsScope,
    pub(super) status: BrokerStatus,
    pub(super) lifetime: TaskLifetime,
}

/// The state of a component's task.
#[derive(Debug, Clone, Default)]
pub(super) struct TaskLifetime {
    /// Signals the task to stop.
    pub(super) stop: CancellationToken,
    ended: CancellationToken,
    /// Why the component has failed to open.
    failure: Arc<OnceLock<Reason>>,
}

impl TaskLifetime {
    pub(super) fn has_ended(&self) -> bool {
        self.ended.is_cancelled()
    }

    pub(super) fn failed_to_open(&self) -> bool {
        self.failure.get().is_some()
    }

    /// Takes the component out of service, until a retry replaces it.
    pub(super) fn fail_to_open(&self, name: &str, error: &ComponentError) {
        self.failure.get_or_init(|| error.to_reason());
        self.ended.cancel();
        log_failure_to_open(name, error);
    }

    /// Waits until the task has ended. Signals it to stop if it is still running after
    /// [`HANDOVER_TIMEOUT`].
    async fn wait_for_end(&self) {
        if timeout(HANDOVER_TIMEOUT, self.ended.cancelled())
            .await
            .is_err()
        {
            self.stop.cancel();
            self.ended.cancelled().await;
        }
    }
}

impl RunningComponent {
    /// Spawns `task` in `scope`. The task starts once `predecessor`, the component that it
    /// replaces, has ended. If the task returns without having been stopped, `failed` is cancelled.
    pub(super) fn start(
        &mut self,
        task: Task,
        predecessor: Option<TaskLifetime>,
        scope: &mut TaskScope,
        failed: CancellationToken,
    ) {
        self.lifetime.stop = scope.token().child_token();
        let lifetime = self.lifetime.clone();
        let name = self.spec.name().to_owned();
        let ended = lifetime.ended.clone().drop_guard();
        let run = async move {
            let _ended = ended;
            if let Some(predecessor) = predecessor {
                predecessor.wait_for_end().await;
                if lifetime.stop.is_cancelled() {
                    return;
                }
            }
            let task = match task.open().await {
                Ok(task) => task,
                Err(error) => return lifetime.fail_to_open(&name, &error),
            };
            let error = task.run(lifetime.stop.clone()).await.err();
            let exited_early = !lifetime.stop.is_cancelled();
            if exited_early || error.is_some() {
                let err = error.as_ref().map(tracing::field::display);
                error!(code = "LIF014", name, err, "component stopped unexpectedly");
            }
            if exited_early {
                failed.cancel();
            }
        };
        scope.spawn(run);
    }

    pub(super) fn entry(&self) -> ComponentEntry {
        ComponentEntry {
            name: self.spec.name().into(),
            adapter: self.spec.adapter.clone(),
            handle: Arc::clone(&self.handle),
            status: self.status.clone(),
            failure: Arc::clone(&self.lifetime.failure),
        }
    }
}

/// Stands in for a component that could not be built.
pub(super) struct Unbuilt {
    /// Shows the cause in the status of a broker.
    _connection: ConnectionStatus,
}

impl Unbuilt {
    pub(super) fn new(status: &BrokerStatus, error: &ComponentError) -> Self {
        let connection = status.connection();
        connection.set(BrokerState::Broken, Some(error.to_reason()));
        Self {
            _connection: connection,
        }
    }
}

impl Component for Unbuilt {}

pub(super) fn log_failure_to_open(name: &str, error: &ComponentError) {
    error!(
        code = "LIF012",
        name,
        err = %error,
        "failed to start a component, retrying every minute"
    );
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn successor_stops_a_predecessor_that_is_still_draining() {
        let lifetime = TaskLifetime::default();
        let start = Instant::now();
        let predecessor = async {
            lifetime.stop.cancelled().await;
            lifetime.ended.cancel();
        };
        tokio::join!(lifetime.wait_for_end(), predecessor);
        assert_eq!(start.elapsed(), HANDOVER_TIMEOUT);
    }
}
