//! Reads the partitions of one assignment into the route, and commits what the route releases.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Fuse, FusedFuture};
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};
use weida_engine::{Ack, AckAction, DropCause};
use weida_net::{Disconnect, DisconnectKind};

use super::{Session, Source};
use crate::client::fetcher::{Fetched, Fetcher};
use crate::client::member::{Member, Rebalance};
use crate::client::{
    ClientError, ClientResult, TopicInfo, explain, group, needs_new_client, precedes_rebalance,
};
use crate::routes::headers::to_envelope;
use crate::state::group::CommitNote;
use crate::state::offsets::{Advance, Offsets, Position};

const COMMIT_INTERVAL: Duration = Duration::from_secs(1);
/// How long the end of an assignment waits for the messages in flight, and then for its commit.
const FINISH_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the status shows a failed fetch.
const SHOW_ERROR: Duration = Duration::from_secs(5);

type Poll<'a> = BoxFuture<'a, (Fetcher, ClientResult<Fetched>)>;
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
    member: &'a Member,
    /// The topic as it was when the member joined.
    topic: &'a TopicInfo,
    offsets: Offsets,
    /// The partitions by their leader.
    leaders: BTreeMap<Option<i32>, Vec<i32>>,
    polls: FuturesUnordered<Poll<'s>>,
    /// The fetchers that wait for the route to admit their last records.
    idle: Vec<Fetcher>,
    acks: Vec<Ack>,
    commit_problem: Option<Disconnect>,
    fetch_problem: Option<(Disconnect, Instant)>,
}

