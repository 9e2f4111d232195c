//! Links that outlive their connections, by name: attached, away for a while, over. [amqp 8]
//!
//! ```text
//!  open ──> here ──┬── dropped: away ──┬── open: here again, with its messages
//!                  │                   └── its time is over ──┐
//!                  └── ended by its client ───────────────────┴──> over: its messages go to the next client
//! ```

use std::collections::{BTreeSet, HashMap, HashSet, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};
use weida_bridge::store::KeyRange;
use weida_bridge::{BoxFuture, Envelope, Principal, Store, StoreError};

use super::rows::{self, LinkKey, MessageRow, TerminusId, TerminusRow};
use super::shelf::{Place, Row, Shelf, Wrote};

/// Rows of one look at the store; a message may be large.
const PAGE: usize = 16;
/// After a store that failed.
const RETRY: Duration = Duration::from_secs(1);
/// Without anything to end, the keeper looks again after this.
const IDLE: Duration = Duration::from_secs(3600);

/// What clients left in a store, for [`Config::termini`](crate::amqp10::config::Config::termini): links that outlive their
/// connections, and the messages that they have not settled.
///
/// One for all listeners of a process.
#[derive(Debug)]
pub struct Termini {
    shelf: Arc<Shelf>,
    known: Mutex<Known>,
    /// Told when a link is over.
    ended: watch::Sender<()>,
}

#[derive(Debug, Default)]
struct Known {
    links: HashMap<LinkKey, Terminus>,
    /// When those that are away are over.
    ends: BTreeSet<(Instant, LinkKey)>,
    /// Links whose rows cannot be read.
    damaged: HashSet<LinkKey>,
    /// Whose messages are for the next client, by listener and address.
    heirless: HashMap<Place, VecDeque<TerminusId>>,
    /// Those of the links.
    ids: HashSet<TerminusId>,
    /// Number of the next link.
    next: u64,
}

#[derive(Debug)]
struct Terminus {
    row: TerminusRow,
    /// When it is over; nothing while it is attached, or for ever.
    ends_at: Option<Instant>,
    is_attached: bool,
    number: u64,
}

/// A link that outlives its connections, as operators see it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeptLink {
    /// Its number in this process.
    pub number: u64,
    /// Where it was attached.
    pub listener: Box<str>,
    /// Who its client proved to be.
    pub principal: Box<str>,
    /// What its client calls itself: a claim.
    pub container_id: Box<str>,
    /// What its client calls the link.
    pub name: Box<str>,
    /// What it reads.
    pub address: Box<str>,
    /// Whether its client is there.
    pub is_attached: bool,
    /// Messages that its client has not settled.
    pub messages: u64,
    /// Their bytes on the disk.
    pub bytes: u64,
}

/// What a client asks for.
#[derive(Debug)]
pub(crate) struct Asked<'a> {
    pub(crate) key: LinkKey,
    pub(crate) listener: &'a str,
    pub(crate) principal: &'a Principal,
    pub(crate) container_id: &'a str,
    pub(crate) name: &'a str,
    pub(crate) address: &'a str,
    /// How many seconds it is to outlive its link; nothing: for ever.
    pub(crate) life_secs: Option<u32>,
    /// It relies on an earlier life.
    pub(crate) goes_on: bool,
    /// How many a client may have.
    pub(crate) most: usize,
}

/// Why a link is not kept.
#[derive(Debug)]
pub(crate) enum Unkept {
    /// There is no earlier life.
    Unknown,
    /// Its row cannot be read.
    Damaged,
    /// Its client has as many as it may.
    TooMany,
    /// The store does not write.
    Store(StoreError),
}

/// A message that the last life of a link had not settled.
#[derive(Debug)]
pub(crate) struct Found {
    pub(crate) number: u64,
    pub(crate) row: Row,
    pub(crate) envelope: Envelope,
    pub(crate) subject: Option<String>,
    /// Attempts of clients that failed, and how often it came back.
    pub(crate) attempts: (u32, u32),
}

