//! Replaces the routes of a PULL or PUSH socket without closing it.
//!
//! ZeroMQ has no acknowledgements, so closing a socket would lose the messages in its queues and
//! in its connections.

use std::sync::{Mutex, Weak};

use tokio::sync::Notify;
use weida_bridge::Fabric;

use super::adapter::{Job, job};
use super::config::Config;
use super::error::ConfigError;
use super::station::Station;
use crate::context::lock;

/// The job that replaces a socket's current one. A later reload overwrites it.
#[derive(Debug, Default)]
pub(super) struct NextJob {
    job: Mutex<Option<Job>>,
    changed: Notify,
}

impl NextJob {
    /// Waits for a reload. Cancel safe.
    pub(super) async fn take(&self) -> Job {
        loop {
            if let Some(job) = lock(&self.job).take() {
                return job;
            }
            self.changed.notified().await;
        }
    }
}

/// A handle that gives an open socket other routes. It does not keep the socket open.
#[derive(Debug, Clone)]
pub struct ReloadHandle {
    pub(super) station: Weak<Station>,
    pub(super) next: Weak<NextJob>,
}

impl ReloadHandle {
    /// Attaches to the socket's routes in `config`, and returns a function that switches to them.
    /// Returns `None` if the adapter has ended. The socket keeps its options and grants.
    ///
    /// # Errors
    ///
    /// Fails if `config` is invalid or `fabric` lacks one of the routes.
    pub fn prepare(
        &self,
        config: &Config,
        fabric: &dyn Fabric,
    ) -> Result<Option<Box<dyn FnOnce() + Send>>, ConfigError> {
        let Some((station, next)) = self.station.upgrade().zip(self.next.upgrade()) else {
            return Ok(None);
        };
        config.check()?;
        let (job, ends) = job(config, &station, fabric)?;
        Ok(Some(Box::new(move || {
            station.set_routes(ends);
            *lock(&next.job) = Some(job);
            next.changed.notify_one();
        })))
    }
}
