//! The membership in a consumer group.
//!
//! It uses the classic protocol, which every broker has, with eager rebalances: a member commits and
//! gives up all of its partitions before the group assigns them again.
//!
//! A new coordinator takes the group over with its members. The library's consumer would forget its
//! member ID then, so this module sends the group's requests itself.

use std::time::Duration;

use krafka::__private::kafka_pool;
use krafka::__private::protocol::{
    CONSUMER_PROTOCOL_TYPE, ConsumerProtocolAssignment, ConsumerProtocolSubscription,
    ConsumerProtocolTopicPartitions, HeartbeatRequest, JoinGroupRequest, JoinGroupRequestProtocol,
    JoinGroupResponse, LeaveGroupMember, LeaveGroupRequest, OffsetCommitRequest,
    OffsetCommitRequestPartition, OffsetCommitRequestTopic, SyncGroupRequest,
    SyncGroupRequestAssignment, decode_consumer_protocol_assignment,
    decode_consumer_protocol_subscription, encode_consumer_protocol_assignment,
    encode_consumer_protocol_subscription,
};
use krafka::error::ErrorCode;
use krafka::{KrafkaError, TopicInfo};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout};
use tracing::debug;

use super::Client;
use super::group::{check_code, find_coordinator};
use super::request::{Request, send};
use super::topics::Topics;
use crate::state::assignor::Assignor;
use crate::state::group::CommitNote;

/// How long the group waits for a gateway that has died.
const SESSION_TIMEOUT_MS: i32 = 10_000;
/// How long the group waits for a member during a rebalance.
const REBALANCE_TIMEOUT_MS: i32 = 60_000;
/// How long a request may take that waits for the other members.
const JOIN_TIMEOUT: Duration = Duration::from_millis(REBALANCE_TIMEOUT_MS as u64 + 5000);
/// A member that has reached no coordinator for this long takes its partitions to be reassigned. It
/// outlasts the election after a coordinator's crash, in which no session ends.
const CUT_OFF_AFTER: Duration = Duration::from_secs(30);
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// Enough attempts to outlast an orderly move of the coordinator.
const COMMIT_ATTEMPTS: usize = 12;
const LEAVE_TIMEOUT: Duration = Duration::from_secs(3);

/// The rebalance continues when this is dropped.
pub(crate) type Done = oneshot::Sender<()>;

#[derive(Debug)]
pub(crate) enum Rebalance {
    /// The numbers of the partitions among the member's [`Topics`].
    Assigned(Vec<i32>),
    /// The member may still commit.
    Revoked(Done),
    /// Another member may already own the partitions.
    Lost(Done),
}

#[derive(Debug, Clone, Default)]
struct Identity {
    /// Empty until the coordinator has assigned one.
    member_id: String,
    generation: i32,
}

pub(crate) struct Member<'a> {
    client: &'a Client,
    group: &'a str,
    topics: &'a Topics,
    /// The coordinator's address, until a request to it fails.
    coordinator: Mutex<Option<String>>,
    identity: Mutex<Identity>,
}

impl<'a> Member<'a> {
    /// Creates a member that has not joined yet.
    pub(crate) fn new(client: &'a Client, group: &'a str, topics: &'a Topics) -> Self {
        Self {
            client,
            group,
            topics,
            coordinator: Mutex::default(),
            identity: Mutex::default(),
        }
    }

