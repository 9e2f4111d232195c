//! Writes a route's messages in one transaction at a time, and reports their outcomes.
//!
//! A batch is whatever has arrived during the previous transaction. No message fails because of
//! the table unless the catalogue was read after its arrival, since a migration may make it fit.

mod evidence;
mod lost_columns;

use std::convert::Infallible;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};
use weida_engine::adapter::{ComponentContext, Incident, Reloads, RouteEndSpec};
use weida_engine::message::payload::compression;
use weida_engine::remedy::{CORRECT_EXPRESSION, SEND_JSON, SEND_UNCOMPRESSED};
use weida_engine::sink::InFlightShare;
use weida_engine::{
    ConnectionState, Delivery, DeliveryId, NameRejected, Outcome, Reason, Refusal, Route,
    SinkHandle,
};
use weida_net::{Disconnect, DisconnectKind, OpenConnection, Progress, SlowStart};

use self::lost_columns::FilledColumnsRow;
use super::outbox::{Batch, Outbox};
use super::transaction::{Skipped, Transaction};
use crate::client::connection::{ANSWER_TIMEOUT, Connection};
use crate::client::error::{ErrorClass, Failure, READ_ONLY, ServerError, UniqueViolation};
use crate::codec::row::{Row, RowError};
use crate::codec::statement::statements;
use crate::codec::table::{Index, Mismatch, Table, quote, quote_all};
use crate::codec::value::ValueError;
use crate::config::SinkConfig;
use crate::remedy;
use crate::state::batch_size::BatchSize;
use crate::state::duplicates::DuplicateShare;
use crate::state::filled_columns::FilledColumns;

/// How often the catalogue is read. This also shows whether an idle connection is alive.
const REFRESH_INTERVAL: Duration = Duration::from_secs(15);
/// Replaces [`REFRESH_INTERVAL`] while the route waits for its table.
const WAITING_INTERVAL: Duration = Duration::from_secs(2);
/// Replaces [`REFRESH_INTERVAL`] while fields have no column, which is normal for many routes.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);
/// On a slow line, that interval is this many times as long as reading the catalogue.
const RECHECK_FACTOR: u32 = 10;
/// The bounds of a batch. Between them, it has what the line and the server take in two seconds.
const MIN_BATCH_BYTES: usize = 8 << 10;
const MAX_BATCH_BYTES: usize = 1 << 20;
/// A batch is at most this part of the route's buffer, because about four copies of it exist.
const BUFFER_DIVISOR: usize = 16;
/// The most messages that are converted between two polls of the transaction in flight.
const CHUNK: usize = 128;

pub(super) async fn stop_requested(link: OpenConnection<'_>) -> Disconnect {
    tokio::select! {
        disconnect = link.interrupted() => disconnect,
    }
}

/// The data that a route's table has no place for.
#[derive(Debug, Default)]
pub(crate) struct Omissions {
    pub(crate) duplicates: DuplicateShare,
    /// Counts the checks for a column that is gone, while the route waits for it.
    pub(crate) lost_fields: Option<Incident>,
}

/// The destination side of a route.
pub(crate) struct Writer {
    pub(super) handle: SinkHandle,
    pub(crate) omissions: Arc<Mutex<Omissions>>,
    route: Route,
    config: SinkConfig,
    /// `None` while the table is missing or does not suit the route.
    table: Option<Arc<Table>>,
    /// The last table that suited the route, on any connection.
    last_table: Arc<Table>,
    filled: FilledColumns,
    filled_row: FilledColumnsRow,
    reloaded: watch::Receiver<()>,
    refresh_at: Instant,
    /// The time from which a field without a column causes a refresh.
    recheck_at: Instant,
    last_received: Option<DeliveryId>,
    /// The value of `last_received` when the catalogue was last read.
    refreshed_after: Option<DeliveryId>,
    outbox: Outbox,
    batch_size: BatchSize,
    batch_bytes: SlowStart,
    max_batch_bytes: usize,
    answer_timeout: Duration,
    /// Whether the current connection has committed a transaction.
    has_committed: bool,
}

