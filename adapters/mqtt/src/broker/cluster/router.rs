//! The part of a listener group's router that concerns the other shards.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use tokio::time::Instant;

use super::{Audience, RemoteGroup, WillMark};
use crate::broker::auth::ClientLogin;
use crate::broker::router::{FanOut, Message, Router, ShareGroup, StoredQueues, Trie};
use crate::codec::TopicName;

/// The subscribers that a publish can reach.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) enum Scope<'a> {
    /// Those on all shards.
    #[default]
    All,
    /// Those on this shard.
    Local,
    /// Those on this shard that another shard has selected.
    Forwarded(&'a Audience),
}

/// How one publish reaches the other shards.
#[derive(Debug, Default)]
pub(crate) struct ForwardOptions<'a> {
    pub(crate) scope: Scope<'a>,
    /// Whether the message was retained here, so that the other shards must retain it too.
    pub(crate) is_retained: bool,
    /// See [`Forward::is_at_most_once`](super::remote::Forward::is_at_most_once).
    pub(crate) is_at_most_once: bool,
    /// The client that published a retained message.
    pub(crate) publisher: Option<&'a ClientLogin>,
    /// See [`Forward::order_key`](super::remote::Forward::order_key).
    pub(crate) order_key: Option<u64>,
    pub(crate) is_will: bool,
    /// Whether the publisher has a persistent session.
    pub(crate) is_repeatable: bool,
    pub(crate) mark: Option<WillMark>,
}

impl Router {
    /// Makes this the router of one shard of a cluster.
    pub(super) fn with_remote(mut self, remote: RemoteGroup) -> Self {
        self.retained.share_with(Arc::clone(remote.peers()));
        self.remote = Some(remote);
        self
    }

    /// Returns the subscribers on other shards, in a cluster.
    pub(crate) const fn remote(&self) -> Option<&RemoteGroup> {
        self.remote.as_ref()
    }

    /// Returns the highest version of a retained message that this shard has seen.
    pub(crate) fn clock(&self) -> u64 {
        self.remote().map_or(0, |remote| remote.peers().clock())
    }

    /// Tells the other shards that a subscription has been added (1) or removed (-1).
    pub(crate) fn count(&self, filter: &[u8], is_durable: bool, change: isize) {
        if let Some(remote) = &self.remote {
            remote.count_local(filter, is_durable, change);
        }
    }

    /// Returns whether a QoS 1 or 2 message on `topic` needs a shard that cannot take it.
    pub(crate) fn is_refused_by_shard(&self, topic: &TopicName) -> bool {
        let is_local = |filter: &Bytes| {
            let mut is_found = false;
            self.shares.trie().visit(topic.as_bytes(), |groups| {
                is_found |= groups.iter().any(|(_, group)| group.filter() == filter);
            });
            is_found
        };
        (self.remote()).is_some_and(|remote| remote.refuses(topic.as_bytes(), is_local))
    }

    /// Waits until this shard has all retained messages that the others have now. Returns the
    /// topics whose version then differs from that in `versions`. This method is cancel safe.
    pub(crate) async fn changed_topics(
        &self,
        versions: &HashMap<TopicName, u64>,
    ) -> Vec<TopicName> {
        if let Some(remote) = &self.remote {
            let rounds = &remote.peers().comparisons;
            rounds.wait(rounds.request()).await;
        }
        let changed = versions.iter();
        let changed = changed.filter(|(topic, version)| self.retained.version(topic) != **version);
        changed.map(|(topic, _)| topic.clone()).collect()
    }

    /// See [`RemoteGroup::may_have_members`].
    pub(crate) fn may_have_remote_members(&self, filter: &[u8]) -> bool {
        self.remote()
            .is_some_and(|remote| remote.may_have_members(filter))
    }

    /// Reports the load of each shared subscription to the other shards. Returns those whose queue
    /// should move to one of them.
    pub(super) fn measure_shares(&self, now: Instant) -> Vec<Arc<ShareGroup>> {
        let Some(remote) = &self.remote else {
            return Vec::new();
        };
        let mut groups = self
            .shares
            .sweep(|filter| remote.may_have_members(filter), now);
        groups.retain(|group| {
            remote.set_local_load(group.filter(), group.measure(now));
            group.needs_relief(now)
        });
        groups
    }

    /// Like [`restore_shared_queues`](Self::restore_shared_queues), for the shared subscriptions
    /// that have members on other shards, or new ones here.
    pub(super) fn adopt_shared_queues(&self, queues: &mut StoredQueues) {
        self.shares.adopt_for_members(queues);
        for filter in self.remote().iter().flat_map(|remote| remote.shares()) {
            self.shares.adopt(&filter, queues);
        }
    }
}

impl<M: FnOnce() -> Arc<Message>> FanOut<'_, M> {
    /// Serves the shared subscriptions and the other shards of a cluster. Returns whether the
    /// sessions on this shard get the message too.
    pub(in crate::broker) fn distribute(
        &mut self,
        topic: &[u8],
        remote: &RemoteGroup,
        shares: &Trie<Arc<ShareGroup>>,
        has_local_sessions: bool,
    ) -> bool {
        if !remote.admits(topic, self.context.forward.mark) {
            return false;
        }
        let mut groups = Vec::new();
        shares.visit(topic, |matching| {
            groups.extend(matching.iter().map(|(_, group)| group))
        });
        groups.sort_unstable_by_key(|group| group.filter());
        let scope = self.context.forward.scope;
        match scope {
            Scope::All => remote.forward(topic, &mut groups, has_local_sessions, self),
            Scope::Local => {}
            Scope::Forwarded(audience) => {
                groups.retain(|group| audience.includes_share(group.filter()));
                let missed = audience.assigned.iter().filter(|filter| {
                    let position = groups.binary_search_by_key(filter, |group| group.filter());
                    position.is_err()
                });
                self.result.missed_shares.extend(missed.cloned());
            }
        }
        groups
            .into_iter()
            .for_each(|group| self.deliver_shared(group));
        match scope {
            Scope::All | Scope::Local => true,
            Scope::Forwarded(audience) => audience.has_sessions,
        }
    }
}
