//! Keeps the roster and the members log up to date with each other.

use std::sync::Arc;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};
use tokio::time::{Instant, sleep, timeout};
use weida_bridge::cluster::ReplicatedLog;

use crate::members_log::{Cursor, Phase, check_shard_count, last_shard_count};
use crate::roster::SharedRoster;
use crate::{ClusterError, Failure, PAUSE, ShardStorage};

/// The longest random pause after another gateway's append came first.
const MAX_JITTER: Duration = Duration::from_millis(20);

struct Announcer<'a> {
    members_log: &'a Arc<dyn ReplicatedLog>,
    storage: &'a dyn ShardStorage,
    shards: usize,
    membership: &'a SharedRoster,
    cursor: Option<Cursor>,
    first_shard_log: Option<Arc<dyn ReplicatedLog>>,
    /// Whether the last append found its position taken.
    was_rejected: bool,
}

/// Reads and appends announcements until it has announced that this gateway has left.
pub(crate) async fn announce(
    members_log: &Arc<dyn ReplicatedLog>,
    storage: &dyn ShardStorage,
    shards: usize,
    membership: &SharedRoster,
) -> Result<(), ClusterError> {
    let mut rng = StdRng::seed_from_u64(membership.roster.lock().own.id);
    let mut announcer = Announcer {
        members_log,
        storage,
        shards,
        membership,
        cursor: None,
        first_shard_log: None,
        was_rejected: false,
    };
    loop {
        match announcer.step().await {
            Ok(Some(Phase::Left)) => return Ok(()),
            Ok(_) if announcer.was_rejected => {
                sleep(rng.random_range(Duration::ZERO..MAX_JITTER)).await;
            }
            Ok(_) => drop(timeout(PAUSE, membership.urgent.notified()).await),
            Err(Failure::Retry(problem)) => {
                {
                    let roster = &mut *membership.roster.lock();
                    // Only a commit shows that the problem is over.
                    (roster.problem, roster.is_urgent) = (Some(problem), true);
                }
                membership.changed.notify_one();
                sleep(PAUSE).await;
            }
            Err(Failure::Fatal(error)) => return Err(error),
        }
    }
}

impl Announcer<'_> {
    /// Reads the log, and appends an announcement if one is due. Returns the committed phase.
    async fn step(&mut self) -> Result<Option<Phase>, Failure> {
        let roster = &self.membership.roster;
        let cursor = match &mut self.cursor {
            Some(cursor) => cursor,
            None => {
                let (cursor, history) = Cursor::open(Arc::clone(self.members_log)).await?;
                for announcement in history {
                    roster.lock().observe(announcement, true, Instant::now());
                }
                self.cursor.insert(cursor)
            }
        };
        let announcements = cursor.read().await?;
        if self.was_rejected && announcements.is_empty() && cursor.recover().await? {
            roster.lock().skipped_records();
        }
        self.was_rejected = false;
        for announcement in announcements {
            roster.lock().observe(announcement, false, Instant::now());
            self.membership.changed.notify_one();
        }
        if !roster.lock().has_announced {
            let mut stored = cursor.shard_count;
            if stored.is_none() {
                let log = match &self.first_shard_log {
                    Some(log) => log,
                    None => (self.first_shard_log).insert(self.storage.log(0)?),
                };
                stored = last_shard_count(&**log).await?;
            }
            check_shard_count(self.shards, stored)?;
        }
        let sent_at = Instant::now();
        let own = {
            let roster = &mut *roster.lock();
            if !roster.is_due(sent_at) {
                return Ok(None);
            }
            roster.is_urgent = false;
            roster.own.clone()
        };
        let phase = own.phase;
        if !cursor.append(self.shards, Some(own)).await? {
            (roster.lock().is_urgent, self.was_rejected) = (true, true);
            return Ok(None);
        }
        self.first_shard_log = None;
        roster.lock().committed(sent_at, Instant::now());
        self.membership.changed.notify_one();
        Ok(Some(phase))
    }
}
