//! What a link waits for before it is answered: whoever has it lets go, and the store gives what it kept for it. [amqp 8]

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::sync::Notify;
use tokio::time::timeout;
use weida_bridge::{BoxFuture, Principal};

use super::attach::{Granted, No};
use super::host::Host;
use super::kept::Unsettled;
use crate::amqp10::codec::{Attach, Condition, ErrorBody, Role};
use crate::amqp10::config::bare;
use crate::amqp10::metrics::{Refusal, RefusedOp};
use crate::amqp10::state::LinkId;
use crate::amqp10::termini::{Asked, Attachment, Found, Lease, LinkKey, Termini, Unkept};

/// The most durable links of one principal, unless the listener has more addresses.
const MAX_DURABLE_LINKS: usize = 64;

/// Links of one client that are being opened.
const MAX_OPENING: usize = 64;
/// Longest that one of them takes.
const PATIENCE: Duration = Duration::from_secs(10);

/// A link that is ours to answer.
#[derive(Debug, Default)]
pub(super) struct Opened {
    /// What the store has for it. Let go of before the attachment, so that the next one finds it as it was left.
    pub(super) kept: Option<(Lease, Vec<Found>)>,
    /// Nobody else has it; nothing for clients of whom nobody knows who they are.
    pub(super) attachment: Option<Arc<Attachment>>,
}

/// What a client asked for, and what came of it.
pub(super) struct Answer {
    pub(super) link: LinkId,
    pub(super) attach: Box<Attach>,
    pub(super) granted: Granted,
    pub(super) opened: Result<Opened, No>,
}

/// What outlives a link, and where.
#[derive(Debug)]
struct KeptAt {
    termini: Arc<Termini>,
    key: LinkKey,
}

impl KeptAt {
    /// Its client ended the link before it had it again.
    fn end(&self) {
        self.termini.end_link(&self.key);
    }
}

/// The links of one client: those that it waits for, and those that it has.
pub(super) struct Openings {
    /// Told when somebody else wants one.
    wanted: Arc<Notify>,
    opening: FuturesUnordered<BoxFuture<'static, (u64, Answer)>>,
    /// The last attach of each handle that is not answered.
    asked: BTreeMap<LinkId, (u64, Option<KeptAt>)>,
    /// Those that their clients ended before they were answered.
    ended: BTreeMap<u64, Option<KeptAt>>,
    next: u64,
    attachments: BTreeMap<LinkId, Arc<Attachment>>,
}

impl Openings {
    pub(super) fn new() -> Self {
        Self {
            wanted: Arc::new(Notify::new()),
            opening: FuturesUnordered::new(),
            asked: BTreeMap::new(),
            ended: BTreeMap::new(),
            next: 0,
            attachments: BTreeMap::new(),
        }
    }

    /// Opens a link that was granted. The answer is there now, or comes out of [`next`](Self::next).
    pub(super) fn open(
        &mut self,
        (link, attach, granted): (LinkId, Box<Attach>, Granted),
        host: &Arc<Host>,
        (principal, container_id): (&Principal, &str),
        from: SocketAddr,
    ) -> Option<Answer> {
        let asks = Asks {
            host: Arc::clone(host),
            principal: principal.clone(),
            container_id: container_id.into(),
            name: attach.name.clone(),
            role: attach.role,
            keep: granted.keep().map(|(address, life_secs)| Keep {
                address: bare(address).into(),
                life_secs,
                goes_on: attach.unsettled.is_some(),
            }),
            wanted: Arc::clone(&self.wanted),
            from,
        };
        let kept_at = asks.kept_at();
        let mut opened = Box::pin(async move {
            let opened = timeout(PATIENCE, asks.open()).await;
            opened.unwrap_or_else(|_elapsed| {
                Err(busy("timed out attaching the link; try again later"))
            })
        });
        // Mostly there is nothing to wait for.
        if let Some(opened) = (&mut opened).now_or_never() {
            return Some(self.answer(Answer {
                link,
                attach,
                granted,
                opened,
            }));
        }
        if self.opening.len() >= MAX_OPENING {
            let opened = Err(busy(
                "too many attach requests in progress; try again later",
            ));
            return Some(Answer {
                link,
                attach,
                granted,
                opened,
            });
        }
        self.next += 1;
        let number = self.next;
        self.asked.insert(link, (number, kept_at));
        self.opening.push(Box::pin(async move {
            let opened = opened.await;
            let answer = Answer {
                link,
                attach,
                granted,
                opened,
            };
            (number, answer)
        }));
        None
    }

    fn answer(&mut self, answer: Answer) -> Answer {
        if let Ok(Opened {
            attachment: Some(attachment),
            ..
        }) = &answer.opened
        {
            let attachment = Arc::clone(attachment);
            if attachment.wanted_by().is_some() {
                // Somebody asked for it while it was being opened, when nobody looked here.
                self.wanted.notify_one();
            }
            self.attachments.insert(answer.link, attachment);
        }
        answer
    }

