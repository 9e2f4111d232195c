//! The registry of durable links.
//!
//! ```text
//!  open --> attached --+-- lease dropped --> detached --+-- open --> attached, with its messages
//!                      |                                +-- timeout --+
//!                      +-- closed by the client ----------------------+--> deleted
//! ```
//!
//! The messages of a deleted link are orphaned, and go to the other receivers of its address.

use std::collections::{BTreeSet, HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};
use weida_engine::access::account::Account;
use weida_engine::store::{KeyRange, StoreClock};
use weida_engine::{BoxFuture, Envelope, Principal, Store, StoreError};

use super::rows::{self, LinkKey, MessageRow, TerminusId, TerminusRow};
use super::storage::{AddressKey, FlushResult, StoredRow, TerminusStore};

/// The number of rows per store scan. It is small because a message may be large.
const PAGE_SIZE: usize = 16;
/// The delay after a failed write.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The wake-up interval of the maintenance task if no link is about to expire.
const IDLE_INTERVAL: Duration = Duration::from_secs(3600);

/// The durable links of a process and their unsettled messages, for
/// [`Config::termini`](crate::amqp10::config::listener::Config::termini).
///
/// All listeners share one registry.
#[derive(Debug)]
pub struct TerminusRegistry {
    storage: Arc<TerminusStore>,
    clock: StoreClock,
    state: Mutex<RegistryState>,
    /// Signals that messages may have been orphaned.
    orphaned: watch::Sender<()>,
}

#[derive(Debug, Default)]
struct RegistryState {
    links: HashMap<LinkKey, Terminus>,
    /// The expiry times of detached links.
    expiries: BTreeSet<(Instant, LinkKey)>,
    /// Links whose rows are corrupt or undecodable.
    corrupt: HashSet<LinkKey>,
    /// Deleted termini that may have orphaned messages, by listener and address.
    orphans: HashMap<AddressKey, VecDeque<TerminusId>>,
    /// The IDs of the termini in `links`.
    ids: HashSet<TerminusId>,
    /// The number of the most recent link.
    last_link_number: u64,
}

#[derive(Debug)]
struct Terminus {
    row: TerminusRow,
    /// The expiry time. `None` while the link is attached, or if it never expires.
    expires_at: Option<Instant>,
    is_attached: bool,
    number: u64,
}

/// A description of a durable link for the admin API.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DurableLinkInfo {
    /// A number that identifies the link within this process.
    pub number: u64,
    /// The name of the listener.
    pub listener: Box<str>,
    /// The authenticated principal of the client.
    pub principal: Box<str>,
    /// The container ID, which the client chooses.
    pub container_id: Box<str>,
    /// The link name.
    pub name: Box<str>,
    /// The source address.
    pub address: Box<str>,
    /// Whether the link is currently attached.
    pub is_attached: bool,
    /// The time since the link was detached.
    pub absence: Option<Duration>,
    /// The number of unsettled messages.
    pub messages: u64,
    /// The stored size of those messages.
    pub bytes: u64,
}

/// A request to open a durable link.
#[derive(Debug)]
pub(crate) struct OpenRequest<'a> {
    pub(crate) key: LinkKey,
    pub(crate) listener: &'a str,
    /// The account of the principal that owns the link.
    pub(crate) account: Arc<Account>,
    pub(crate) container_id: &'a str,
    pub(crate) name: &'a str,
    pub(crate) address: &'a str,
    /// How many seconds the terminus outlives a detach. `None` means forever.
    pub(crate) lifetime_secs: Option<u32>,
    /// Whether the client resumes the link, which must therefore exist.
    pub(crate) is_resuming: bool,
    /// The maximum number of durable links per principal.
    pub(crate) max_links: usize,
}

/// The reason why a durable link cannot be opened.
#[derive(Debug)]
pub(crate) enum OpenError {
    /// The link to resume does not exist.
    Unknown,
    /// The link's row is corrupt or undecodable.
    Corrupt,
    /// The principal has reached its limit of durable links.
    TooMany,
    /// The store failed.
    Store(StoreError),
}

