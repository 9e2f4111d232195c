//! Exchanges the counts that each shard adds up for its `$SYS` topics.

use std::io;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{FutureExt as _, StreamExt as _};
use tokio::io::AsyncWriteExt as _;
use tokio::time::timeout;
use weida_bridge::cluster::Channel;

use super::LocalShard;
use super::frames::{self, FrameBuffer};
use crate::broker::sys::{GroupCounts, SysTopics};

/// The service that sends one frame with the shard's counts on each channel.
const SERVICE: &str = "mqtt/statistics";

/// The time limit for one exchange. A shard without an owner delays the statistics by this much.
const TIMEOUT: Duration = Duration::from_secs(2);

impl LocalShard {
    /// Returns the counts of the other shards that respond in time.
    pub(crate) async fn fetch_counts(&self) -> Vec<GroupCounts> {
        let fetches = (self.peers.others()).map(|shard| timeout(TIMEOUT, self.fetch_from(shard)));
        let results = join_all(fetches).await;
        results.into_iter().flatten().flatten().flatten().collect()
    }

    async fn fetch_from(&self, shard: usize) -> io::Result<Vec<GroupCounts>> {
        let mut reader = frames::reader(self.network.connect(shard, SERVICE).await);
        frames::decode(reader.next().await)
    }

    /// Sends the counts of `groups` to the other shards, each of which has one request at a time.
    pub(crate) async fn serve_counts(&self, groups: impl Fn() -> Vec<SysTopics>) {
        let channels = self.network.listen(self.shard.index, SERVICE);
        let serve = |channel| answer(channel, groups()).map(drop);
        channels.for_each_concurrent(None, serve).await;
    }
}

async fn answer(mut channel: Channel, groups: Vec<SysTopics>) -> io::Result<()> {
    let mut output = FrameBuffer::default();
    output.push(&Vec::from_iter(groups.iter().map(SysTopics::counts)));
    timeout(TIMEOUT, output.write_to(&mut channel)).await??;
    timeout(TIMEOUT, channel.shutdown()).await?
}
