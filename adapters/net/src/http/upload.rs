//! Lets earlier uploads finish first. If all connections shared a slow line, each would move too
//! little to show progress.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

use crate::socket::MAX_UNSENT;
use crate::{Upload, Uploads};

/// How long small requests take turns too after a timeout.
const CAUTIOUS_FOR: Duration = Duration::from_secs(300);
/// How often the first waiting request checks whether an upload is stuck.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The requests of one client that wait for their turn on the line.
#[derive(Debug)]
pub(super) struct UploadQueue {
    uploads: Mutex<Uploads>,
    timed_out_at: Mutex<Option<Instant>>,
    /// Held by the first waiting request. The lock is fair.
    first: tokio::sync::Mutex<()>,
    finished: Notify,
}

/// An upload that counts until it is dropped.
pub(super) struct UploadPermit<'a>(&'a UploadQueue, Upload);

impl UploadQueue {
    pub(super) fn new() -> Self {
        Self {
            uploads: Mutex::new(Uploads::new(Instant::now())),
            timed_out_at: Mutex::default(),
            first: tokio::sync::Mutex::default(),
            finished: Notify::new(),
        }
    }

    /// Waits until a body of this size may be sent. Cancel safe.
    pub(super) async fn acquire(&self, bytes: usize) -> Option<UploadPermit<'_>> {
        // Only its response shows that a small request has left, and a server that takes its time
        // needs many requests at once.
        let timed_out_at = *self.timed_out_at.lock();
        if bytes < MAX_UNSENT && timed_out_at.is_none_or(|at| at.elapsed() > CAUTIOUS_FOR) {
            return None;
        }
        let _first = self.first.lock().await;
        while self.uploads.lock().room(Instant::now()) == 0 {
            timeout(CHECK_INTERVAL, self.finished.notified())
                .await
                .unwrap_or_default();
        }
        let upload = self.uploads.lock().start(bytes, Instant::now());
        Some(UploadPermit(self, upload))
    }

    pub(super) fn on_timeout(&self) {
        *self.timed_out_at.lock() = Some(Instant::now());
    }
}

impl Drop for UploadPermit<'_> {
    fn drop(&mut self) {
        self.0.uploads.lock().finish(self.1, Instant::now());
        self.0.finished.notify_one();
    }
}
