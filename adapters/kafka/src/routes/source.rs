//! Reads topics into a route, as a member of a consumer group.
//!
//! ```text
//!   ┌─> wait for a topic and the route ───> join ─> read an assignment ─┐ rebalance
//!   │                                                 │   ^─────────────┘
//!   └── leave <── the route is suspended, or the topics have changed
//! ```
//!
//! The member sends heartbeats no matter how slow the route is. A second client fetches the records.

mod assignment;
mod last_offsets;
mod partitions;
mod topic_ids;

use std::pin::pin;
use std::sync::Arc;

use futures_util::FutureExt;
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::info;
use weida_engine::SourceHandle;
use weida_engine::adapter::source_state::{LastSeenRow, SourceState, StateRecorder, default_name};
use weida_engine::adapter::{ComponentContext, ComponentError, RouteEndSpec};
use weida_engine::metrics::{Counter, MetricsScope};
use weida_net::{Disconnect, DisconnectKind, OpenConnection};

use self::assignment::Assignment;
use self::last_offsets::LastOffsets;
use self::topic_ids::TopicIds;
use super::ReportedState;
use crate::client::fetcher::FetchClients;
use crate::client::member::{Member, Rebalance};
use crate::client::topics::Topics;
use crate::client::{Broker, Client, REFRESH_INTERVAL, TopicInfo, explain, group, start};
use crate::config::{SourceConfig, Start};
use crate::metrics::ASSIGNMENTS;

const JOINING: Disconnect = Disconnect::new(
    DisconnectKind::Stalled,
    "waiting to join the consumer group",
);

/// The default of a topic's `max.message.bytes`.
const DEFAULT_BATCH_LIMIT: usize = 1 << 20;

const OFFSETS_LOST: &str = "Kafka has lost the offsets of the consumer group, so the route starts \
    at the end of the topic again; see `offsets.retention.minutes`";

/// The source of one route.
pub(crate) struct Source {
    handle: SourceHandle,
    broker: Arc<Broker>,
    config: SourceConfig,
    /// The configured group, or the default one.
    group: String,
    max_batch_bytes: usize,
    recorder: StateRecorder,
    topic_ids: TopicIds,
    last_offsets: LastOffsets,
    state: ReportedState,
    /// The error that has ended the last attempt to join, if only this route was affected.
    last_failure: Option<Disconnect>,
    assignments: Counter,
    /// Owns the route's series, so that they end with it.
    _metrics: MetricsScope,
}

/// What a source works with for as long as its client lasts.
struct Session<'a> {
    client: &'a Client,
    /// The names and patterns of `from.topic`.
    entries: &'a [String],
    group: &'a str,
    /// Changes after each refresh of the client's metadata.
    refreshed: watch::Receiver<()>,
    /// The reason why the group's lag cannot be measured.
    lag_problem: watch::Receiver<Option<Disconnect>>,
    fetch: FetchClients<'a>,
    stop: &'a CancellationToken,
}

impl Source {
    pub(crate) fn new(
        cx: &ComponentContext,
        broker: &Arc<Broker>,
        endpoint: &RouteEndSpec<SourceConfig>,
    ) -> Result<Self, ComponentError> {
        let route = &endpoint.spec.route;
        let labels = [("broker", &*broker.name), ("route", route.name.as_str())];
        let metrics = cx.metrics.child().with_labels(&labels);
        let group = match &endpoint.config.group {
            Some(group) => group.clone(),
            None => default_name(cx.process.gateway_id, &route.id),
        };
        let target = format!(
            "broker {:?}, topic {:?}, group {group:?}",
            broker.name,
            endpoint.config.topic.join(", ")
        );
        let last_seen = LastSeenRow::new(cx, &route.id, "kafka");
        let topic_ids = TopicIds::new(last_seen, &broker.urls, &group);
        Ok(Self {
            handle: cx.source(&route.id)?,
            broker: Arc::clone(broker),
            config: endpoint.config.clone(),
            group,
            max_batch_bytes: route.max_message_bytes.max(DEFAULT_BATCH_LIMIT),
            recorder: StateRecorder::new(cx, route, &broker.name, &broker.urls),
            topic_ids,
            last_offsets: LastOffsets::default(),
            state: ReportedState::new(target),
            last_failure: None,
            assignments: metrics.counter(&ASSIGNMENTS),
            _metrics: metrics,
        })
    }

    /// Shows a problem in the route's status, or that there is none.
    pub(crate) fn report(&mut self, problem: Option<&Disconnect>) {
        if let Some(state) = self.state.update(problem) {
            self.handle.set_state(state);
        }
    }

    /// Shows that the route is no member yet. The member retries in silence, so the reason is
    /// that of the lag's measurement, or else the one with which the last attempt has ended.
    fn report_joining(&mut self, session: &Session<'_>) {
        let problem = session.lag_problem.borrow().clone();
        let problem = problem.or_else(|| self.last_failure.clone());
        self.report(Some(problem.as_ref().unwrap_or(&JOINING)));
    }

