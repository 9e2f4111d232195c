//! Reads the partitions of one assignment into the route, and commits what the route releases.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Fuse, FusedFuture};
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};
use weida_engine::{Ack, AckAction};
use weida_net::Disconnect;

use super::partitions::Partitions;
use super::{Session, Source};
use crate::client::fetcher::{Fetched, Fetcher};
use crate::client::member::{Member, Rebalance};
use crate::client::topics::Topics;
use crate::client::{ClientResult, explain, group, needs_new_client, precedes_rebalance};
use crate::state::offsets::{Advance, Offsets};

const COMMIT_INTERVAL: Duration = Duration::from_secs(1);
/// How long the end of an assignment waits for the messages in flight, and then for its commit.
const FINISH_TIMEOUT: Duration = Duration::from_secs(5);
/// How often idle and failing partitions are fetched while others have records.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

type Poll<'a> = BoxFuture<'a, (Fetcher, ClientResult<Vec<(i32, Fetched)>>)>;
type Commit<'a> = BoxFuture<'a, ClientResult<Vec<(i32, i64)>>>;

/// Why an assignment ends.
enum End {
    Rebalance(Rebalance),
    /// The member leaves the group.
    Leave,
    Failed(Disconnect),
}

pub(super) struct Assignment<'a, 's> {
    source: &'a mut Source,
    session: &'a mut Session<'s>,
    member: &'a Member<'a>,
    /// The topics as they were when the member joined. They give the partitions their numbers.
    topics: &'a Topics,
    partitions: Partitions,
    /// The partitions by their leader.
    leaders: BTreeMap<Option<i32>, Vec<i32>>,
    polls: FuturesUnordered<Poll<'a>>,
    /// The fetchers that have nothing to fetch now.
    idle: Vec<Fetcher>,
    acks: Vec<Ack>,
    commit_problem: Option<Disconnect>,
}

impl<'a, 's> Assignment<'a, 's> {
    /// Fetches the committed offsets of `partitions`.
    pub(super) async fn load(
        source: &'a mut Source,
        session: &'a mut Session<'s>,
        member: &'a Member<'a>,
        topics: &'a Topics,
        partitions: Vec<i32>,
    ) -> Result<Self, Disconnect> {
        let positions = group::positions(session.client, session.group, topics, &partitions).await;
        let mut positions = positions.map_err(|error| explain(&error))?;
        let last_offsets = &mut source.last_offsets;
        last_offsets.retain(topics.iter().map(|topic| topic.topic_id));
        for (number, offset) in &mut positions {
            let (topic, partition) = topics.locate(*number);
            *offset = last_offsets.position(topic.topic_id, partition, *offset);
        }
        let mut offsets = Offsets::new(positions);
        offsets.has_topic_id = topics.have_ids();
        Ok(Self {
            partitions: Partitions::new(offsets, source.config.restore_topic),
            source,
            session,
            member,
            topics,
            leaders: BTreeMap::new(),
            polls: FuturesUnordered::new(),
            idle: Vec::new(),
            acks: Vec::new(),
            commit_problem: None,
        })
    }

    /// Reads until the assignment ends, and returns the rebalance that has ended it. `None` means
    /// that the member must leave the group.
    pub(super) async fn read(
        &mut self,
        rebalances: &mut mpsc::Receiver<Rebalance>,
    ) -> Result<Option<Rebalance>, Disconnect> {
        let end = self.run(rebalances).await;
        self.take_back().await;
        if !matches!(end, End::Rebalance(Rebalance::Lost(_))) {
            // Without this commit, the next owner repeats the last second.
            drop(timeout(FINISH_TIMEOUT, self.commit()).await);
        }
        match end {
            End::Rebalance(rebalance) => Ok(Some(rebalance)),
            End::Leave => Ok(None),
            End::Failed(disconnect) => Err(disconnect),
        }
    }

    async fn run(&mut self, rebalances: &mut mpsc::Receiver<Rebalance>) -> End {
        let mut commit: Fuse<Commit<'a>> = Fuse::terminated();
        let mut ticks = interval(COMMIT_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut stopped = std::pin::pin!(self.session.stop.cancelled());
        self.follow_leaders();
        let mut checks = interval(CHECK_INTERVAL);
        checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let handle = &mut self.source.handle;
            self.partitions.feed(self.topics, handle, Instant::now());
            handle.report_room(!self.partitions.has_waiting_records());
            self.start_fetches(false);
            tokio::select! {
                _ = checks.tick(), if !self.idle.is_empty() => self.start_fetches(true),
                () = &mut stopped => return End::Leave,
                Some(rebalance) = rebalances.recv() => return End::Rebalance(rebalance),
                () = self.source.handle.acks(&mut self.acks) => {
                    let is_any_returned = self.release();
                    if self.source.handle.is_suspended() {
                        return End::Leave;
                    }
                    if is_any_returned {
                        self.take_back().await;
                        self.follow_leaders();
                    }
                }
                Some((fetcher, result)) = self.polls.next() => {
                    // A topic that was created again under its name may have answered.
                    let mut fetched = result.iter().flatten();
                    if !fetched.all(|(number, _)| self.is_current(*number)) {
                        return End::Leave;
                    }
                    if let Err(disconnect) = self.receive(&fetcher, result) {
                        return End::Failed(disconnect);
                    }
                    self.idle.push(fetcher);
                }
                Ok(()) = self.session.refreshed.changed() => {
                    self.session.fetch.records.follow_nodes_of(self.session.client);
                    let current = Topics::select(self.session.client, self.session.entries);
                    // A classic group does not rebalance for new topics or partitions by itself.
                    if !current.is_same_as(self.topics) {
                        return End::Leave;
                    }
                    self.follow_leaders();
                }
                _ = ticks.tick() => {
                    if commit.is_terminated() {
                        commit = self.commit().fuse();
                    }
                    self.report();
                }
                result = &mut commit, if !commit.is_terminated() => {
                    if let Err(disconnect) = self.committed(result) {
                        return End::Failed(disconnect);
                    }
                }
            }
        }
    }

