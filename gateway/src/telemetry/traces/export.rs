//! The task that exports queued spans, one request at a time.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use super::collector::OtlpClient;
use super::{Tracer, spans};
use crate::telemetry::logging;

/// Interval between exports of a partial batch, and between attempts after a failure.
const EXPORT_INTERVAL: Duration = Duration::from_secs(1);

impl Tracer {
    /// Exports spans until `stop` is cancelled, and then flushes once more. `gateway` is the
    /// gateway's name.
    ///
    /// # Cancel safety
    /// Dropping the future loses the spans of the request in flight.
    pub async fn export(self: Arc<Self>, gateway: Arc<str>, stop: CancellationToken) {
        let mut collector = OtlpClient::default();
        let mut is_failing = false;
        let mut is_last = false;
        while !is_last {
            is_last = tokio::select! {
                biased;
                () = stop.cancelled() => true,
                () = self.has_batch.notified(), if !is_failing => false,
                () = sleep(EXPORT_INTERVAL) => false,
            };
            let batch = self.take();
            let total = batch.spans as u64;
            let Some(config) = self.config.load_full() else {
                collector = OtlpClient::default();
                self.rejected.fetch_add(total, Ordering::Relaxed);
                continue;
            };
            if total == 0 {
                continue;
            }
            let result = collector
                .export(&config, &spans::request(&gateway, &batch))
                .await;
            let rejected = result.as_ref().map_or(total, |count| total.min(*count));
            self.exported.fetch_add(total - rejected, Ordering::Relaxed);
            self.rejected.fetch_add(rejected, Ordering::Relaxed);
            let endpoint = &config.endpoint;
            match (std::mem::replace(&mut is_failing, result.is_err()), result) {
                (false, Err(error)) => {
                    let err = logging::error_chain(&error);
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
