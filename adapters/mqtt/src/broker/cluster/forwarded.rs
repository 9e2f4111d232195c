//! The publishes of one connection that are on their way to other shards of a cluster.

use std::collections::VecDeque;
use std::task::{Context, Poll};

use futures_util::FutureExt as _;

use crate::broker::cluster::{ForwardResult, Forwarded};
use crate::broker::io::PublishVerdict;
use crate::broker::replies::PendingReply;
use crate::codec::Publish;

/// The number of publishes at which the connection is no longer read. It is far below the size of a
/// subscriber's queue, so that another shard can slow the publisher down in time.
const MAX_PUBLISHES: usize = 256;
/// The size of the publishes at which the connection is no longer read.
const MAX_BYTES: usize = 2 << 20;

/// The unfinished publishes, oldest first.
#[derive(Default)]
pub(crate) struct ForwardedPublishes {
    /// Each has its serial number, unless it is QoS 0, and its size.
    publishes: VecDeque<(Option<u64>, usize, Forwarded)>,
    bytes: usize,
    /// Whether the queue to a shard was filling up when one of them was added.
    is_congested: bool,
    /// Whether the client must resend a publish. Its later ones must not overtake that one, so
    /// reading pauses until the driver closes the connection.
    is_withheld: bool,
}

impl ForwardedPublishes {
    pub(crate) fn push(&mut self, serial: Option<u64>, bytes: usize, forwarded: Forwarded) {
        self.is_congested |= forwarded.is_congested;
        self.bytes += bytes;
        self.publishes.push_back((serial, bytes, forwarded));
    }

    pub(crate) fn len(&self) -> usize {
        self.publishes.len()
    }

    pub(crate) fn is_full(&self) -> bool {
        self.is_congested
            || self.is_withheld
            || self.publishes.len() >= MAX_PUBLISHES
            || self.bytes >= MAX_BYTES
    }

    /// Reports the results that are ready. Acknowledgements are sent in order, so this stops at the
    /// first unfinished publish unless it has to make room.
    pub(crate) fn poll(
        &mut self,
        cx: &mut Context<'_>,
        settled: &mut impl FnMut(u64, PublishVerdict),
    ) {
        let is_full = self.is_full();
        let mut finish = |(serial, bytes, forwarded): &mut (Option<u64>, usize, Forwarded)| {
            let Poll::Ready((result, _)) = forwarded.poll_unpin(cx) else {
                return false;
            };
            self.bytes -= *bytes;
            if let Some(serial) = serial {
                self.is_withheld |= result == ForwardResult::Unknown;
                settled(*serial, verdict(result));
            }
            true
        };
        if is_full {
            self.publishes.retain_mut(|publish| !finish(publish));
        } else {
            while self.publishes.front_mut().is_some_and(&mut finish) {
                self.publishes.pop_front();
            }
        }
        self.is_congested &= !self.publishes.is_empty();
    }
}

fn verdict(result: ForwardResult) -> PublishVerdict {
    match result {
        ForwardResult::NoSubscriber => PublishVerdict::NoSubscribers,
        ForwardResult::Rejected
        | ForwardResult::Full
        | ForwardResult::Lost
        | ForwardResult::Sent
        | ForwardResult::Delivered
        | ForwardResult::Stored => PublishVerdict::Accepted,
        ForwardResult::Unknown => PublishVerdict::Withheld,
    }
}

/// Waits for a reply from this shard or another. Returns `None` if no session has the request.
pub(crate) async fn first_reply(
    local: Option<PendingReply>,
    forwarded: Option<Forwarded>,
) -> Option<Box<Publish>> {
    let has_local_receivers = local.is_some();
    let local = async { Some(local?.reply().await) };
    let remote = async {
        match forwarded?.await {
            (_, Some(reply)) => Some(Some(reply)),
            (ForwardResult::NoSubscriber, None) if !has_local_receivers => Some(None),
            (_, None) => None,
        }
    };
    tokio::select! {
        Some(reply) = local => Some(reply),
        Some(reply) = remote => reply,
        else => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::task::Waker;

    use bytes::Bytes;

    use super::*;
    use crate::broker::cluster::{ForwardMode, Peers, RemoteGroup};
    use crate::broker::router::test_message;
    use crate::broker::session::{Journal, NoopJournal};
    use crate::config::ShareStrategy;

    /// Returns a function that forwards a message with a filter and a number of hops.
    fn forwarder() -> impl Fn(&Bytes, u8) -> Forwarded {
        let journal: Arc<dyn Journal> = Arc::new(NoopJournal);
        let peers = Arc::new(Peers::new(0, 2, &journal));
        let remote = RemoteGroup::new(&peers, &"g".into(), ShareStrategy::default());
        let mode = ForwardMode::Request;
        move |filter, hops| remote.pass_on(1, filter, &test_message("t"), mode, hops).0
    }

    #[test]
    fn reading_stops_after_a_publish_that_the_client_must_resend() {
        let forward = forwarder();
        for serial in [Some(7), None] {
            let (mut publishes, mut verdicts) = (ForwardedPublishes::default(), Vec::new());
            publishes.push(serial, 1, forward(&Bytes::new(), u8::MAX));
            let mut cx = Context::from_waker(Waker::noop());
            publishes.poll(&mut cx, &mut |_, verdict| verdicts.push(verdict));
            assert_eq!(verdicts.pop(), serial.map(|_| PublishVerdict::Withheld));
            assert_eq!(publishes.is_full(), serial.is_some());
        }
    }

    #[test]
    fn filters_of_a_message_count_toward_the_size_of_the_queue() {
        let (forward, filter) = (forwarder(), Bytes::from(vec![b'f'; 1 << 20]));
        let mut publishes = ForwardedPublishes::default();
        for serial in 0..64 {
            publishes.push(Some(serial), 1, forward(&filter, 0));
        }
        assert!(publishes.is_full());
    }
}
