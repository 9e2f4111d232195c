//! The task that takes spans to the collector, one request at a time.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use super::collector::Collector;
use super::{Tracer, spans};
use crate::telemetry::logging;

/// How long a span waits for others, and a collector that took nothing is left alone.
const EVERY: Duration = Duration::from_secs(1);

impl Tracer {
    /// Exports until `stop`, and once more then. `gateway` is the name of this process.
    ///
    /// # Cancel safety
    /// Dropped, the spans of the request on its way are lost.
    pub async fn export(self: Arc<Self>, gateway: Arc<str>, stop: CancellationToken) {
        let mut collector = Collector::default();
        let (mut fails, mut is_last) = (false, false);
        while !is_last {
            is_last = tokio::select! {
                biased;
                () = stop.cancelled() => true,
                () = self.has_batch.notified(), if !fails => false,
                () = sleep(EVERY) => false,
            };
            let batch = self.take();
            let all = batch.spans as u64;
            let Some(config) = self.config.load_full() else {
                collector = Collector::default();
                self.not_taken.fetch_add(all, Ordering::Relaxed);
                continue;
            };
            if all == 0 {
                continue;
            }
            let answer = collector
                .export(&config, &spans::request(&gateway, &batch))
                .await;
            let rejected = answer.as_ref().map_or(all, |some| all.min(*some));
            self.exported.fetch_add(all - rejected, Ordering::Relaxed);
            self.not_taken.fetch_add(rejected, Ordering::Relaxed);
            let endpoint = &config.endpoint;
            match (std::mem::replace(&mut fails, answer.is_err()), answer) {
                (false, Err(error)) => {
                    let err = logging::line(&error);
                    warn!(code = "TRC001", %endpoint, err, "span export failed, dropping spans");
                }
                (true, Ok(_)) => {
                    info!(code = "TRC002", %endpoint, "span export recovered")
                }
                _ => {}
            }
        }
    }
}