impl<'a, 's> Assignment<'a, 's> {
    /// Fetches the committed offsets of `partitions`.
    pub(super) async fn load(
        source: &'a mut Source,
        session: &'a mut Session<'s>,
        member: &'a Member,
        topic: &'a TopicInfo,
        partitions: Vec<i32>,
    ) -> Result<Self, Disconnect> {
        let positions = group::positions(session.client, session.group, topic, &partitions).await;
        let mut offsets = Offsets::new(positions.map_err(|error| explain(&error))?);
        offsets.has_topic_id = topic.topic_id != [0; 16];
        Ok(Self {
            offsets,
            source,
            session,
            member,
            topic,
            leaders: BTreeMap::new(),
            polls: FuturesUnordered::new(),
            idle: Vec::new(),
            acks: Vec::new(),
            commit_problem: None,
            fetch_problem: None,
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
        loop {
            if self.source.handle.backlog() == 0 {
                for fetcher in self.idle.drain(..) {
                    let client = self.session.client;
                    let topic = self.session.topic;
                    (self.polls).push(Box::pin(fetcher.poll(client, topic, &self.offsets)));
                }
            }
            tokio::select! {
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
                Some((mut fetcher, result)) = self.polls.next() => {
                    if !self.is_same_topic() {
                        return End::Leave;
                    }
                    self.receive(&mut fetcher, result);
                    self.idle.push(fetcher);
                }
                Ok(()) = self.session.refreshed.changed() => {
                    let current = self.session.client.topic(self.session.topic);
                    let count = current.map_or(0, |topic| topic.partition_count());
                    // The library does not rebalance for new partitions by itself.
                    if !self.is_same_topic() || count != self.topic.partition_count() {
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

    /// Returns whether the topic still exists, and was not created again.
    fn is_same_topic(&self) -> bool {
        let current = self.session.client.topic(self.session.topic);
        current.is_ok_and(|current| current.topic_id == self.topic.topic_id)
    }

    /// Replaces the fetchers if a partition has another leader, or if there are none.
    fn follow_leaders(&mut self) {
        let topic = self.session.client.topic(self.session.topic).ok();
        let mut leaders: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for index in self.offsets.partitions() {
            let leader = topic.as_ref().and_then(|topic| topic.leader(index));
            leaders.entry(leader).or_default().push(index);
        }
        if leaders != self.leaders {
            self.polls.clear();
            self.idle = leaders.values().cloned().map(Fetcher::new).collect();
            self.leaders = leaders;
        }
    }

    fn receive(&mut self, fetcher: &mut Fetcher, result: ClientResult<Fetched>) {
        let Fetched { records, positions } = match result {
            Ok(fetched) => fetched,
            Err(ClientError::NoOffset { partitions }) => {
                for (_, index) in partitions {
                    self.offsets.invalidate(index);
                }
                return fetcher.restart();
            }
            Err(error) => {
                self.fetch_problem = Some((explain(&error), Instant::now()));
                return;
            }
        };
        let now = Instant::now();
        for record in &records {
            if !self.advance(record.partition, record.offset) {
                return fetcher.restart();
            }
            let tag = Some(self.offsets.hold(record.partition, record.offset));
            let handle = &mut self.source.handle;
            match to_envelope(record, now) {
                (envelope, Ok(())) => handle.push(tag, envelope),
                (partial, Err(error)) => {
                    handle.reject(tag, partial, DropCause::HeadersTooLarge, error.to_string());
                }
            }
        }
        for (index, position) in positions {
            if !self.advance(index, position) {
                return fetcher.restart();
            }
        }
        if records.is_empty() && self.is_behind(fetcher) {
            self.stalled(fetcher);
        } else {
            fetcher.stalls = 0;
        }
    }

    /// Returns whether the partition's position is still valid.
    fn advance(&mut self, partition: i32, offset: i64) -> bool {
        let advance = self.offsets.advance(partition, offset);
        if let Advance::Lost(records) = advance {
            let topic = self.session.topic;
            let reason = format!(
                "Kafka deleted {records} records of {topic}-{partition} before the route had read \
                 them; raise the topic's retention, or find out why the route fell behind"
            );
            self.source.handle.report_gap(Some(records), reason);
        }
        advance != Advance::Invalid
    }

    fn is_behind(&self, fetcher: &Fetcher) -> bool {
        let ends = self.session.ends.borrow();
        fetcher.partitions.iter().any(|index| {
            let end = ends.offsets.get(index);
            matches!(self.offsets.position(*index), Some(Position::At(next)) if end > Some(&next))
        })
    }

    /// Handles a fetcher that gets nothing although there are records. The library only logs the
    /// errors of a fetch, and waits up to 30 s after them.
    fn stalled(&mut self, fetcher: &mut Fetcher) {
        fetcher.stalls += 1;
        // A commit needs the same permission as a fetch, and reports its error.
        self.offsets.forget_commits();
        if fetcher.stalls.is_multiple_of(3) {
            fetcher.restart();
        }
        if fetcher.stalls >= 3 {
            let reason = "a broker does not return the records of its partitions";
            let problem = Disconnect::new(DisconnectKind::Stalled, reason);
            self.fetch_problem = Some((problem, Instant::now()));
        }
    }

    /// Applies the route's acknowledgements, and returns whether it has returned any record.
    fn release(&mut self) -> bool {
        let mut is_any_returned = false;
        for ack in self.acks.drain(..) {
            match ack.action {
                // Kafka has no dead letters of its own. The route rejects only what an operator's
                // rule or the sender's expiry removes.
                AckAction::Acknowledge | AckAction::Reject => self.offsets.release(ack.tag),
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
        self.offsets.rewind();
    }

    /// Commits the offsets that are safe now, and returns them.
    fn commit(&self) -> Commit<'a> {
        let member = self.member;
        let topic = self.topic;
        let offsets = if self.is_same_topic() {
            self.offsets.uncommitted()
        } else {
            Vec::new()
        };
        let note = CommitNote {
            topic_id: topic.topic_id,
        };
        Box::pin(async move {
            member.commit(&topic.name, &offsets, &note.encode()).await?;
            Ok(offsets)
        })
    }

    fn committed(&mut self, result: ClientResult<Vec<(i32, i64)>>) -> Result<(), Disconnect> {
        self.commit_problem = match result {
            Ok(offsets) => {
                self.offsets.set_committed(&offsets);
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
        self.fetch_problem
            .take_if(|(_, at)| at.elapsed() > SHOW_ERROR);
        let ends = self.session.ends.borrow();
        let problem = (self.commit_problem.as_ref())
            .or(ends.problem.as_ref())
            .or_else(|| self.fetch_problem.as_ref().map(|(problem, _)| problem));
        self.source.report(problem);
    }
}