    /// Joins the group, and takes part in its rebalances until an error that retries cannot fix.
    pub(crate) async fn keep_alive(&self, rebalances: mpsc::Sender<Rebalance>) -> KrafkaError {
        loop {
            let error = match self.join().await {
                Ok(partitions) => self.hold(partitions, &rebalances).await,
                Err(error) => error,
            };
            debug!(%error, "not a member of the consumer group");
            match code_of(&error) {
                Some(ErrorCode::MemberIdRequired | ErrorCode::RebalanceInProgress) => continue,
                Some(ErrorCode::UnknownMemberId) => self.identity.lock().member_id.clear(),
                Some(ErrorCode::IllegalGeneration) => {}
                _ if error.is_retriable() => {}
                _ => return error,
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Joins the next generation, and returns the numbers of the assigned partitions.
    async fn join(&self) -> krafka::Result<Vec<i32>> {
        let names = self.topics.iter().map(|topic| topic.name.clone());
        let subscription = ConsumerProtocolSubscription::new(names.collect());
        let mut metadata = Vec::new();
        encode_consumer_protocol_subscription(&subscription, &mut metadata)?;
        let protocols = Assignor::ALL.map(|assignor| JoinGroupRequestProtocol {
            name: assignor.name().to_owned(),
            metadata: metadata.clone().into(),
        });
        let request = JoinGroupRequest {
            group_id: self.group.to_owned(),
            session_timeout_ms: SESSION_TIMEOUT_MS,
            rebalance_timeout_ms: REBALANCE_TIMEOUT_MS,
            member_id: self.identity().member_id,
            group_instance_id: None,
            protocol_type: CONSUMER_PROTOCOL_TYPE.to_owned(),
            protocols: protocols.into(),
            reason: None,
        };
        let joined = self.call(&request, JOIN_TIMEOUT).await?;
        if matches!(
            joined.error_code,
            ErrorCode::None | ErrorCode::MemberIdRequired
        ) {
            *self.identity.lock() = Identity {
                member_id: joined.member_id.clone(),
                generation: joined.generation_id,
            };
        }
        self.check(joined.error_code)?;
        self.sync(joined).await
    }

    /// Fetches the member's partitions. One that is newer than its topics has no number; the next
    /// refresh finds it, and the source then joins again.
    async fn sync(&self, joined: JoinGroupResponse) -> krafka::Result<Vec<i32>> {
        let request = SyncGroupRequest {
            group_id: self.group.to_owned(),
            generation_id: joined.generation_id,
            member_id: joined.member_id.clone(),
            group_instance_id: None,
            protocol_type: Some(CONSUMER_PROTOCOL_TYPE.to_owned()),
            protocol_name: joined.protocol_name.clone(),
            assignments: self.assign(joined).await?,
        };
        let synced = self.call(&request, JOIN_TIMEOUT).await?;
        self.check(synced.error_code)?;
        let mut numbers = Vec::new();
        for of_topic in decode_consumer_protocol_assignment(&synced.assignment)?.assigned_partitions
        {
            let number = |partition: &i32| self.topics.number(&of_topic.topic, *partition);
            numbers.extend(of_topic.partitions.iter().filter_map(number));
        }
        Ok(numbers)
    }

    /// Returns the partitions of all members, if this one leads the group.
    async fn assign(
        &self,
        mut joined: JoinGroupResponse,
    ) -> krafka::Result<Vec<SyncGroupRequestAssignment>> {
        if joined.leader != joined.member_id {
            return Ok(Vec::new());
        }
        joined
            .members
            .sort_by(|one, other| one.member_id.cmp(&other.member_id));
        let mut subscriptions = Vec::new();
        for member in &joined.members {
            subscriptions.push(decode_consumer_protocol_subscription(&member.metadata)?.topics);
        }
        // Another member may have joined because it has found new partitions.
        let names = Vec::from_iter(subscriptions.iter().flatten().map(String::as_str));
        self.client.fetch_metadata(Some(&names)).await?;
        let count = |name: &str| {
            // A broker that has just started may not know a topic yet. Without its partitions, the
            // group would read nothing until the next rebalance.
            let current = self.client.topic(name).ok();
            let known = self.topics.iter().find(|topic| topic.name == name);
            current
                .as_deref()
                .or(known)
                .map_or(0, TopicInfo::partition_count)
        };
        let is_chosen =
            |assignor: &Assignor| joined.protocol_name.as_deref() == Some(assignor.name());
        let assignor = Assignor::ALL.into_iter().find(is_chosen);
        let shares = assignor
            .unwrap_or(Assignor::Range)
            .assign(&subscriptions, count);
        let mut assignments = Vec::new();
        for (member, share) in joined.members.into_iter().zip(shares) {
            let of_topic =
                |(topic, partitions)| ConsumerProtocolTopicPartitions { topic, partitions };
            let share =
                ConsumerProtocolAssignment::new(0, share.into_iter().map(of_topic).collect());
            let mut encoded = Vec::new();
            encode_consumer_protocol_assignment(&share, &mut encoded)?;
            assignments.push(SyncGroupRequestAssignment {
                member_id: member.member_id,
                assignment: encoded.into(),
            });
        }
        Ok(assignments)
    }

    /// Lets the source read `partitions` until the generation ends, and returns why it has.
    async fn hold(
        &self,
        partitions: Vec<i32>,
        rebalances: &mpsc::Sender<Rebalance>,
    ) -> KrafkaError {
        drop(rebalances.send(Rebalance::Assigned(partitions)).await);
        let error = self.send_heartbeats().await;
        let (done, mut released) = oneshot::channel();
        let end = if code_of(&error) == Some(ErrorCode::RebalanceInProgress) {
            Rebalance::Revoked(done)
        } else {
            Rebalance::Lost(done)
        };
        drop(rebalances.send(end).await);
        // The source may need longer than a session lasts to finish its messages and commit.
        loop {
            tokio::select! {
                _ = &mut released => return error,
                _ = self.send_heartbeats() => {}
            }
        }
    }

    /// Sends heartbeats, wherever the coordinator moves, until it refuses one or stays out of reach.
    /// Cancel safe.
    async fn send_heartbeats(&self) -> KrafkaError {
        let identity = self.identity();
        let request = HeartbeatRequest {
            group_id: self.group.to_owned(),
            generation_id: identity.generation,
            member_id: identity.member_id,
            group_instance_id: None,
        };
        let mut answered_at = Instant::now();
        loop {
            sleep(HEARTBEAT_INTERVAL).await;
            let response = self.call(&request, Duration::ZERO).await;
            match response.and_then(|response| self.check(response.error_code)) {
                Ok(()) => answered_at = Instant::now(),
                Err(error) if is_transient(&error) && answered_at.elapsed() < CUT_OFF_AFTER => {}
                Err(error) => return error,
            }
        }
    }

    /// Commits offsets, each with the number of its partition. Cancel safe.
    pub(crate) async fn commit(&self, offsets: &[(i32, i64)]) -> krafka::Result<()> {
        if offsets.is_empty() {
            return Ok(());
        }
        let request = self.commit_request(offsets);
        for _ in 1..COMMIT_ATTEMPTS {
            match self.try_commit(&request).await {
                Err(error) if is_transient(&error) => sleep(RETRY_DELAY).await,
                result => return result,
            }
        }
        self.try_commit(&request).await
    }

    async fn try_commit(&self, request: &OffsetCommitRequest) -> krafka::Result<()> {
        let response = self.call(request, Duration::ZERO).await?;
        let mut partitions = response.topics.iter().flat_map(|topic| &topic.partitions);
        partitions.try_for_each(|partition| self.check(partition.error_code))
    }

    fn commit_request(&self, offsets: &[(i32, i64)]) -> OffsetCommitRequest {
        let mut topics: Vec<OffsetCommitRequestTopic> = Vec::new();
        for (number, offset) in offsets {
            let (topic, index) = self.topics.locate(*number);
            let note = CommitNote {
                topic_id: topic.topic_id,
            };
            let partition = OffsetCommitRequestPartition {
                partition_index: index,
                committed_offset: *offset,
                committed_leader_epoch: -1,
                commit_timestamp: -1,
                committed_metadata: Some(note.encode()),
            };
            match topics.iter_mut().rfind(|known| known.name == topic.name) {
                Some(known) => known.partitions.push(partition),
                None => topics.push(OffsetCommitRequestTopic {
                    name: topic.name.clone(),
                    topic_id: None,
                    partitions: vec![partition],
                }),
            }
        }
        let identity = self.identity();
        OffsetCommitRequest {
            group_id: self.group.to_owned(),
            generation_id: identity.generation,
            member_id: identity.member_id,
            group_instance_id: None,
            retention_time_ms: -1,
            topics,
        }
    }

    /// Leaves the group. If that fails, the membership ends with its session.
    pub(crate) async fn leave(self) {
        let member_id = self.identity().member_id;
        if member_id.is_empty() {
            return;
        }
        let request = LeaveGroupRequest {
            group_id: self.group.to_owned(),
            member_id: String::new(),
            members: vec![LeaveGroupMember {
                member_id,
                group_instance_id: None,
                reason: None,
            }],
        };
        let leaving = async {
            // On the group's own connection, the request could wait behind an unfinished join.
            let address = self.coordinator().await?;
            let connection = kafka_pool(&self.client.kafka)
                .get_connection(&address)
                .await?;
            send(&connection, &request, Duration::ZERO).await
        };
        drop(timeout(LEAVE_TIMEOUT, leaving).await);
    }

    fn identity(&self) -> Identity {
        self.identity.lock().clone()
    }

    async fn coordinator(&self) -> krafka::Result<String> {
        if let Some(address) = &*self.coordinator.lock() {
            return Ok(address.clone());
        }
        let address = find_coordinator(self.client, self.group).await?;
        *self.coordinator.lock() = Some(address.clone());
        Ok(address)
    }

    /// Sends a request to the coordinator. Cancel safe.
    async fn call<R: Request>(
        &self,
        request: &R,
        min_timeout: Duration,
    ) -> krafka::Result<R::Response> {
        let address = self.coordinator().await?;
        let pool = kafka_pool(&self.client.kafka);
        let response = match pool.get_coordinator_connection(&address).await {
            Ok(connection) => send(&connection, request, min_timeout).await,
            Err(error) => Err(error),
        };
        response.inspect_err(|_| *self.coordinator.lock() = None)
    }

    /// Fails if `code` is an error, and then forgets a coordinator that may have moved.
    fn check(&self, code: ErrorCode) -> krafka::Result<()> {
        let result = check_code(code, self.group);
        if result.as_ref().is_err_and(is_transient) {
            *self.coordinator.lock() = None;
        }
        result
    }
}

const fn code_of(error: &KrafkaError) -> Option<ErrorCode> {
    match error {
        KrafkaError::Broker { code, .. } => Some(*code),
        _ => None,
    }
}

/// Returns whether the same request may succeed at the next coordinator.
fn is_transient(error: &KrafkaError) -> bool {
    error.is_retriable() && !super::precedes_rebalance(error)
}