    /// The next link that can be answered; nothing when one of ours is [wanted](Self::taken_over).
    ///
    /// # Cancel safety
    /// Safe.
    pub(super) async fn next(&mut self) -> Option<Answer> {
        loop {
            tokio::select! {
                () = self.wanted.notified() => return None,
                Some((number, answer)) = self.opening.next(), if !self.opening.is_empty() => {
                    // Its client may have given it up, and asked for another one under its handle.
                    if self.asked.get(&answer.link).is_some_and(|(it, _)| *it == number) {
                        self.asked.remove(&answer.link);
                        return Some(self.answer(answer));
                    }
                    let Some(kept_at) = self.ended.remove(&number) else {
                        continue;
                    };
                    if let Ok(Opened { kept: Some((lease, found)), .. }) = answer.opened {
                        drop(found);
                        lease.end();
                    } else if let Some(kept_at) = kept_at {
                        kept_at.end();
                    }
                }
            }
        }
    }

    /// Links that somebody else wants, and who.
    pub(super) fn taken_over(&self) -> Vec<(LinkId, SocketAddr)> {
        let links = self.attachments.iter();
        links
            .filter_map(|(link, it)| Some((*link, it.wanted_by()?)))
            .collect()
    }

    /// A link is gone, or nobody waits for it; `ended`: its client wants nothing of it any more.
    pub(super) fn close(&mut self, link: LinkId, ended: bool) {
        if let Some((number, kept_at)) = self.asked.remove(&link)
            && ended
        {
            self.ended.insert(number, kept_at);
        }
        self.attachments.remove(&link);
    }

    /// All of them.
    pub(super) fn end(&mut self) {
        self.asked.clear();
        self.attachments.clear();
        self.opening.clear();
        // Nobody has them now, so their ends are not lost with the connection.
        let ended = std::mem::take(&mut self.ended);
        ended.into_values().flatten().for_each(|it| it.end());
    }
}

/// Who asks for a link.
struct Asks {
    host: Arc<Host>,
    principal: Principal,
    container_id: Box<str>,
    name: Box<str>,
    role: Role,
    keep: Option<Keep>,
    wanted: Arc<Notify>,
    from: SocketAddr,
}

/// A link that is to outlive its connection.
struct Keep {
    address: Box<str>,
    life_secs: Option<u32>,
    goes_on: bool,
}

impl Asks {
    fn key(&self) -> LinkKey {
        LinkKey::of(
            &self.host.config.name,
            &self.principal,
            &self.container_id,
            &self.name,
            self.role,
        )
    }

    /// Where an earlier life of the link may have left something.
    fn kept_at(&self) -> Option<KeptAt> {
        let outlives = self.keep.is_some() && self.host.knows(self.principal.as_str());
        let termini = self.host.termini.as_ref().filter(|_| outlives)?;
        Some(KeptAt {
            termini: Arc::clone(termini),
            key: self.key(),
        })
    }

    async fn open(self) -> Result<Opened, No> {
        let host = &self.host;
        // Whoever proved nothing is a stranger to everybody, whatever it calls itself. [weida S8-34]
        if !host.knows(self.principal.as_str()) {
            return Ok(Opened::default());
        }
        let listener = &host.config.name;
        let key = self.key();
        let attachment = host.attachments.take(key, &self.wanted, self.from).await;
        let attachment = Some(Arc::new(attachment));
        let (Some(keep), Some(termini)) = (&self.keep, &host.termini) else {
            let kept = None;
            return Ok(Opened { kept, attachment });
        };
        let asked = Asked {
            key,
            listener,
            principal: &self.principal,
            container_id: &self.container_id,
            name: &self.name,
            address: &keep.address,
            life_secs: keep.life_secs,
            goes_on: keep.goes_on,
            most: MAX_DURABLE_LINKS.max(host.outlets.len()),
        };
        let kept = Some(termini.open(asked).await.map_err(no)?);
        Ok(Opened { kept, attachment })
    }
}

/// What a client is told whose link has to wait.
fn busy(text: &str) -> No {
    No {
        op: RefusedOp::Subscribe,
        why: Refusal::Limit,
        error: ErrorBody::new(Condition::ResourceLimitExceeded, text),
    }
}

/// Why a link is not kept, as its client hears it.
fn no(unkept: Unkept) -> No {
    let (why, error) = match unkept {
        Unkept::Unknown => {
            let text = "cannot resume the link: no stored terminus exists";
            let error = ErrorBody::new(Condition::NotFound, text);
            (Refusal::Unsupported, error)
        }
        Unkept::Damaged => {
            let text = "the stored state of this link is unreadable";
            let error = ErrorBody::new(Condition::InternalError, text);
            (Refusal::Unsupported, error)
        }
        Unkept::TooMany => {
            let text = "too many durable links for this user";
            let error = ErrorBody::new(Condition::ResourceLimitExceeded, text);
            (Refusal::Limit, error)
        }
        Unkept::Store(error) => (Refusal::Limit, Unsettled::refused(&error)),
    };
    No {
        op: RefusedOp::Subscribe,
        why,
        error,
    }
}