impl Writer {
    pub(crate) fn new(
        handle: SinkHandle,
        end: &RouteEndSpec<SinkConfig>,
        cx: &ComponentContext,
    ) -> Self {
        handle.set_has_own_window(end.spec.allows_own_window);
        let max_batch_bytes = MAX_BATCH_BYTES.min(end.spec.settings.buffer_bytes / BUFFER_DIVISOR);
        let now = Instant::now();
        let mut filled = FilledColumns::default();
        if !cx.is_startup {
            // The reload that has replaced the route counts like any other.
            filled.accept_loss();
        }
        Self {
            handle,
            omissions: Arc::default(),
            route: end.spec.sink_route(),
            config: end.config.clone(),
            table: None,
            last_table: Arc::default(),
            filled,
            filled_row: FilledColumnsRow::new(cx, end),
            reloaded: cx.shared::<Reloads>().subscribe(),
            refresh_at: now,
            recheck_at: now,
            last_received: None,
            refreshed_after: None,
            outbox: Outbox::default(),
            batch_size: BatchSize::FULL,
            batch_bytes: SlowStart::new(MIN_BATCH_BYTES, max_batch_bytes, now),
            max_batch_bytes,
            answer_timeout: ANSWER_TIMEOUT,
            has_committed: false,
        }
    }

    /// Writes messages until the connection ends, and returns the unsent ones to the route.
    pub(super) async fn serve(
        &mut self,
        mut connection: Connection,
        link: OpenConnection<'_>,
    ) -> Disconnect {
        self.table = None;
        self.has_committed = false;
        self.refresh_at = Instant::now();
        self.batch_bytes = SlowStart::new(MIN_BATCH_BYTES, self.max_batch_bytes, Instant::now());
        let uploads = connection
            .progress
            .clone()
            .report_uploads(self.handle.completer());
        let Err(disconnect) = tokio::select! {
            result = self.run(&mut connection, link) => result,
            never = uploads => Ok(never),
        };
        if disconnect.kind != DisconnectKind::Shutdown {
            self.handle.set_state(disconnect.route_state(link.url));
        }
        self.return_unsent(|_| true, &disconnect.to_reason());
        disconnect.with_progress(self.has_committed)
    }

    async fn run(
        &mut self,
        connection: &mut Connection,
        link: OpenConnection<'_>,
    ) -> Result<Infallible, Disconnect> {
        self.filled_row.load_once(&mut self.filled).await;
        loop {
            if self.refresh_at <= Instant::now() {
                tokio::select! {
                    result = self.refresh(connection) => result?,
                    disconnect = stop_requested(link) => return Err(disconnect),
                };
            }
            self.filled_row.save_changes(&mut self.filled).await;
            self.wait_for_witness().await?;
            let refresh = sleep_until(self.refresh_at);
            let mut reloaded = self.reloaded.clone();
            tokio::select! {
                biased;
                disconnect = stop_requested(link) => return Err(disconnect),
                disconnect = connection.closed() => return Err(disconnect),
                Ok(()) = reloaded.changed() => {
                    self.refresh_at = Instant::now();
                    continue;
                }
                result = self.wait_for_message() => result?,
                () = refresh => continue,
            }
            while self.outbox.has_room(self.batch_bytes.window())
                && self.convert_chunk().now_or_never() == Some(Ok(()))
            {}
            // A migration may have added the column, and the row would be stored without its value.
            if self.recheck_at <= Instant::now()
                && self.outbox.has_unknown_field_after(self.refreshed_after)
            {
                self.refresh_at = Instant::now();
                continue;
            }
            self.reject_unfit(connection).await?;
            self.write_batch(connection, link).await?;
        }
    }

    /// Reads the catalogue, and returns whether the table has changed.
    async fn refresh(&mut self, connection: &Connection) -> Result<bool, Disconnect> {
        let name = quote_all(self.config.table_path(), ".");
        if self.reloaded.has_changed().unwrap_or(false) {
            self.reloaded.mark_unchanged();
            self.filled.accept_loss();
        }
        let started_at = Instant::now();
        let result = connection.table(&name).await;
        let interval = RECHECK_INTERVAL.max(started_at.elapsed() * RECHECK_FACTOR);
        self.recheck_at = Instant::now() + interval;
        self.refreshed_after = self.last_received;
        let mismatch = |mismatch: Mismatch| {
            let remedy = remedy::for_mismatch(&mismatch, &name, &self.config);
            Reason::from(mismatch.to_string()).with_remedy(remedy)
        };
        let problem = match result {
            Ok(Some(table)) => match table.check(&self.config) {
                Ok(()) => return Ok(self.set_table(table)),
                Err(found) => mismatch(found),
            },
            Ok(None) => mismatch(Mismatch::NoTable),
            Err(Failure::Refused(error)) => {
                Reason::from(format!("cannot be used: {}", error.text)).or_remedy(error.remedy)
            }
            Err(Failure::Disconnected(disconnect)) => return Err(disconnect),
        };
        self.wait_for_table(&problem.map_text(|problem| format!("the table {name} {problem}")));
        Ok(true)
    }