/// An unsettled message that was loaded from the store.
#[derive(Debug)]
pub(crate) struct StoredMessage {
    pub(crate) number: u64,
    pub(crate) row: StoredRow,
    pub(crate) envelope: Envelope,
    pub(crate) subject: String,
    /// The number of failed deliveries, and how often receivers returned the message.
    pub(crate) attempts: (u32, u32),
}

impl TerminusRegistry {
    /// Loads the durable links from the store.
    ///
    /// # Errors
    ///
    /// Returns a [`StoreError`] if the store cannot be read.
    pub async fn load(store: Arc<dyn Store>, clock: StoreClock) -> Result<Arc<Self>, StoreError> {
        let registry = Self {
            storage: Arc::new(TerminusStore::new(store)),
            clock,
            state: Mutex::default(),
            orphaned: watch::Sender::new(()),
        };
        let mut range = rows::all_termini();
        let mut knows_all_links = true;
        loop {
            let page = registry
                .storage
                .store
                .scan(range.clone(), PAGE_SIZE)
                .await?;
            let Some((last, _)) = page.last() else { break };
            range = range.after(last);
            for (key, value) in page {
                let Some(link) = LinkKey::from_row(&key) else {
                    continue;
                };
                match rows::decode_row::<TerminusRow>(&key, &value) {
                    Ok(mut row) => {
                        // The link was attached during a crash, or an earlier release stored no time.
                        // Its absence starts now, and must not start again at the next restart.
                        if row.left_at.is_none() {
                            row.left_at = Some(registry.clock.millis(Instant::now()));
                            let value = rows::encode_row(&key, &row);
                            registry.storage.enqueue(key, Some(value));
                        }
                        let expires_at = registry.expiry(&row);
                        let mut state = registry.state.lock();
                        state.insert(link, row, expires_at, false);
                        state.expiries.extend(expires_at.map(|at| (at, link)));
                    }
                    Err(StoreError::Corrupt { .. }) => {
                        registry.quarantine(key, value);
                        registry.state.lock().corrupt.insert(link);
                    }
                    Err(_) => {
                        registry.report_undecodable(&key);
                        registry.state.lock().corrupt.insert(link);
                        knows_all_links = false;
                    }
                }
            }
        }
        registry.find_orphans().await?;
        if !knows_all_links {
            // They may belong to the undecodable link, so no other receiver may take them.
            registry.state.lock().orphans.clear();
        }
        let links = registry.state.lock().links.len();
        if links > 0 {
            info!(links, "restored durable AMQP links from the store");
        }
        Ok(Arc::new(registry))
    }

    /// Returns when a detached link expires.
    fn expiry(&self, row: &TerminusRow) -> Option<Instant> {
        let left_at = row.left_at?;
        let lifetime = u64::from(row.life_secs?) * 1000;
        Some(self.clock.instant(left_at.saturating_add(lifetime)))
    }

    /// Moves the expiry of detached links forward by the downtime that the clock has found.
    fn correct_expiries(&self) {
        let state = &mut *self.state.lock();
        for (key, terminus) in &mut state.links {
            if let Some(old) = terminus.expires_at
                && let Some(new) = self.expiry(&terminus.row).filter(|new| *new < old)
            {
                state.expiries.remove(&(old, *key));
                state.expiries.insert((new, *key));
                terminus.expires_at = Some(new);
            }
        }
    }

    /// Counts all stored messages, and finds those whose link was deleted or is corrupt.
    async fn find_orphans(&self) -> Result<(), StoreError> {
        let mut range = rows::all_messages();
        loop {
            let page = self.storage.store.scan(range.clone(), PAGE_SIZE).await?;
            let Some((last, _)) = page.last() else {
                return Ok(());
            };
            range = range.after(last);
            for (key, value) in page {
                let Some(id) = TerminusId::from_row(&key) else {
                    continue;
                };
                let has_link = self.state.lock().ids.contains(&id);
                match rows::decode_row::<MessageRow>(&key, &value) {
                    Err(StoreError::Undecodable { .. }) => drop(self.report_undecodable(&key)),
                    _ if has_link => {}
                    Ok(row) => self
                        .state
                        .lock()
                        .add_orphans((row.listener, row.address), id),
                    Err(_) => {
                        self.quarantine(key, value);
                        continue;
                    }
                }
                self.storage.add_to_totals(&key, value.len() as u64);
            }
        }
    }