    /// Returns whether the topic of a partition still exists, and was not created again.
    fn is_current(&self, number: i32) -> bool {
        let (topic, _) = self.topics.locate(number);
        self.session.client.still_has(topic)
    }

    /// Replaces the fetchers if a partition has another leader, or if there are none.
    fn follow_leaders(&mut self) {
        let mut leaders: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for index in self.partitions.offsets.partitions() {
            let (topic, partition) = self.topics.locate(index);
            let current = self.session.client.topic(&topic.name).ok();
            let leader = current.and_then(|topic| topic.leader(partition));
            leaders.entry(leader).or_default().push(index);
        }
        if leaders != self.leaders {
            self.polls.clear();
            self.idle = leaders
                .iter()
                .map(|(leader, partitions)| Fetcher::new(*leader, partitions.clone()))
                .collect();
            self.leaders = leaders;
        }
    }

    fn start_fetches(&mut self, is_due: bool) {
        let clients = self.session.fetch;
        let topics = self.topics;
        let settings = self.source.handle.settings();
        for mut fetcher in std::mem::take(&mut self.idle) {
            let wanted =
                self.partitions
                    .wanted(&fetcher.partitions, is_due, settings, Instant::now());
            if wanted.is_empty() {
                self.idle.push(fetcher);
                continue;
            }
            self.polls.push(Box::pin(async move {
                let result = fetcher.fetch(clients, topics, &wanted).await;
                (fetcher, result)
            }));
        }
    }

    /// Applies the result of a fetch. Fails if the login was refused.
    fn receive(
        &mut self,
        fetcher: &Fetcher,
        result: ClientResult<Vec<(i32, Fetched)>>,
    ) -> Result<(), Disconnect> {
        let now = Instant::now();
        let results = match result {
            Ok(results) => results,
            Err(error) if needs_new_client(&explain(&error)) => return Err(explain(&error)),
            Err(error) => {
                self.session.client.look_for_leaders();
                self.partitions.fail(&fetcher.partitions, &error, now);
                return Ok(());
            }
        };
        for (index, fetched) in results {
            if matches!(fetched, Fetched::Failed(_)) {
                self.session.client.look_for_leaders();
            }
            if let Advance::Lost(records) = self.partitions.receive(index, fetched, now) {
                let (topic, index) = self.topics.locate(index);
                let topic = &topic.name;
                let reason = format!(
                    "Kafka deleted {records} records of {topic}-{index} before the route had read \
                     them; raise the topic's retention, or find out why the route fell behind"
                );
                self.source.handle.report_gap(Some(records), reason);
            }
        }
        Ok(())
    }

    /// Applies the route's acknowledgements, and returns whether it has returned any record.
    fn release(&mut self) -> bool {
        let mut is_any_returned = false;
        for ack in self.acks.drain(..) {
            match ack.action {
                // Kafka has no dead letters of its own. The route rejects only what an operator's
                // rule or the sender's expiry removes.
                AckAction::Acknowledge | AckAction::Reject => self.partitions.release(ack.tag),
                AckAction::Requeue => is_any_returned = true,
            }
        }
        is_any_returned
    }

    /// Stops fetching, and takes back from the route what it does not deliver soon.
    async fn take_back(&mut self) {
        self.polls.clear();
        self.idle.clear();
        self.leaders.clear();
        self.source.handle.recall();
        let limit = if self.session.stop.is_cancelled() {
            FINISH_TIMEOUT.min(self.source.broker.close_timeout / 2)
        } else {
            FINISH_TIMEOUT
        };
        let finishing = async {
            while self.source.handle.outstanding() > 0 {
                self.source.handle.acks(&mut self.acks).await;
                self.release();
            }
        };
        timeout(limit, finishing).await.unwrap_or_default();
        self.source.handle.reset();
        self.partitions.rewind();
    }

    /// Commits the offsets that are safe now, and returns them.
    fn commit(&mut self) -> Commit<'a> {
        let member = self.member;
        let mut offsets = self.partitions.offsets.uncommitted();
        offsets.retain(|(number, _)| self.is_current(*number));
        for (number, offset) in &offsets {
            let (topic, partition) = self.topics.locate(*number);
            let last_offsets = &mut self.source.last_offsets;
            last_offsets.record(topic.topic_id, partition, *offset);
        }
        Box::pin(async move {
            member.commit(&offsets).await?;
            Ok(offsets)
        })
    }

    fn committed(&mut self, result: ClientResult<Vec<(i32, i64)>>) -> Result<(), Disconnect> {
        self.commit_problem = match result {
            Ok(offsets) => {
                self.partitions.offsets.set_committed(&offsets);
                None
            }
            Err(error) if precedes_rebalance(&error) => None,
            Err(error) => Some(explain(&error)),
        };
        let refusal = self
            .commit_problem
            .take_if(|problem| needs_new_client(problem));
        refusal.map_or(Ok(()), Err)
    }

    fn report(&mut self) {
        let lag_problem = self.session.lag_problem.borrow();
        let problem = (self.commit_problem.as_ref())
            .or(lag_problem.as_ref())
            .or_else(|| self.partitions.problem())
            .or(self.topics.problem.as_ref());
        self.source.report(problem);
    }
}