    /// Returns all messages to the route, and takes no others until the table suits it.
    fn wait_for_table(&mut self, reason: &Reason) {
        self.table = None;
        self.refresh_at = Instant::now() + WAITING_INTERVAL;
        self.handle
            .set_state(ConnectionState::Reconnecting(reason.clone()));
        self.return_unsent(|_| true, reason);
    }

    /// Records a table that suits the route, and returns whether it has changed.
    fn set_table(&mut self, mut table: Table) -> bool {
        table.lost_columns = self.filled.lost_in(&table);
        if self.omissions.lock().lost_fields.is_some() && table == *self.last_table {
            self.wait_for_lost_columns();
            return false;
        }
        self.refresh_at = Instant::now() + REFRESH_INTERVAL;
        if self.table.as_deref() == Some(&table) {
            return false;
        }
        self.omissions.lock().lost_fields = None;
        self.last_table = Arc::new(table);
        self.table = Some(Arc::clone(&self.last_table));
        self.outbox.discard_rows();
        self.batch_size = BatchSize::FULL;
        self.handle.set_state(ConnectionState::Connected);
        self.handle.retry_now();
        true
    }

    /// Waits until the outbox has a message. This method is cancel safe.
    async fn wait_for_message(&mut self) -> Result<(), Disconnect> {
        if self.outbox.is_empty() {
            self.convert_chunk().await?;
        }
        Ok(())
    }

    /// Waits for messages, and converts some. Fails if the route has closed the sink. This method
    /// is cancel safe.
    async fn convert_chunk(&mut self) -> Result<(), Disconnect> {
        let Some(table) = &self.table else {
            return pending().await;
        };
        if self.outbox.unconverted.is_empty() {
            let mut received = Vec::new();
            let count = self.handle.recv_many(&mut received, CHUNK).await;
            count.ok_or(Disconnect::SHUTDOWN)?;
            let last = received.last().map(|delivery| delivery.id);
            self.last_received = self.last_received.max(last);
            self.outbox.unconverted = received.into();
        }
        self.outbox.convert(self.batch_bytes.window(), |envelope| {
            Row::new(envelope, &self.route, table, &self.config.key)
        });
        Ok(())
    }

    /// Converts the next batch while the server works. This method is cancel safe.
    async fn prepare_next_batch(&mut self) -> Infallible {
        loop {
            tokio::task::yield_now().await;
            let has_room = self.outbox.has_room(self.batch_bytes.window());
            if !has_room || self.convert_chunk().await.is_err() {
                return pending().await;
            }
        }
    }

    async fn reject_unfit(&mut self, connection: &Connection) -> Result<(), Disconnect> {
        let may_fit_now = |(delivery, error): &(Delivery, RowError)| {
            error.depends_on_table() && Some(delivery.id) > self.refreshed_after
        };
        if self.outbox.unfit.iter().any(may_fit_now) {
            self.refresh(connection).await?;
        }
        for (delivery, error) in self.outbox.unfit.drain(..) {
            let is_compressed = compression(&delivery.envelope.payload).is_some();
            let advice = match error {
                RowError::Expression(_) | RowError::NotText | RowError::NotJson(_)
                    if is_compressed =>
                {
                    Some(SEND_UNCOMPRESSED)
                }
                RowError::NotText | RowError::NotJson(_) => Some(SEND_JSON),
                RowError::Value {
                    problem: ValueError::UnclearTime(_),
                    ..
                } => Some(remedy::READ_TIME),
                RowError::Expression(_) => Some(CORRECT_EXPRESSION),
                _ => None,
            };
            let NameRejected { cause, reason } = error.into();
            let reason = Reason::from(reason).or_remedy(advice);
            self.handle
                .fail(delivery.id, Outcome::Dropped(cause), reason);
        }
        Ok(())
    }