    fn report_undecodable(&self, key: &[u8]) -> StoreError {
        let store = &self.storage.store;
        store.report_undecodable("durable AMQP links", key)
    }

    fn quarantine(&self, key: Bytes, value: Bytes) {
        warn!(row = ?key, "quarantined unreadable durable link record");
        self.storage
            .enqueue(rows::quarantine_key(&key), Some(value));
        self.storage.enqueue(key, None);
    }

    /// Opens a durable link, and returns its unsettled messages, oldest first. The caller must own
    /// the link's attachment.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the link stays detached.
    pub(crate) async fn open(
        self: &Arc<Self>,
        request: OpenRequest<'_>,
    ) -> Result<(LinkLease, Vec<StoredMessage>), OpenError> {
        let (row, is_new) = self.state.lock().attach(&request)?;
        if is_new {
            // This may have replaced a link with the same name.
            self.orphaned.send_replace(());
        }
        let mut lease = LinkLease {
            registry: Arc::clone(self),
            account: Arc::clone(&request.account),
            key: request.key,
            id: row.id,
            location: Arc::new((row.listener.clone(), row.address.clone())),
            // Derive message numbers from the clock, so that delivery tags are not reused after a
            // restart.
            next_message_number: rows::now_millis() << 16,
            is_closed: is_new,
        };
        let key = request.key.row();
        let written = self
            .storage
            .write(key.clone(), rows::encode_row(&key, &row))
            .await;
        match written {
            // The link must be able to drain a full store. Only its stored expiry is out of date.
            Err(error) if !is_new && error.is_refusal() => {}
            written => written.map_err(OpenError::Store)?,
        }
        lease.is_closed = false;
        let loaded = if is_new {
            Vec::new()
        } else {
            self.messages(row.id).await.map_err(OpenError::Store)?
        };
        if let Some(last) = loaded.last() {
            lease.next_message_number = lease.next_message_number.max(last.number + 1);
        }
        Ok((lease, loaded))
    }

    /// Loads all messages of a terminus that are not checked out, that is, not already held in
    /// memory.
    async fn messages(&self, id: TerminusId) -> Result<Vec<StoredMessage>, StoreError> {
        let mut messages = Vec::new();
        let mut range = id.messages();
        while let Some((loaded, next)) = self.page(id, range, PAGE_SIZE).await? {
            messages.extend(loaded);
            range = next;
        }
        Ok(messages)
    }

    /// Loads up to `limit` rows of a terminus, and returns the messages and the remaining range.
    /// Returns `None` at the end.
    async fn page(
        &self,
        id: TerminusId,
        range: KeyRange,
        limit: usize,
    ) -> Result<Option<(Vec<StoredMessage>, KeyRange)>, StoreError> {
        // Take the snapshot before the scan, so that it includes rows that are deleted meanwhile.
        let prefix = id.messages().start;
        let checked_out = self.storage.checked_out(&range.start, &prefix);
        let rows = self.storage.store.scan(range.clone(), limit).await?;
        let Some((last, _)) = rows.last() else {
            return Ok(None);
        };
        let rest = range.after(last);
        let mut loaded = Vec::new();
        for (key, value) in rows {
            if checked_out.contains(&key) {
                continue;
            }
            match (
                rows::message_number(&key),
                rows::decode_row::<MessageRow>(&key, &value),
            ) {
                (Some(number), Ok(mut message)) => {
                    let subject = std::mem::take(&mut message.subject);
                    let location = (message.listener.clone(), message.address.clone());
                    let attempts = (message.failed, message.returns);
                    let bytes = value.len() as u64;
                    match message.into_envelope(&self.clock) {
                        Some(envelope) => loaded.push(StoredMessage {
                            number,
                            row: self.storage.check_out(key, Arc::new(location), bytes),
                            envelope,
                            subject,
                            attempts,
                        }),
                        None => return Err(self.report_undecodable(&key)),
                    }
                }
                (_, Err(error @ StoreError::Undecodable { .. })) => return Err(error),
                _ => self.quarantine(key, value),
            }
        }
        Ok(Some((loaded, rest)))
    }

