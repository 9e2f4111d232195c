//! Balances shared subscriptions whose members are on several shards.
//!
//! Each shard has its own queue for such a subscription. It reports how many members it has, and
//! moves its queue to another shard if its own members have left or do not keep up.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, MissedTickBehavior, interval};

use super::MeshState;
use crate::broker::cluster::balance::CLAIM_TIMEOUT;
use crate::broker::cluster::{ForwardMode, ForwardResult};
use crate::broker::router::{Router, ShareGroup, StoredQueues};

/// The interval at which the members of each shared subscription are counted.
const INTERVAL: Duration = Duration::from_millis(200);

/// The most messages of one queue that are moved at once.
const BATCH_MESSAGES: usize = 64;

/// Runs until the mesh stops. A message that is being moved then stays in this shard's store.
///
/// `unclaimed` has the stored queues whose members were disconnected with the shard's last owner.
pub(super) async fn balance(mesh: Arc<MeshState>, mut unclaimed: StoredQueues) {
    let deadline = Instant::now() + CLAIM_TIMEOUT;
    let (mut moves, mut moving) = (FuturesUnordered::new(), HashSet::new());
    let mut ticks = interval(INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        if !unclaimed.is_empty() {
            for (_, group) in (mesh.groups)() {
                group.router.adopt_shared_queues(&mut unclaimed);
            }
            if deadline <= Instant::now() && mesh.peers.knows_all() {
                std::mem::take(&mut unclaimed).delete(&*mesh.journal);
            }
        }
        tokio::select! {
            () = mesh.stop.cancelled() => return,
            Some(first) = moves.next() => if let Some(number) = first {
                moving.remove(&number);
            },
            _ = ticks.tick() => for (_, group) in (mesh.groups)() {
                for share in group.router.measure_shares(Instant::now()) {
                    // An earlier move can wait for a member that hangs, or for messages that have
                    // come back to this queue. Only a member here would deliver the others then.
                    let is_first = moving.insert(share.number());
                    if is_first || !share.has_responsive_member() {
                        moves.push(move_queue(Arc::clone(&group.router), share, is_first));
                    }
                }
            },
        }
    }
}

/// Moves messages for as long as another shard can take them.
///
/// Only the first of a subscription's concurrent moves may use a shard that cannot deliver now. That
/// one returns the subscription's number.
async fn move_queue(router: Arc<Router>, share: Arc<ShareGroup>, is_first: bool) -> Option<u64> {
    // The other shard reports a full queue instead of dropping the message.
    let mode = ForwardMode::Routed {
        confirm: true,
        backpressure: true,
    };
    while let Some(remote) = router.remote()
        && !remote.peers().is_stopping()
        && share.needs_relief(Instant::now())
        && let Some(shard) = remote.shard_for(share.filter(), !(is_first && share.is_abandoned()))
    {
        let copies = share.take(BATCH_MESSAGES).into_iter();
        let sent = Vec::from_iter(copies.map(|copy| {
            let forwarded = remote.pass_on(shard, share.filter(), &copy.message, mode, 0);
            (copy, forwarded)
        }));
        let mut returned = Vec::new();
        for (copy, forwarded) in sent {
            match forwarded.wait().await.0 {
                result @ (ForwardResult::Rejected
                | ForwardResult::Sent
                | ForwardResult::Delivered
                | ForwardResult::Stored) => share.finish_move(copy, result),
                ForwardResult::NoSubscriber
                | ForwardResult::Full
                | ForwardResult::Lost
                | ForwardResult::Unknown => returned.push(copy),
            }
        }
        if !returned.is_empty() {
            share.requeue(returned);
            break;
        }
    }
    is_first.then_some(share.number())
}