    /// Reads records until the client fails or must stop.
    pub(crate) async fn serve(&mut self, client: &Client, link: OpenConnection<'_>) -> Disconnect {
        let entries = &*self.config.topic.clone();
        let close_timeout = self.broker.close_timeout;
        let (on_refresh, refreshed) = watch::channel(());
        let mut failure = pin!(async {
            tokio::select! {
                disconnect = client.watch_topics(entries, || on_refresh.send_replace(())) => disconnect,
                disconnect = link.interrupted() => disconnect,
            }
        });
        let group = &*self.group.clone();

        let for_records = self.broker.for_transfers_of(self.max_batch_bytes);
        let records = tokio::select! {
            records = Box::pin(for_records.connect(link.url)) => records,
            disconnect = &mut failure => Err(disconnect),
        };
        let records = match records {
            Ok(records) => records,
            Err(disconnect) => return disconnect,
        };
        let (report, lag_problem) = watch::channel(None);
        let stop = CancellationToken::new();
        let mut session = Session {
            client,
            entries,
            group,
            refreshed,
            lag_problem,
            fetch: FetchClients {
                metadata: client,
                records: &records,
                timeouts: (self.broker.request_timeout(), for_records.request_timeout()),
            },
            stop: &stop,
        };
        let lag = self.handle.fork();
        let mut consuming = Box::pin(self.consume(&mut session));
        let (disconnect, is_consuming) = tokio::select! {
            disconnect = &mut consuming => (disconnect, false),
            disconnect = &mut failure => (disconnect, true),
            disconnect = group::watch_lag(client, entries, group, lag, report) => (disconnect, true),
        };
        if is_consuming {
            stop.cancel();
            drop(timeout(close_timeout, &mut consuming).await);
        }
        drop(consuming);
        self.handle.reset();
        self.last_failure = disconnect.is_route_only.then(|| disconnect.clone());
        disconnect
    }

    async fn consume(&mut self, session: &mut Session<'_>) -> Disconnect {
        let state = SourceState::AtBroker(format!("consumer group {:?}", session.group));
        self.topic_ids.restore().await;
        if self.config.start == Start::New {
            self.report_joining(session);
            let topic_ids = &self.topic_ids;
            let is_recreated = |topic: &TopicInfo| topic_ids.is_recreated(topic);
            let skipping = start::skip_old_records(
                session.client,
                session.group,
                session.entries,
                is_recreated,
            );
            match session.stop.run_until_cancelled(Box::pin(skipping)).await {
                Some(Ok(was_empty)) => {
                    if was_empty && self.recorder.contains(&state) {
                        self.handle.report_gap(None, OFFSETS_LOST);
                    }
                    // From now on, a partition without an offset has only new records.
                    self.config.start = Start::First;
                }
                Some(Err(disconnect)) => return disconnect,
                None => return Disconnect::SHUTDOWN,
            }
        }
        if self.config.group.is_none() {
            if self.recorder.is_id_new() && !self.recorder.contains(&state) {
                let lookup = Box::pin(start::has_records(session.client, session.entries));
                let Some(has_records) = session.stop.run_until_cancelled(lookup).await else {
                    return Disconnect::SHUTDOWN;
                };
                self.recorder.log_if_id_is_new(&state, has_records);
            }
            self.recorder.record(state);
        } else {
            self.recorder.record_no_object();
        }
        while let Some(topics) = self.wait_until_ready(session).await {
            self.report_recreated(&topics, session.entries).await;
            if let Err(disconnect) = Box::pin(self.be_member(session, &topics)).await {
                return disconnect;
            }
        }
        Disconnect::SHUTDOWN
    }

    /// Reports the topics that have another ID than when the route last read them.
    async fn report_recreated(&mut self, topics: &Topics, entries: &[String]) {
        for topic in topics.iter() {
            if self.topic_ids.is_recreated(topic) {
                let reason = format!(
                    "topic {} was deleted and created again; any records that the route had not \
                     read are lost",
                    topic.name
                );
                self.handle.report_gap(None, reason);
            }
        }
        self.topic_ids.update(topics, entries).await;
    }

    /// Returns the topics once one exists and the route takes messages, or `None` to stop.
    async fn wait_until_ready(&mut self, session: &mut Session<'_>) -> Option<Topics> {
        let mut acks = Vec::new();
        while !session.stop.is_cancelled() {
            // A poll updates `is_suspended`.
            self.handle.acks(&mut acks).now_or_never();
            let topics = Topics::select(session.client, session.entries);
            if !topics.is_empty() && !self.handle.is_suspended() {
                return Some(topics);
            }
            self.report(topics.problem.as_ref());
            tokio::select! {
                () = session.stop.cancelled() => {}
                Ok(()) = session.refreshed.changed() => {}
                () = self.handle.acks(&mut acks) => {}
            }
        }
        None
    }

    /// Joins the group, reads one assignment after another, and leaves the group.
    async fn be_member(
        &mut self,
        session: &mut Session<'_>,
        topics: &Topics,
    ) -> Result<(), Disconnect> {
        let member = Member::new(session.client, session.group, topics);
        let (on_rebalance, mut rebalances) = mpsc::channel(1);
        let reading = async {
            let mut next = None;
            loop {
                let partitions = match next.take() {
                    Some(Rebalance::Assigned(partitions)) => partitions,
                    Some(Rebalance::Revoked(_done) | Rebalance::Lost(_done)) => continue,
                    None => {
                        tokio::select! {
                            () = session.stop.cancelled() => return Ok(()),
                            Some(rebalance) = rebalances.recv() => next = Some(rebalance),
                            () = sleep(REFRESH_INTERVAL) => self.report_joining(session),
                        }
                        continue;
                    }
                };
                self.assignments.inc();
                self.last_failure = None;
                let group = session.group;
                let count = partitions.len();
                info!(group, partitions = count, "joined the consumer group");
                let loading = Assignment::load(self, session, &member, topics, partitions);
                let mut assignment = loading.await?;
                next = assignment.read(&mut rebalances).await?;
                if next.is_none() {
                    return Ok(());
                }
            }
        };
        let result = tokio::select! {
            result = Box::pin(reading) => result,
            error = Box::pin(member.keep_alive(on_rebalance)) => Err(explain(&error)),
        };
        self.handle.reset();
        member.leave().await;
        result
    }
}