    async fn write_batch(
        &mut self,
        connection: &Connection,
        link: OpenConnection<'_>,
    ) -> Result<(), Disconnect> {
        let Some(table) = self.table.clone() else {
            return Ok(());
        };
        let mut batch = self
            .outbox
            .pop(self.batch_size.get(), self.batch_bytes.window());
        batch.retain(|(delivery, _)| !self.handle.end_if_unwanted(delivery));
        if batch.is_empty() {
            return Ok(());
        }
        if batch.iter().any(|(_, row)| row.has_lost_field) {
            self.outbox.put_back(batch);
            self.wait_for_lost_columns();
            return Ok(());
        }
        let rows = Vec::from_iter(batch.iter().map(|(_, row)| row));
        let statements = statements(&rows, &table, &self.config.key);
        // A migration may have changed a default or added a trigger since the catalogue was read.
        if self.recheck_at <= Instant::now()
            && batch.last().map(|(delivery, _)| delivery.id) > self.refreshed_after
            && statements
                .iter()
                .any(|statement| statement.trusts_catalogue)
        {
            self.refresh_at = Instant::now();
            self.outbox.put_back(batch);
            return Ok(());
        }
        let mut in_flight = InFlightShare::new(link.status.broker().in_flight().clone());
        in_flight.set(rows.len());
        let started_at = Instant::now();
        let arrival_columns = self.route.arrival_columns.clone();
        let transaction = Transaction {
            connection,
            table: &table,
            rows: &rows,
            arrival_columns: &arrival_columns,
            limit: self.answer_timeout,
        };
        let result = tokio::select! {
            biased;
            result = transaction.write(&statements) => result,
            never = self.prepare_next_batch() => match never {},
        };
        drop(in_flight);
        match result {
            Ok(None) => {
                self.batch_size.record_refusal(rows.len());
                self.outbox.put_back(batch);
                Ok(())
            }
            Ok(Some(skipped)) => {
                let bytes = rows.iter().map(|row| row.bytes()).sum();
                self.batch_bytes.record(bytes, Instant::now());
                self.batch_size.record_commit(rows.len());
                self.allow_for(started_at.elapsed());
                self.has_committed = true;
                for position in statements.iter().flat_map(|statement| &statement.positions) {
                    self.filled.record(&table.columns[*position].name);
                }
                self.committed(batch, skipped);
                Ok(())
            }
            Err(Failure::Refused(error)) => {
                self.handle_refusal(batch, &error, &table, connection).await
            }
            Err(Failure::Disconnected(disconnect)) => {
                self.handle.set_state(disconnect.route_state(link.url));
                self.handle_disconnect(batch, &disconnect);
                Err(disconnect)
            }
        }
    }

    /// Gives the next transaction twice the time of the last, because a slow server is as silent
    /// as a dead one.
    fn allow_for(&mut self, last: Duration) {
        self.answer_timeout = (last * 2).clamp(ANSWER_TIMEOUT, Progress::MAX_DELAY);
    }

    /// Reports the outcomes of a batch: a row is stored, a duplicate, or rejected because it
    /// differs.
    fn acknowledge(&self, mut batch: Batch, skipped: Skipped) {
        let duplicates = skipped.rows.saturating_sub(skipped.differing.len() as u64);
        for (removed, (position, reason)) in skipped.differing.into_iter().enumerate() {
            let (delivery, _) = batch.remove(position - removed);
            self.handle
                .fail(delivery.id, Outcome::Refused(Refusal::Rejected), reason);
        }
        let deliveries = batch.iter().map(|(delivery, _)| delivery);
        // The gateway's own resends say nothing about the index.
        let resent = deliveries
            .clone()
            .filter(|delivery| delivery.attempt > 0)
            .count();
        let unexpected = duplicates.saturating_sub(resent as u64);
        self.omissions
            .lock()
            .duplicates
            .record(batch.len() - resent, unexpected);
        self.handle
            .complete_stored(deliveries.map(|delivery| delivery.id), duplicates);
    }