    /// Waits for the next deleted link of an address that may have orphaned messages.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub(crate) async fn next_orphans(
        self: &Arc<Self>,
        listener: &str,
        address: &str,
    ) -> OrphanCursor {
        let location: AddressKey = (listener.into(), address.into());
        let mut orphaned = self.orphaned.subscribe();
        loop {
            let next = {
                let mut state = self.state.lock();
                let ids = state.orphans.get_mut(&location);
                ids.and_then(VecDeque::pop_front)
            };
            if let Some(id) = next {
                return OrphanCursor {
                    registry: Arc::clone(self),
                    location,
                    id,
                    range: id.messages(),
                    is_exhausted: false,
                };
            }
            // The sender lives in `self`, so the wait cannot fail.
            let _: Result<(), watch::error::RecvError> = orphaned.changed().await;
        }
    }

    /// Loads the next orphaned message. Returns `None` after the last one.
    pub(crate) async fn next_orphan(
        &self,
        cursor: &mut OrphanCursor,
    ) -> Result<Option<StoredMessage>, StoreError> {
        while let Some((mut loaded, next)) = self.page(cursor.id, cursor.range.clone(), 1).await? {
            cursor.range = next;
            if let Some(loaded) = loaded.pop() {
                return Ok(Some(loaded));
            }
        }
        cursor.is_exhausted = true;
        Ok(None)
    }

    /// Returns all durable links.
    #[must_use]
    pub fn links(&self) -> Vec<DurableLinkInfo> {
        let state = self.state.lock();
        let links = state.links.values().map(|terminus| {
            let (messages, bytes) = self.storage.totals(terminus.row.id);
            DurableLinkInfo {
                number: terminus.number,
                listener: terminus.row.listener.clone(),
                principal: terminus.row.principal.clone(),
                container_id: terminus.row.container_id.clone(),
                name: terminus.row.name.clone(),
                address: terminus.row.address.clone(),
                is_attached: terminus.is_attached,
                absence: self.absence(terminus),
                messages,
                bytes,
            }
        });
        links.collect()
    }

    /// Deletes the link that [`links`](Self::links) lists with this number, if it is detached.
    /// Returns the number of deleted links.
    pub fn delete_by_number(&self, number: u64) -> usize {
        self.delete_where(|terminus| !terminus.is_attached && terminus.number == number)
    }

    /// Deletes those of the links `numbers` that have been detached for at least `absence`. Returns
    /// the number of deleted links.
    pub fn delete_absent(&self, numbers: &HashSet<u64>, absence: Duration) -> usize {
        self.delete_where(|terminus| {
            numbers.contains(&terminus.number) && self.absence(terminus) >= Some(absence)
        })
    }

    fn absence(&self, terminus: &Terminus) -> Option<Duration> {
        let left_at = terminus.row.left_at?;
        Some(self.clock.age(left_at, Instant::now()))
    }

    /// Deletes a link unless it is attached.
    pub(crate) fn delete_link(&self, key: &LinkKey) {
        let mut state = self.state.lock();
        if state.links.get(key).is_some_and(|link| !link.is_attached) {
            self.delete(&mut state, key);
        }
    }

    /// Deletes a link, whose messages become orphans.
    fn delete(&self, state: &mut RegistryState, key: &LinkKey) {
        state.remove(key);
        self.storage.enqueue(key.row(), None);
        self.orphaned.send_replace(());
    }

    fn delete_where(&self, predicate: impl Fn(&Terminus) -> bool) -> usize {
        let mut state = self.state.lock();
        let links = state.links.iter();
        let keys = links.filter(|(_, terminus)| predicate(terminus));
        let keys: Vec<LinkKey> = keys.map(|(key, _)| *key).collect();
        for key in &keys {
            self.delete(&mut state, key);
        }
        keys.len()
    }

    /// Deletes the links of a listener whose principals may no longer have durable links. Their
    /// messages go to other receivers.
    pub(crate) fn delete_disallowed(&self, listener: &str, is_allowed: impl Fn(&str) -> bool) {
        self.delete_where(|terminus| {
            *terminus.row.listener == *listener && !is_allowed(&terminus.row.principal)
        });
    }

    /// Charges the restored messages of a listener's links to their logins.
    pub(crate) fn charge_links(
        &self,
        listener: &str,
        account: impl Fn(&Principal) -> Arc<Account>,
    ) {
        for Terminus { row, .. } in self.state.lock().links.values() {
            if *row.listener == *listener {
                let login = Principal::from_stored(&row.principal);
                self.storage.charge(row.id, &account(&login));
            }
        }
    }

    /// Flushes queued writes and deletes expired links, until `stop` is cancelled.
    pub(crate) async fn run(&self, stop: CancellationToken) {
        let mut is_settled = false;
        loop {
            self.orphan_released();
            let next = self.expire_links(Instant::now());
            match self.storage.flush().await {
                FlushResult::Flushed => continue,
                FlushResult::Idle if stop.is_cancelled() => return,
                FlushResult::Idle => {}
                // Retry once at shutdown. The store stays consistent even if that fails.
                FlushResult::Failed if stop.is_cancelled() => {
                    self.storage.flush().await;
                    return;
                }
                FlushResult::Failed => {
                    sleep(RETRY_DELAY).await;
                    continue;
                }
            }
            tokio::select! {
                () = self.storage.changed.notified() => {}
                () = stop.cancelled() => {}
                () = sleep_until(next) => {}
                () = self.clock.settled(), if !is_settled => {
                    is_settled = true;
                    self.correct_expiries();
                }
            }
        }
    }

    /// Marks released messages as orphaned if their link no longer exists.
    fn orphan_released(&self) {
        let released = self.storage.take_released();
        if released.is_empty() {
            return;
        }
        let mut state = self.state.lock();
        for (key, location) in released {
            if let Some(id) = TerminusId::from_row(&key)
                && !state.ids.contains(&id)
            {
                state.add_orphans(AddressKey::clone(&location), id);
            }
        }
        drop(state);
        self.orphaned.send_replace(());
    }

    /// Deletes expired links, and returns the time of the next check.
    fn expire_links(&self, now: Instant) -> Instant {
        let mut state = self.state.lock();
        while let Some((at, key)) = state.expiries.first().copied() {
            if at > now {
                return at;
            }
            state.expiries.remove(&(at, key));
            self.delete(&mut state, &key);
        }
        now + IDLE_INTERVAL
    }
}

