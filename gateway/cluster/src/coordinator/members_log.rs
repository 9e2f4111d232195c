//! The log in which gateways announce themselves. Its records are JSON.
//!
//! Only the recent records matter. An append succeeds only if its gateway has read all earlier
//! ones.

use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::time::{Instant, sleep, timeout};
use tracing::debug;
use weida_engine::adapter::members::GatewayPhase;
use weida_engine::cluster::LogError;

use super::Shared;
use crate::announcement::Announcement;
use crate::{ClusterError, PAUSE};

/// The number of records that a purge keeps, and the number of records between two purges.
const KEPT_RECORDS: u64 = 128;

/// How often a record that exists is requested in vain before it is skipped.
const MAX_REJECTIONS: u32 = 10;

/// The longest random pause after another gateway's append came first.
const MAX_JITTER: Duration = Duration::from_millis(20);

/// A position in the members log.
#[derive(Debug, Default)]
struct Cursor {
    /// The number of the next record, or 0 before the first read.
    next: u64,
    /// How often an append has found that position taken.
    rejections: u32,
}

impl Cursor {
    const fn move_to(&mut self, next: u64) {
        self.next = next;
        self.rejections = 0;
    }
}

impl Shared {
    /// Reads and appends announcements until it has announced that this gateway has left.
    pub(super) async fn announce(&self) -> Result<(), ClusterError> {
        let mut rng = StdRng::seed_from_u64(self.roster.lock().own.id);
        let mut cursor = Cursor::default();
        loop {
            let step = async {
                self.read_announcements(&mut cursor).await?;
                self.append_announcement(&mut cursor).await
            };
            match step.await {
                Ok(Some(GatewayPhase::Silent)) => return Ok(()),
                Ok(_) if cursor.rejections > 0 => {
                    sleep(rng.random_range(Duration::ZERO..MAX_JITTER)).await;
                }
                Ok(_) => drop(timeout(PAUSE, self.urgent.notified()).await),
                Err(ClusterError::Log(LogError::Unavailable(problem))) => {
                    self.roster.lock().failed(problem);
                    sleep(PAUSE).await;
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Passes the next announcements to the roster. It skips records that it cannot decode, so that
    /// a later release cannot stop this one.
    async fn read_announcements(&self, cursor: &mut Cursor) -> Result<(), LogError> {
        let log = &self.coordinator.members_log;
        if cursor.next == 0 {
            let bounds = log.bounds().await?;
            cursor.move_to((bounds.start).max(bounds.end.saturating_sub(2 * KEPT_RECORDS)));
        }
        for (sequence, bytes) in log.read(cursor.next).await? {
            cursor.move_to(sequence + 1);
            let record = serde_json::from_slice::<Announcement>(&bytes).ok();
            if let Some(announcement) = record.filter(|record| record.sequence == sequence) {
                self.roster.lock().observe(announcement, Instant::now());
                self.changed.notify_one();
            }
        }
        // The record that has taken the position was not returned, so the log may have lost it.
        if cursor.rejections > 0 {
            let bounds = log.bounds().await?;
            if bounds.end < cursor.next || bounds.is_empty() || cursor.rejections >= MAX_REJECTIONS
            {
                cursor.move_to(bounds.end);
                self.roster.lock().skipped_records();
            }
        }
        Ok(())
    }

    /// Appends an announcement if one is due. Returns the committed phase.
    async fn append_announcement(
        &self,
        cursor: &mut Cursor,
    ) -> Result<Option<GatewayPhase>, ClusterError> {
        let log = &self.coordinator.members_log;
        let sequence = cursor.next;
        let sent_at = Instant::now();
        let Some(own) = self.roster.lock().take_due(sequence, sent_at) else {
            return Ok(None);
        };
        let bytes = serde_json::to_vec(&own).expect("the keys are strings");
        if !log.append(sequence, bytes.into()).await? {
            self.roster.lock().is_urgent = true;
            cursor.rejections += 1;
            return Ok(None);
        }
        cursor.move_to(sequence + 1);
        if sequence.is_multiple_of(KEPT_RECORDS)
            && let Err(error) = log.purge(sequence - KEPT_RECORDS + 1).await
        {
            debug!(%error, "failed to purge the members log");
        }
        self.roster.lock().committed(sent_at, Instant::now());
        self.changed.notify_one();
        Ok(Some(own.phase))
    }
}