impl Termini {
    /// Reads what an earlier run of the process left.
    ///
    /// # Errors
    /// [`StoreError`] when the store cannot be read, or another release wrote a row that this one does not know.
    pub async fn load(store: Arc<dyn Store>) -> Result<Arc<Self>, StoreError> {
        let termini = Self {
            shelf: Arc::new(Shelf::new(store)),
            known: Mutex::default(),
            ended: watch::Sender::new(()),
        };
        let (now, today) = (Instant::now(), rows::now_millis());
        let mut range = rows::all_termini();
        loop {
            let page = termini.shelf.store.scan(range.clone(), PAGE).await?;
            let Some((last, _)) = page.last() else { break };
            range = range.after(last);
            for (key, value) in page {
                let Some(link) = LinkKey::from_row(&key) else {
                    continue;
                };
                match rows::open::<TerminusRow>(&key, &value) {
                    Ok(row) => {
                        let ends_at = row.life_secs.map(|secs| {
                            // A clock that was set back says nothing about how long it was away.
                            let away = row.left_at.map_or(0, |left| today.saturating_sub(left));
                            let life = Duration::from_secs(secs.into());
                            now + life.saturating_sub(Duration::from_millis(away))
                        });
                        let mut known = termini.lock();
                        known.insert(link, row, ends_at, false);
                        known.ends.extend(ends_at.map(|at| (at, link)));
                    }
                    Err(StoreError::Corrupt { .. }) => {
                        termini.set_aside(key, value);
                        termini.lock().damaged.insert(link);
                    }
                    Err(error) => return Err(error),
                }
            }
        }
        termini.find_heirless().await?;
        let links = termini.lock().links.len();
        if links > 0 {
            info!(links, "restored durable AMQP links from the store");
        }
        Ok(Arc::new(termini))
    }