impl RegistryState {
    /// Marks a link as attached, and returns its row and whether it is new.
    fn attach(&mut self, request: &OpenRequest<'_>) -> Result<(TerminusRow, bool), OpenError> {
        if self.corrupt.contains(&request.key) {
            return Err(OpenError::Corrupt);
        }
        if let Some(terminus) = self.links.get_mut(&request.key)
            && *terminus.row.address == *request.address
        {
            if let Some(at) = terminus.expires_at.take() {
                self.expiries.remove(&(at, request.key));
            }
            terminus.row.life_secs = request.lifetime_secs;
            terminus.row.left_at = None;
            terminus.is_attached = true;
            return Ok((terminus.row.clone(), false));
        }
        if request.is_resuming {
            return Err(OpenError::Unknown);
        }
        // The name is reused for another address, so delete the old link.
        self.remove(&request.key);
        let owned = self.links.values().filter(|terminus| {
            *terminus.row.listener == *request.listener
                && *terminus.row.principal == *request.account.login().as_str()
        });
        if owned.count() >= request.max_links {
            return Err(OpenError::TooMany);
        }
        let row = TerminusRow {
            id: TerminusId::random(),
            listener: request.listener.into(),
            principal: request.account.login().as_str().into(),
            container_id: request.container_id.into(),
            name: request.name.into(),
            address: request.address.into(),
            life_secs: request.lifetime_secs,
            left_at: None,
        };
        self.insert(request.key, row.clone(), None, true);
        Ok((row, true))
    }

