//! Runs a gateway, alone or in its cluster, and reports how it ended.

use std::sync::Arc;

use tokio_util::sync::CancellationToken;
use tracing::{error, info, warn};

use crate::config::Config;
use crate::process::{self, ExitReport, ExitStatus, Host, Inherited, RunError, Started};
use crate::topology::drain::DrainReport;

/// Runs a gateway until `stop` is cancelled or the process gets SIGTERM or SIGINT, and then drains
/// it. A second signal aborts the drain. SIGQUIT logs the state and aborts, and SIGHUP reloads.
///
/// `ready` is called once all listeners are bound and the gateway has joined its cluster, if any.
/// This needs a tokio runtime with time and I/O.
///
/// # Cancel safety
/// Dropping the future stops everything without a drain.
pub async fn start(
    config: Config,
    stop: CancellationToken,
    ready: impl FnOnce(Started) + Send,
) -> ExitReport {
    start_with(config, Inherited::default(), stop, ready).await
}

/// Like [`start`], with inherited sockets and a service manager.
///
/// # Cancel safety
/// See [`start`].
pub async fn start_with(
    config: Config,
    inherited: Inherited,
    stop: CancellationToken,
    ready: impl FnOnce(Started) + Send,
) -> ExitReport {
    let drain = match Box::pin(run(Arc::new(config), inherited, stop, ready)).await {
        Ok(drain) => drain,
        Err(RunError {
            exit,
            reason,
            active,
        }) => {
            match exit {
                ExitStatus::Rejoin => warn!(
                    code = "CLU005",
                    reason, "restarting to join the cluster again"
                ),
                ExitStatus::DrainExpired => warn!(code = "CLU005", reason, "drain aborted"),
                _ => error!(code = "LIF005", err = %reason, "failed to start"),
            }
            return ExitReport {
                exit,
                reason: Some(reason),
                drain: None,
                active,
            };
        }
    };
    if drain.lost > 0 {
        warn!(
            code = "LIF016",
            messages = drain.lost,
            "shutdown has lost messages"
        );
    }
    info!(
        code = "LIF004",
        delivered = drain.delivered,
        settled = drain.settled,
        spooled = drain.spooled,
        requeued = drain.requeued,
        dropped = drain.dropped,
        unsettled = drain.unsettled,
        took = ?drain.took,
        "drained"
    );
    ExitReport {
        exit: if drain.is_complete() {
            ExitStatus::Drained
        } else {
            ExitStatus::DrainExpired
        },
        reason: None,
        drain: Some(drain),
        active: None,
    }
}

async fn run(
    config: Arc<Config>,
    Inherited { sockets, manager }: Inherited,
    stop: CancellationToken,
    ready: impl FnOnce(Started) + Send,
) -> Result<DrainReport, RunError> {
    let (host, data_dir) = Host::claim(&config, manager, &stop)?;
    #[cfg(feature = "cluster")]
    if let Some(cluster) = crate::cluster::Cluster::new(Arc::clone(&config)) {
        return Box::pin(cluster.run(host, sockets, &data_dir, Box::new(ready))).await;
    }
    let result = Box::pin(process::run_standalone(host, sockets, Box::new(ready))).await;
    drop(data_dir);
    result
}
