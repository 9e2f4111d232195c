//! The requests on one open connection.

use std::pin::pin;
use std::time::Duration;

use futures_util::stream::FuturesOrdered;
use futures_util::{FutureExt as _, TryFutureExt as _, TryStreamExt as _};
use serde::de::DeserializeOwned;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Client, Error};
use weida_net::{Disconnect, DisconnectKind, Progress};

use super::error::{Failure, LOST, SILENT};
use super::transport::Transport;
use crate::codec::comparison::{Comparison, IndexDefinition};
use crate::codec::statement::Statement;
use crate::codec::table::{Index, Table};

/// The time for an answer after its request has left.
pub(crate) const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);

/// Starts a transaction.
///
/// The timeouts end one that waits for a lock, or whose client has vanished while it holds locks.
/// With `synchronous_commit = off`, a crash would lose rows that were acknowledged.
const BEGIN: &str = "BEGIN;\
    SET LOCAL lock_timeout='3s';\
    SET LOCAL idle_in_transaction_session_timeout='30s';\
    SET LOCAL tcp_keepalives_idle=30;\
    SET LOCAL timezone='UTC';\
    SELECT set_config('synchronous_commit','local',true) \
    WHERE current_setting('synchronous_commit')='off'";

/// Returns a [`Table`] as JSON. It calls no function that waits for a lock on the table.
const TABLE_QUERY: &str = include_str!("table.sql");
/// Returns an [`IndexDefinition`] as JSON. It waits for a lock on the table.
const INDEX_QUERY: &str = "SELECT json_build_object(\
    'keys',ARRAY(SELECT pg_get_indexdef(indexrelid,n,false) FROM generate_series(1,indnkeyatts) n),\
    'condition',pg_get_expr(indpred,indrelid),\
    'generated',(SELECT coalesce(json_object_agg(attname,\
    format('(%s)::%s',pg_get_expr(adbin,adrelid),format_type(atttypid,atttypmod))),'{}') \
    FROM pg_attribute JOIN pg_attrdef ON (adrelid,adnum)=(attrelid,attnum) \
    WHERE attrelid=indrelid AND attgenerated<>''))::text FROM pg_index WHERE indexrelid=$1";
/// Returns `true` if a sequence has reached its own limit, or a lower one of its column.
const SEQUENCE_QUERY: &str = "SELECT 'true' FROM pg_sequence WHERE seqrelid=$1 \
    AND seqincrement>0 AND (NOT seqcycle OR seqmax>$2) \
    AND pg_sequence_last_value(seqrelid)>least(seqmax,$2)-seqincrement";

type Parameter<'a> = (&'a (dyn ToSql + Sync), Type);

/// A session at a server. Dropping it closes the socket, which rolls back an open transaction.
pub(crate) struct Connection {
    client: Client,
    driver: JoinSet<Result<(), Error>>,
    pub(crate) progress: Progress,
    pub(crate) version: Option<String>,
}

impl Connection {
    pub(super) fn new(
        client: Client,
        driver: tokio_postgres::Connection<Transport, Transport>,
        progress: Progress,
    ) -> Self {
        let version = driver.parameter("server_version");
        let version = version.and_then(|text| text.split(' ').next());
        Self {
            client,
            version: version.map(str::to_owned),
            driver: JoinSet::from_iter([driver]),
            progress,
        }
    }