    fn insert(
        &mut self,
        link: LinkKey,
        row: TerminusRow,
        expires_at: Option<Instant>,
        is_attached: bool,
    ) {
        self.last_link_number += 1;
        self.ids.insert(row.id);
        let terminus = Terminus {
            row,
            expires_at,
            is_attached,
            number: self.last_link_number,
        };
        self.links.insert(link, terminus);
    }

    /// Removes a link and orphans its messages.
    fn remove(&mut self, key: &LinkKey) {
        if let Some(Terminus {
            row, expires_at, ..
        }) = self.links.remove(key)
        {
            if let Some(at) = expires_at {
                self.expiries.remove(&(at, *key));
            }
            self.ids.remove(&row.id);
            self.add_orphans((row.listener, row.address), row.id);
        }
    }

    /// Records that a deleted terminus may have orphaned messages.
    fn add_orphans(&mut self, location: AddressKey, id: TerminusId) {
        let ids = self.orphans.entry(location).or_default();
        if !ids.contains(&id) {
            ids.push_back(id);
        }
    }
}

/// A cursor over the orphaned messages of a deleted link.
#[derive(Debug)]
pub(crate) struct OrphanCursor {
    registry: Arc<TerminusRegistry>,
    location: AddressKey,
    id: TerminusId,
    range: KeyRange,
    is_exhausted: bool,
}

impl Drop for OrphanCursor {
    /// Requeues the terminus if the cursor did not reach the end.
    fn drop(&mut self) {
        if !self.is_exhausted {
            let mut state = self.registry.state.lock();
            state.add_orphans(self.location.clone(), self.id);
            drop(state);
            self.registry.orphaned.send_replace(());
        }
    }
}

/// An attached durable link. Dropping it detaches the link, which the client can resume later.
#[derive(Debug)]
pub(crate) struct LinkLease {
    registry: Arc<TerminusRegistry>,
    account: Arc<Account>,
    key: LinkKey,
    id: TerminusId,
    location: Arc<AddressKey>,
    next_message_number: u64,
    is_closed: bool,
}

impl LinkLease {
    /// Stores a message under the next number. It is durable once the future resolves.
    pub(crate) fn put(
        &mut self,
        message: impl FnOnce((&str, &str), &StoreClock) -> MessageRow,
    ) -> (u64, BoxFuture<'static, Result<StoredRow, StoreError>>) {
        let number = self.next_message_number;
        self.next_message_number += 1;
        let key = self.id.message(number);
        let (listener, address) = &*self.location;
        let row = message((&**listener, &**address), &self.registry.clock);
        let value = rows::encode_row(&key, &row);
        let storage = Arc::clone(&self.registry.storage);
        let location = Arc::clone(&self.location);
        let account = Arc::clone(&self.account);
        (number, Box::pin(storage.put(key, value, location, account)))
    }

    /// Deletes the link, because the client closed it.
    pub(crate) fn close(mut self) {
        self.is_closed = true;
    }
}

impl Drop for LinkLease {
    fn drop(&mut self) {
        let registry = &self.registry;
        let mut state = registry.state.lock();
        let key = self.key.row();
        if self.is_closed {
            registry.delete(&mut state, &self.key);
        } else if let Some(terminus) = state.links.get_mut(&self.key) {
            terminus.is_attached = false;
            terminus.row.left_at = Some(registry.clock.millis(Instant::now()));
            let value = rows::encode_row(&key, &terminus.row);
            if let Some(secs) = terminus.row.life_secs {
                let at = Instant::now() + Duration::from_secs(secs.into());
                terminus.expires_at = Some(at);
                state.expiries.insert((at, self.key));
            }
            registry.storage.enqueue(key, Some(value));
        }
    }
}
