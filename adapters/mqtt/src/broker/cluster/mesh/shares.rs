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
use crate::broker::GroupHandle;
use crate::broker::cluster::balance::CLAIM_TIMEOUT;
use crate::broker::cluster::{ForwardMode, ForwardResult};
use crate::broker::router::{ShareGroup, StoredQueues};
use crate::broker::session::StoreHealth;
use crate::codec::QoS;

/// The interval at which the members of each shared subscription are counted.
const INTERVAL: Duration = Duration::from_millis(200);

/// The most messages of one queue that are moved at once.
const BATCH_MESSAGES: usize = 64;

/// Never returns. If it is dropped, a message that is being moved stays in this shard's store.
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
            biased;
            Some(first) = moves.next() => if let Some(number) = first {
                moving.remove(&number);
            },
            _ = ticks.tick() => for (_, group) in (mesh.groups)() {
                for share in group.router.measure_shares(Instant::now()) {
                    // An earlier move can wait for a member that hangs, or for messages that have
                    // come back to this queue. Only a member here would deliver the others then.
                    let is_first = moving.insert(share.number());
                    if is_first || !share.has_responsive_member() {
                        moves.push(move_queue(group.clone(), share, is_first));
                    }
                }
            },
        }
    }
}

/// Moves messages for as long as another shard can take them.
///
/// Only the first of a subscription's concurrent moves may use a shard that cannot deliver now.
/// That one returns the subscription's number.
async fn move_queue(group: GroupHandle, share: Arc<ShareGroup>, is_first: bool) -> Option<u64> {
    let (router, journal) = (&group.router, &group.journal);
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
        let has_space = journal.health() == StoreHealth::Healthy
            && remote.shard_for(share.filter(), true).is_some();
        let sent = {
            let _transaction = journal.atomic_batch();
            Vec::from_iter(share.take(BATCH_MESSAGES).into_iter().map(|copy| {
                let pass_on = |mode| {
                    remote
                        .pass_on(shard, share.filter(), &copy.message, mode, 0)
                        .0
                };
                let is_qos2 = copy.message.publish().qos == QoS::ExactlyOnce;
                if !(is_qos2 && has_space && copy.ticket.is_none()) {
                    return (pass_on(mode), Some(copy));
                }
                // The link stores it in place of the queue, and delivers it exactly once.
                let forwarded = pass_on(ForwardMode::Client);
                share.finish_move(copy, ForwardResult::Stored);
                (forwarded, None)
            }))
        };
        let mut returned = Vec::new();
        for (forwarded, copy) in sent {
            let ((result, _), Some(copy)) = (forwarded.await, copy) else {
                continue;
            };
            match result {
                ForwardResult::Rejected
                | ForwardResult::Sent
                | ForwardResult::Delivered
                | ForwardResult::Stored => share.finish_move(copy, result),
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