    /// Counts all messages, and finds those whose links were over, or damaged, when the process ended.
    async fn find_heirless(&self) -> Result<(), StoreError> {
        let mut range = rows::all_messages();
        loop {
            let page = self.shelf.store.scan(range.clone(), PAGE).await?;
            let Some((last, _)) = page.last() else {
                return Ok(());
            };
            range = range.after(last);
            for (key, value) in page {
                let Some(id) = TerminusId::from_row(&key) else {
                    continue;
                };
                if !self.lock().ids.contains(&id) {
                    match rows::open::<MessageRow>(&key, &value) {
                        Ok(row) => self.lock().leave((row.listener, row.address), id),
                        Err(StoreError::Corrupt { .. }) => {
                            self.set_aside(key, value);
                            continue;
                        }
                        Err(error) => return Err(error),
                    }
                }
                self.shelf.count(&key, value.len() as u64);
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, Known> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn set_aside(&self, key: Bytes, value: Bytes) {
        warn!(row = ?key, "quarantined unreadable durable link record");
        self.shelf.order(rows::aside(&key), Some(value));
        self.shelf.order(key, None);
    }

    /// Gives a client its link, with the messages that the last life had not settled, oldest first. Nobody else has the link.
    ///
    /// # Cancel safety
    /// Dropped early, the link is as away as it was.
    pub(crate) async fn open(
        self: &Arc<Self>,
        asked: Asked<'_>,
    ) -> Result<(Lease, Vec<Found>), Unkept> {
        let (row, is_new) = self.lock().attach(&asked)?;
        if is_new {
            // Another one may have had the name.
            self.ended.send_replace(());
        }
        let mut lease = Lease {
            termini: Arc::clone(self),
            key: asked.key,
            id: row.id,
            place: Arc::new((row.listener.clone(), row.address.clone())),
            // Names are never used again, also after a restart that has forgotten the last one.
            next: rows::now_millis() << 16,
            is_over: is_new,
        };
        let key = asked.key.row();
        let written = self.shelf.write(key.clone(), rows::seal(&key, &row)).await;
        written.map_err(Unkept::Store)?;
        lease.is_over = false;
        let found = match is_new {
            true => Vec::new(),
            false => self.messages(row.id).await.map_err(Unkept::Store)?,
        };
        if let Some(last) = found.last() {
            lease.next = lease.next.max(last.number + 1);
        }
        Ok((lease, found))
    }

    /// Everything that a terminus has and nobody in this process.
    async fn messages(&self, id: TerminusId) -> Result<Vec<Found>, StoreError> {
        let mut all = Vec::new();
        let mut range = id.messages();
        while let Some((found, next)) = self.page(id, range, PAGE).await? {
            all.extend(found);
            range = next;
        }
        Ok(all)
    }

    /// Some messages of a terminus, and the range of the others; `None` at its end.
    async fn page(
        &self,
        id: TerminusId,
        range: KeyRange,
        limit: usize,
    ) -> Result<Option<(Vec<Found>, KeyRange)>, StoreError> {
        // Before the store is read: what is let go meanwhile was on this list.
        let prefix = id.messages().start;
        let taken = self.shelf.taken(&range.start, &prefix);
        let rows = self.shelf.store.scan(range.clone(), limit).await?;
        let Some((last, _)) = rows.last() else {
            return Ok(None);
        };
        let rest = range.after(last);
        let mut found = Vec::new();
        for (key, value) in rows {
            if taken.contains(&key) {
                continue;
            }
            match (rows::number(&key), rows::open::<MessageRow>(&key, &value)) {
                (Some(number), Ok(mut message)) => {
                    let subject = message.subject.take();
                    let place = (message.listener.clone(), message.address.clone());
                    let attempts = (message.failed, message.returns);
                    let bytes = value.len() as u64;
                    match message.into_envelope() {
                        Some(envelope) => found.push(Found {
                            number,
                            row: self.shelf.take(key, Arc::new(place), bytes),
                            envelope,
                            subject,
                            attempts,
                        }),
                        None => self.set_aside(key, value),
                    }
                }
                (_, Err(error @ StoreError::Version { .. })) => return Err(error),
                _ => self.set_aside(key, value),
            }
        }
        Ok(Some((found, rest)))
    }

    /// The next link that left messages for the readers of an address. Waits for one.
    ///
    /// # Cancel safety
    /// Safe.
    pub(crate) async fn heirless(self: &Arc<Self>, listener: &str, address: &str) -> Heirloom {
        let place: Place = (listener.into(), address.into());
        let mut ended = self.ended.subscribe();
        loop {
            let next = {
                let mut known = self.lock();
                let left = known.heirless.get_mut(&place);
                left.and_then(VecDeque::pop_front)
            };
            if let Some(id) = next {
                return Heirloom {
                    termini: Arc::clone(self),
                    place,
                    id,
                    range: id.messages(),
                    is_over: false,
                };
            }
            // The sender lives in `self`, so the wait cannot fail.
            let _: Result<(), watch::error::RecvError> = ended.changed().await;
        }
    }

    /// The next message of a link that is over; `None` after the last one.
    pub(crate) async fn inherit(&self, of: &mut Heirloom) -> Result<Option<Found>, StoreError> {
        while let Some((mut found, next)) = self.page(of.id, of.range.clone(), 1).await? {
            of.range = next;
            if let Some(found) = found.pop() {
                return Ok(Some(found));
            }
        }
        of.is_over = true;
        Ok(None)
    }

    /// The links that are kept.
    #[must_use]
    pub fn links(&self) -> Vec<KeptLink> {
        let known = self.lock();
        let links = known.links.values().map(|it| {
            let (messages, bytes) = self.shelf.counted(it.row.id);
            KeptLink {
                number: it.number,
                listener: it.row.listener.clone(),
                principal: it.row.principal.clone(),
                container_id: it.row.container_id.clone(),
                name: it.row.name.clone(),
                address: it.row.address.clone(),
                is_attached: it.is_attached,
                messages,
                bytes,
            }
        });
        links.collect()
    }

    /// Ends the links of a container-id whose clients are away, and says how many there were. Their messages go to the next client.
    pub fn end(&self, container_id: &str) -> usize {
        self.end_those(|it| !it.is_attached && *it.row.container_id == *container_id)
    }

    /// The same for the one link that [`links`](Self::links) shows with this number.
    pub fn end_one(&self, number: u64) -> usize {
        self.end_those(|it| !it.is_attached && it.number == number)
    }

    /// Ends a link whose client said so before it had it, unless somebody has it now.
    pub(crate) fn end_link(&self, key: &LinkKey) {
        let mut known = self.lock();
        let is_away = known.links.get(key).is_some_and(|it| !it.is_attached);
        if is_away {
            known.end(key);
            self.shelf.order(key.row(), None);
        }
        drop(known);
        if is_away {
            self.ended.send_replace(());
        }
    }

    fn end_those(&self, is_over: impl Fn(&Terminus) -> bool) -> usize {
        let mut known = self.lock();
        let links = known.links.iter();
        let over = links.filter(|(_, it)| is_over(it));
        let over: Vec<LinkKey> = over.map(|(key, _)| *key).collect();
        for key in &over {
            known.end(key);
            self.shelf.order(key.row(), None);
        }
        drop(known);
        self.ended.send_replace(());
        over.len()
    }

    /// Ends the links of a listener whose clients have nothing kept any more, by their principals: others get what was kept for them.
    pub(crate) fn give_up(&self, listener: &str, keeps: impl Fn(&str) -> bool) {
        self.end_those(|it| *it.row.listener == *listener && !keeps(&it.row.principal));
    }

    /// Writes what is to be written, and ends links whose time is over, until `over`.
    pub(crate) async fn keep(&self, over: CancellationToken) {
        loop {
            self.check_left();
            let next = self.check_time(Instant::now());
            match self.shelf.write_down().await {
                Wrote::Something => continue,
                Wrote::Nothing if over.is_cancelled() => return,
                Wrote::Nothing => {}
                // Once more at the end, and then whoever has the store next finds it as it is.
                Wrote::Failed if over.is_cancelled() => {
                    self.shelf.write_down().await;
                    return;
                }
                Wrote::Failed => {
                    sleep(RETRY).await;
                    continue;
                }
            }
            tokio::select! {
                () = self.shelf.orders.notified() => {}
                () = over.cancelled() => {}
                () = sleep_until(next) => {}
            }
        }
    }

    /// What somebody let go of is its link's again, or the next client's when there is none.
    fn check_left(&self) {
        let left = self.shelf.left();
        if left.is_empty() {
            return;
        }
        let mut known = self.lock();
        for (key, place) in left {
            if let Some(id) = TerminusId::from_row(&key)
                && !known.ids.contains(&id)
            {
                known.leave(Place::clone(&place), id);
            }
        }
        drop(known);
        self.ended.send_replace(());
    }

    /// Ends links whose time is over; says when the next one is.
    fn check_time(&self, now: Instant) -> Instant {
        let mut known = self.lock();
        while let Some((at, key)) = known.ends.first().copied() {
            if at > now {
                return at;
            }
            known.ends.remove(&(at, key));
            known.end(&key);
            self.shelf.order(key.row(), None);
            self.ended.send_replace(());
        }
        now + IDLE
    }
}

impl Known {
    /// The row of a link that is attached now, and whether it is a new one.
    fn attach(&mut self, asked: &Asked<'_>) -> Result<(TerminusRow, bool), Unkept> {
        if self.damaged.contains(&asked.key) {
            return Err(Unkept::Damaged);
        }
        if let Some(known) = self.links.get_mut(&asked.key)
            && *known.row.address == *asked.address
        {
            if let Some(at) = known.ends_at.take() {
                self.ends.remove(&(at, asked.key));
            }
            (known.row.life_secs, known.row.left_at) = (asked.life_secs, None);
            known.is_attached = true;
            return Ok((known.row.clone(), false));
        }
        if asked.goes_on {
            return Err(Unkept::Unknown);
        }
        // Another address under the old name: that link is over.
        self.end(&asked.key);
        let theirs = self.links.values().filter(|it| {
            *it.row.listener == *asked.listener && *it.row.principal == *asked.principal.as_str()
        });
        if theirs.count() >= asked.most {
            return Err(Unkept::TooMany);
        }
        let row = TerminusRow {
            id: TerminusId::random(),
            listener: asked.listener.into(),
            principal: asked.principal.as_str().into(),
            container_id: asked.container_id.into(),
            name: asked.name.into(),
            address: asked.address.into(),
            life_secs: asked.life_secs,
            left_at: None,
        };
        self.insert(asked.key, row.clone(), None, true);
        Ok((row, true))
    }

    fn insert(
        &mut self,
        link: LinkKey,
        row: TerminusRow,
        ends_at: Option<Instant>,
        is_attached: bool,
    ) {
        self.next += 1;
        self.ids.insert(row.id);
        let terminus = Terminus {
            row,
            ends_at,
            is_attached,
            number: self.next,
        };
        self.links.insert(link, terminus);
    }

    /// A link is over, and its messages are the next client's.
    fn end(&mut self, key: &LinkKey) {
        if let Some(Terminus { row, ends_at, .. }) = self.links.remove(key) {
            if let Some(at) = ends_at {
                self.ends.remove(&(at, *key));
            }
            self.ids.remove(&row.id);
            self.leave((row.listener, row.address), row.id);
        }
    }

    /// A terminus without a link may have messages for others.
    fn leave(&mut self, place: Place, id: TerminusId) {
        let left = self.heirless.entry(place).or_default();
        if !left.contains(&id) {
            left.push_back(id);
        }
    }
}

/// What a link left that is over.
#[derive(Debug)]
pub(crate) struct Heirloom {
    termini: Arc<Termini>,
    place: Place,
    id: TerminusId,
    range: KeyRange,
    is_over: bool,
}

impl Drop for Heirloom {
    /// What was not read to its end is there for whoever asks next.
    fn drop(&mut self) {
        if !self.is_over {
            let mut known = self.termini.lock();
            known.leave(self.place.clone(), self.id);
            drop(known);
            self.termini.ended.send_replace(());
        }
    }
}

/// A link that is attached. Dropped, it is away, and its client may come back.
#[derive(Debug)]
pub(crate) struct Lease {
    termini: Arc<Termini>,
    key: LinkKey,
    id: TerminusId,
    place: Arc<Place>,
    next: u64,
    is_over: bool,
}

impl Lease {
    /// Writes a message down, under the next number; it is safe when this resolves.
    pub(crate) fn put(
        &mut self,
        message: impl FnOnce((&str, &str)) -> MessageRow,
    ) -> (u64, BoxFuture<'static, Result<Row, StoreError>>) {
        let number = self.next;
        self.next += 1;
        let key = self.id.message(number);
        let (listener, address) = &*self.place;
        let value = rows::seal(&key, &message((&**listener, &**address)));
        let (shelf, place) = (Arc::clone(&self.termini.shelf), Arc::clone(&self.place));
        (number, Box::pin(shelf.put(key, value, place)))
    }

    /// Its client ended it.
    pub(crate) fn end(mut self) {
        self.is_over = true;
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        let termini = &self.termini;
        let mut known = termini.lock();
        let key = self.key.row();
        if self.is_over {
            known.end(&self.key);
            termini.shelf.order(key, None);
            drop(known);
            termini.ended.send_replace(());
        } else if let Some(terminus) = known.links.get_mut(&self.key) {
            terminus.is_attached = false;
            let Some(secs) = terminus.row.life_secs else {
                return;
            };
            let at = Instant::now() + Duration::from_secs(secs.into());
            terminus.ends_at = Some(at);
            terminus.row.left_at = Some(rows::now_millis());
            let value = rows::seal(&key, &terminus.row);
            known.ends.insert((at, self.key));
            termini.shelf.order(key, Some(value));
        }
    }
}