    fn handle_disconnect(&mut self, batch: Batch, disconnect: &Disconnect) {
        let ids = batch.iter().map(|(delivery, _)| delivery.id);
        if disconnect.reason == READ_ONLY.reason {
            self.outbox.put_back(batch);
        } else if disconnect.kind == DisconnectKind::Lost {
            for id in ids {
                self.handle
                    .fail(id, Outcome::Indeterminate, disconnect.to_reason());
            }
        } else {
            // The server is slow or has an outage, so no message is suspected.
            self.handle.interrupt(ids);
            self.allow_for(self.answer_timeout);
        }
    }

    async fn handle_refusal(
        &mut self,
        batch: Batch,
        error: &ServerError,
        table: &Table,
        connection: &Connection,
    ) -> Result<(), Disconnect> {
        let rows = batch.len();
        let may_fit_now = batch.last().map(|(delivery, _)| delivery.id) > self.refreshed_after;
        self.outbox.put_back(batch);
        if may_fit_now && self.refresh(connection).await? {
            return Ok(());
        }
        let reason = format!("cannot write to {}: {}", table.sql_name(), error.text);
        let mut reason = Reason::from(reason).or_remedy(error.remedy);
        if error.class == ErrorClass::Outage {
            self.return_unsent(|_| true, &reason);
            return Ok(());
        }
        self.batch_size.record_refusal(rows);
        if rows > 1 {
            return Ok(());
        }
        let index = match &error.violation {
            Some(violation) if self.config.key.is_empty() => {
                violated_index(violation, table, connection).await?
            }
            Some(_) | None => None,
        };
        let batch = self.outbox.pop(1, usize::MAX);
        let (delivery, row) = &batch[0];
        if error.is_about_value
            && let Some(position) = row.position_quoted_in(&error.text)
        {
            let column = quote(&table.columns[position].name);
            reason =
                reason.map_text(|text| format!("{text}; the value is for the column {column}"));
        }
        if let Some(index) = index.filter(|index| row.fills(index, table)) {
            let transaction = Transaction {
                connection,
                table,
                rows: &[row],
                arrival_columns: &self.route.arrival_columns,
                limit: self.answer_timeout,
            };
            match transaction.compare_refused(&index).await {
                Ok(skipped) => self.acknowledge(batch, skipped),
                Err(Failure::Refused(error)) => {
                    self.outbox.put_back(batch);
                    self.return_unsent(|_| true, &Reason::from(error.text).or_remedy(error.remedy));
                }
                Err(Failure::Disconnected(disconnect)) => {
                    self.outbox.put_back(batch);
                    return Err(disconnect);
                }
            }
        } else if error.class == ErrorClass::BadValue {
            self.handle
                .fail(delivery.id, Outcome::Refused(Refusal::Rejected), reason);
        } else if error.class == ErrorClass::Constraint {
            self.suspect(batch, reason);
        } else {
            self.handle
                .fail(delivery.id, Outcome::Uncertain, reason.clone());
            // The route sends this message again, and later ones must not overtake it.
            self.return_unsent(|later| later.key == delivery.key, &reason);
        }
        Ok(())
    }

    fn return_unsent(&mut self, is_selected: impl Fn(&Delivery) -> bool, reason: &Reason) {
        for id in self.outbox.remove(is_selected) {
            self.handle.fail(id, Outcome::Unavailable, reason.clone());
        }
    }
}

/// Looks up an index of `table`, of one of its partitions, or of the table behind a view. Returns
/// `None` for one of another table, to which a trigger has written.
async fn violated_index(
    violation: &UniqueViolation,
    table: &Table,
    connection: &Connection,
) -> Result<Option<Index>, Disconnect> {
    let find = |owner: &Table| {
        let mut indexes = owner.indexes.iter();
        indexes.find(|index| index.name == violation.index).cloned()
    };
    let name = quote_all([&violation.schema, &violation.table], ".");
    if name == table.sql_name() {
        return Ok(find(table));
    }
    match connection.table(&name).await {
        Ok(Some(owner)) if table.is_view || owner.ancestors.contains(&table.id) => Ok(find(&owner)),
        Ok(_) | Err(Failure::Refused(_)) => Ok(None),
        Err(Failure::Disconnected(disconnect)) => Err(disconnect),
    }
}