    /// Waits until the connection has ended.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub(crate) async fn closed(&mut self) -> Disconnect {
        match self.driver.join_next().await {
            Some(Ok(Err(error))) => Failure::from(error).into(),
            Some(Ok(Ok(())) | Err(_)) | None => LOST,
        }
    }

    pub(super) async fn is_read_only(&self) -> Result<bool, Failure> {
        let setting = self
            .query_text("SHOW transaction_read_only", &[], ANSWER_TIMEOUT)
            .await?;
        Ok(setting.as_deref() == Some("on"))
    }

    /// Describes the table with this quoted name, if it exists.
    pub(crate) async fn table(&self, name: &str) -> Result<Option<Table>, Failure> {
        self.query_json(TABLE_QUERY, &[(&name, Type::TEXT)], ANSWER_TIMEOUT)
            .await
    }

    /// Returns what an index holds, if it still exists. Call this in a transaction.
    pub(crate) async fn definition(
        &self,
        index: &Index,
    ) -> Result<Option<IndexDefinition>, Failure> {
        if let Some(definition) = IndexDefinition::of_plain(index) {
            return Ok(Some(definition));
        }
        self.query_json(INDEX_QUERY, &[(&index.id, Type::OID)], ANSWER_TIMEOUT)
            .await
    }

    /// Returns whether the sequence with this ID has no further number up to `max`. Call this in a
    /// transaction.
    pub(crate) async fn is_used_up(&self, sequence: u32, max: i64) -> Result<bool, Failure> {
        let parameters: [Parameter<'_>; 2] = [(&sequence, Type::OID), (&max, Type::INT8)];
        let found = self.query_text(SEQUENCE_QUERY, &parameters, ANSWER_TIMEOUT);
        Ok(found.await?.is_some())
    }

    /// Returns the positions of the rows that differ. Call this in a transaction.
    pub(crate) async fn compare(
        &self,
        comparison: &Comparison<'_>,
        limit: Duration,
    ) -> Result<Vec<usize>, Failure> {
        let mut parameters: Vec<Parameter<'_>> = vec![(&comparison.masks, Type::TEXT_ARRAY)];
        for values in &comparison.values {
            parameters.push((values, Type::TEXT_ARRAY));
        }
        let positions = self.query_json(&comparison.sql, &parameters, limit).await?;
        Ok(positions.unwrap_or_default())
    }

    /// Sends `BEGIN` and all statements in one round trip, and returns how many rows each has
    /// skipped. `limit` is the time for each answer. Unless the connection has failed, the caller
    /// must then commit or roll back.
    ///
    /// # Cancel safety
    /// The connection must not be used after this future was dropped.
    pub(crate) async fn begin(
        &self,
        statements: &[Statement<'_>],
        limit: Duration,
    ) -> Result<Vec<u64>, Failure> {
        // A request is sent when its future is first polled, which happens in this order.
        let mut requests = FuturesOrdered::new();
        requests.push_back(self.client.batch_execute(BEGIN).map_ok(|()| None).boxed());
        for statement in statements {
            requests.push_back(self.execute(statement).map_ok(Some).boxed());
        }
        let mut skipped = Vec::with_capacity(statements.len());
        while let Some(rows) = self.answer(requests.try_next(), limit).await? {
            skipped.extend(rows);
        }
        Ok(skipped)
    }

    /// Commits the transaction.
    ///
    /// `COMMIT` is not pipelined. The server would run it even after the gateway has given up the
    /// connection, and an old value could then overwrite a newer one.
    pub(crate) async fn commit(&self, limit: Duration) -> Result<(), Failure> {
        self.answer(self.client.batch_execute("COMMIT"), limit)
            .await
    }

    pub(crate) async fn roll_back(&self, limit: Duration) -> Result<(), Failure> {
        self.answer(self.client.batch_execute("ROLLBACK"), limit)
            .await
    }

    async fn execute(&self, statement: &Statement<'_>) -> Result<u64, Error> {
        let parameters = statement
            .parameters
            .iter()
            .zip(std::iter::repeat(Type::TEXT_ARRAY));
        let mut response = pin!(
            self.client
                .query_typed_raw(&statement.sql, parameters)
                .await?
        );
        while response.try_next().await?.is_some() {}
        Ok(match response.rows_affected() {
            Some(inserted) if statement.skips_duplicates => {
                (statement.rows as u64).saturating_sub(inserted)
            }
            Some(_) | None => 0,
        })
    }

    async fn query_json<T: DeserializeOwned>(
        &self,
        sql: &str,
        parameters: &[Parameter<'_>],
        limit: Duration,
    ) -> Result<Option<T>, Failure> {
        let Some(json) = self.query_text(sql, parameters, limit).await? else {
            return Ok(None);
        };
        serde_json::from_str(&json).map_err(|error| {
            let reason = "the server's answer to a query is invalid";
            let disconnect = Disconnect::new(DisconnectKind::ProtocolError, reason);
            Failure::Disconnected(disconnect.with_detail(error))
        })
    }

    async fn query_text(
        &self,
        sql: &str,
        parameters: &[Parameter<'_>],
        limit: Duration,
    ) -> Result<Option<String>, Failure> {
        let query = self.client.query_typed(sql, parameters);
        let rows = self.answer(query, limit).await?;
        Ok(rows.first().map(|row| row.try_get(0)).transpose()?)
    }

    /// Awaits an answer until no byte has moved for `limit`.
    async fn answer<T>(
        &self,
        request: impl Future<Output = Result<T, Error>>,
        limit: Duration,
    ) -> Result<T, Failure> {
        let mut request = pin!(request);
        let mut active_at = Instant::now();
        loop {
            if let Ok(result) = timeout_at(active_at + limit, &mut request).await {
                return Ok(result?);
            }
            match self.progress.last() {
                Some(moved_at) if moved_at > active_at => active_at = moved_at,
                Some(_) | None => {
                    self.progress.give_up();
                    return Err(Failure::Disconnected(SILENT));
                }
            }
        }
    }
}
