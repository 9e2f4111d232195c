//! The task of a route. It writes the messages that are ready as one batch, so the batches grow with
//! the load and the number of syncs does not.

use std::collections::HashMap;
use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::task::spawn_blocking;
use weida_engine::adapter::{ComponentContext, RouteSpec, StoreFolder};
use weida_engine::{
    ConnectionState, Delivery, DropCause, Outcome, Route, SinkHandle, Store, Untrusted,
};
use weida_net::{BrokerUrl, Connector, Disconnect, OpenConnection, Progress, SinkDriver};

use crate::codec::{Format, file_name};
use crate::error::{Outage, WriteError};
use crate::folder::{Append, Folder, space_for};

/// The most messages in a batch, and the default of `max_in_flight`.
pub(crate) const MAX_BATCH_MESSAGES: usize = 4096;
/// A batch ends at this size, because its records are copies that the route's buffer does not count.
const MAX_BATCH_BYTES: usize = 1024 * 1024;
/// The free space with which a folder counts as usable.
const MIN_FREE_BYTES: u64 = 16 * 1024;

/// The folder of a `[[broker]]`, for its tasks. Clones share it.
#[derive(Debug, Clone)]
pub(crate) struct SharedFolder {
    pub(crate) folder: Arc<Mutex<Folder>>,
    pub(crate) store_folder: Option<StoreFolder>,
    /// The running store, whose limit a reload can change.
    pub(crate) store: Option<Arc<dyn Store>>,
}

impl SharedFolder {
    /// Runs `work` on a thread that may block. It continues if the future is dropped.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Folder, Option<&StoreFolder>) -> T + Send + 'static,
    ) -> io::Result<T> {
        let folder = Arc::clone(&self.folder);
        let mut store_folder = self.store_folder.clone();
        if let Some(store_folder) = &mut store_folder
            && let Some(space) = self.store.as_ref().and_then(|store| store.space())
        {
            store_folder.max_bytes = space.max_bytes;
        }
        let span = tracing::Span::current();
        let work = move || span.in_scope(|| work(&mut folder.lock(), store_folder.as_ref()));
        Ok(spawn_blocking(work).await?)
    }

    /// Checks that the folder can take `bytes` more.
    pub(crate) async fn check(&self, bytes: u64) -> Result<(), Outage> {
        let bytes = bytes.max(MIN_FREE_BYTES);
        self.run(move |folder, store| folder.check(bytes, store))
            .await?
    }
}

/// Runs a route while its folder is usable.
pub(crate) struct RouteConnector {
    pub(crate) folder: SharedFolder,
    /// `None` for a folder without routes, which still reports whether it is usable.
    pub(crate) writer: Option<Writer>,
}

impl Connector for RouteConnector {
    type Connection = ();

    async fn connect(&mut self, _: &BrokerUrl) -> Result<(), Disconnect> {
        let needed = self.writer.as_ref().map_or(0, |writer| writer.needed_bytes);
        let checked = self.folder.check(needed).await;
        checked.map_err(|outage| outage.to_disconnect())
    }

    async fn serve(&mut self, (): (), link: OpenConnection<'_>) -> Disconnect {
        let Some(writer) = &mut self.writer else {
            return link.interrupted().await;
        };
        let Err(disconnect) = writer.serve(&self.folder, link).await;
        disconnect
    }

    fn disconnected(&mut self, url: &BrokerUrl, disconnect: &Disconnect) {
        if let Some(writer) = &mut self.writer {
            writer.handle.set_state(disconnect.route_state(url));
            writer.driver.disconnected(disconnect.connection_end());
        }
    }
}

/// The sink of one route.
pub(crate) struct Writer {
    route: Route,
    format: Arc<Format>,
    handle: SinkHandle,
    /// Each message in flight has the index of its file in the batch.
    driver: SinkDriver<usize>,
    drain_timeout: Duration,
    /// The size of the last batch. After a failure, the outage lasts until that would fit.
    needed_bytes: u64,
}

impl Writer {
    pub(crate) fn new(
        handle: SinkHandle,
        spec: &RouteSpec,
        drain_timeout: Duration,
        cx: &ComponentContext,
    ) -> Self {
        Self {
            route: spec.sink_route(),
            format: Arc::new(Format::new(&spec.sink.columns)),
            driver: SinkDriver::new(handle.completer(), cx.status.in_flight().clone()),
            handle,
            drain_timeout,
            needed_bytes: 0,
        }
    }

    async fn serve(
        &mut self,
        folder: &SharedFolder,
        link: OpenConnection<'_>,
    ) -> Result<Infallible, Disconnect> {
        self.handle.set_state(ConnectionState::Connected);
        let progress = Progress::default();
        self.driver
            .connected(progress, link.shutdown, self.drain_timeout);
        loop {
            while !self.driver.unsent().is_empty() {
                let batch = self.next_batch();
                let written = self.write(folder, batch).await;
                written.map_err(|outage| outage.to_disconnect())?;
            }
            if let Some(disconnect) = self.driver.drained() {
                return Err(disconnect.clone());
            }
            tokio::select! {
                waited = self.driver.wait(&mut self.handle, MAX_BATCH_MESSAGES, None) => waited?,
                () = link.status.reconnect_requested() => return Err(Disconnect::REQUESTED),
            }
        }
    }

    /// Encodes unsent messages, which are then in flight.
    fn next_batch(&mut self) -> Vec<Append> {
        let mut batch: Vec<Append> = Vec::new();
        let mut indexes = HashMap::new();
        let mut record = Vec::new();
        let mut bytes = 0;
        while bytes < MAX_BATCH_BYTES
            && let Some(delivery) = self.driver.next_unsent()
        {
            record.clear();
            let encoded = self
                .format
                .write(&self.route, &delivery.envelope, &mut record);
            let name = match encoded.and_then(|()| file_name(&self.route, &delivery.envelope)) {
                Ok(name) => name,
                Err(error) => {
                    self.driver
                        .fail(&delivery, Outcome::Dropped(error.cause), error.reason);
                    continue;
                }
            };
            let index = *indexes.entry(name).or_insert_with_key(|name: &String| {
                batch.push(Append {
                    name: name.clone(),
                    records: Vec::new(),
                });
                batch.len() - 1
            });
            batch[index].records.extend_from_slice(&record);
            bytes += record.len();
            self.driver.in_flight.push(delivery, index);
        }
        self.driver.flush();
        batch
    }

    /// Writes a batch, and reports the outcomes of its messages.
    async fn write(&mut self, folder: &SharedFolder, batch: Vec<Append>) -> Result<(), Outage> {
        if batch.is_empty() {
            return Ok(());
        }
        self.needed_bytes = space_for(&batch);
        let format = Arc::clone(&self.format);
        let written = folder.run(move |folder, store| {
            let results = folder.write(&format, &batch, store);
            (batch, results)
        });
        let (batch, mut results) = written.await?;
        let mut unwritten: Vec<Delivery> = Vec::new();
        while let Some(sent) = self.driver.in_flight.pop() {
            let (outcome, error) = match results.get(sent.data) {
                Some(Ok(())) => {
                    self.driver.complete(&sent.delivery, Outcome::Stored);
                    continue;
                }
                Some(Err(WriteError::Outage(_))) | None => {
                    unwritten.push(sent.delivery);
                    continue;
                }
                Some(Err(error @ WriteError::Name(_))) => {
                    (Outcome::Dropped(DropCause::BadName), error)
                }
                Some(Err(error @ WriteError::Denied(_))) => (Outcome::Uncertain, error),
            };
            let reason = format!(
                "cannot write {:?}: {error}",
                Untrusted(&batch[sent.data].name)
            );
            self.driver.fail(&sent.delivery, outcome, reason);
        }
        // These are in no file, so even a route that never sends twice may try them again.
        for delivery in unwritten.into_iter().rev() {
            self.driver.put_back(delivery);
        }
        self.driver.flush();
        match results.pop() {
            Some(Err(WriteError::Outage(outage))) => Err(outage),
            Some(_) | None => Ok(()),
        }
    }
}
