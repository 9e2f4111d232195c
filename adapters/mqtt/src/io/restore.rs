//! Sessions of an earlier run of the process, back in router and table before anybody may connect. [mqtt 12.1]

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use tracing::{info, warn};
use weida_bridge::{Principal, SessionKey};

use super::host::Host;
use super::intake::Intakes;
use crate::acl::{Access, SubscribeVerdict};
use crate::auth::Accepted;
use crate::codec::{Publish, SubscriptionId, TopicFilter, TopicName};
use crate::router::{Subscription, give_back};
use crate::session::{Attachment, Content, DueWill, Entry, Estate, NEVER, Session};
use crate::store::keys::{Lane, StoredKey};
use crate::store::rows::{FilterRow, PublisherRow, WillRow};
use crate::store::{Loaded, Retained, StoredSession, forget_copy, group_hash};

/// Wills wait at least so long after a start: a fleet that returns is no fleet that is gone. [mqtt 7]
const GRACE: Duration = Duration::from_secs(30);

/// Puts back what the store had.
///
/// `clock` gives the moment of a time in milliseconds since 1970.
pub(crate) fn restore<I: Intakes>(
    hosts: &[Arc<Host<I>>],
    left: Loaded,
    clock: &dyn Fn(u64) -> Instant,
) {
    let Loaded {
        sessions,
        brokers: _,
        mut lines,
        mut retained,
        strays,
    } = left;
    let (mut homeless, mut revoked) = (0, Revoked::default());
    let mut shared: Vec<Vec<Sharer>> = hosts.iter().map(|_| Vec::new()).collect();
    for session in sessions {
        let keeps =
            |host: &Arc<Host<I>>| *host.group == *session.row.group && host.keeps_sessions();
        if let Some(at) = hosts.iter().position(keeps) {
            shared[at].extend(hosts[at].restore(session, clock, &mut revoked));
        } else if let Some(host) = hosts.first()
            && is_over(&session, clock)
        {
            session.forget(&**host.sessions.journal());
        } else {
            homeless += 1;
        }
    }
    if homeless > 0 {
        warn!(
            sessions = homeless,
            "no persistent listener matches some stored sessions, keeping them until they expire"
        );
    }
    for (host, sharers) in hosts.iter().zip(shared) {
        host.router.restore_lines(&mut lines);
        let groups = host.router.stored_shares();
        for (session, shares) in sharers {
            let unsent = session
                .outbound()
                .belong(|copy| groups.get(shares.get(&copy.seq)?).cloned());
            give_back(unsent);
        }
        let retained = retained.remove(&group_hash(&host.group));
        revoked.retained += host.restore_retained(retained.into_iter().flatten());
    }
    if revoked != Revoked::default() {
        let Revoked {
            subscriptions,
            messages,
            retained,
        } = revoked;
        info!(
            subscriptions,
            messages,
            retained,
            "removed stored subscriptions and messages that the ACL no longer allows"
        );
    }
    // Shared subscriptions without a member.
    if let Some(host) = hosts.first() {
        let journal = host.sessions.journal();
        for (key, line) in lines {
            for (number, message) in line {
                journal.finished((Lane::Shared(key), number), Content::Of(message));
            }
        }
        let remembered = hosts.iter().any(|host| host.remembers_repeats());
        for (key, ids) in strays {
            if remembered {
                host.sessions.strays().leave(key, ids);
            } else {
                host.sessions.strays().forget(key, ids);
            }
        }
    }
}

/// A session with the shared subscriptions that its copies came from, by their number.
type Sharer = (Arc<Session>, HashMap<u64, StoredKey>);

/// What grants took since the last run.
#[derive(Debug, Default, PartialEq, Eq)]
struct Revoked {
    subscriptions: usize,
    messages: usize,
    retained: usize,
}

/// Whether the time of a session without its client has passed.
fn is_over(session: &StoredSession, clock: &dyn Fn(u64) -> Instant) -> bool {
    let expiry = u64::from(session.row.expiry_secs) * 1000;
    session.row.expiry_secs != NEVER
        && clock(session.left_at.saturating_add(expiry)) <= Instant::now()
}

impl<I: Intakes> Host<I> {
    /// Puts one session back, without what is not granted any more.
    fn restore(
        self: &Arc<Self>,
        mut stored: StoredSession,
        clock: &dyn Fn(u64) -> Instant,
        revoked: &mut Revoked,
    ) -> Option<Sharer> {
        let journal = self.sessions.journal();
        let row = &stored.row;
        let login = principal(&row.principal).map(|principal| Accepted {
            principal,
            also: row.also.iter().map(|it| (**it).into()).collect(),
            user: row.user.as_deref().map(Into::into),
        });
        let Some(login) = login else {
            stored.forget(&**journal);
            return None;
        };
        let expiry_secs = self.session_expiry(row.expiry_secs, &login.principal);
        if expiry_secs == 0 {
            // Sessions like this one end with their connections now.
            stored.forget(&**journal);
            return None;
        }
        let client_id: Arc<str> = (*row.client_id).into();
        let tenant = self.config.tenant();
        let access = Access::decide(&self.grants, &self.name, tenant, &login, &client_id);
        let key = SessionKey::new(
            Arc::clone(&self.group),
            login.principal.clone(),
            Arc::clone(&client_id),
        );
        let session = self.sessions.session(
            &self.table_key(&login.principal, &client_id),
            &key,
            &self.home(&login.principal),
            Some(Lane::Session(stored.key)),
        );
        // Whoever lost every grant may still come and be refused; nothing reaches its session.
        let link = self.link(login, access.unwrap_or_default(), &client_id, None);
        stored.copies.retain(|(entry, received)| {
            let Entry::Here(copy) = entry else {
                // Judged when it is read.
                return true;
            };
            // What the client has already is only finished.
            let granted = *received || link.access.may_be_sent(copy.message.topic());
            if !granted {
                forget_copy(&**journal, copy, false);
                revoked.messages += 1;
            }
            granted
        });
        let window = self.terms.max_inflight_out.into();
        session.outbound().restore(stored.copies, row.sent, window);
        session.received().restore(stored.received);
        let owner = Attachment::new(Arc::new(session), &link);
        revoked.subscriptions += self.restore_filters(&owner, stored.filters);
        let estate = Estate {
            expiry_secs,
            ..Estate::default()
        };
        let ends_at = estate
            .expiry()
            .map(|expiry| clock(stored.left_at.saturating_add(millis(expiry))));
        let will = stored.will.and_then(|will| {
            let delay = Duration::from_secs(will.delay_secs.min(expiry_secs).into());
            // Whoever was connected when the process was cut is gone since now, as far as anybody can know.
            let due = match row.left_at {
                Some(left_at) => clock(left_at.saturating_add(millis(delay))),
                None => Instant::now() + delay,
            };
            let will = DueWill::new(Arc::clone(&owner), publication(will)?);
            Some((due.max(Instant::now() + GRACE), will))
        });
        let session = Arc::clone(owner.session());
        self.sessions.restore(Arc::clone(&session), ends_at, will);
        Some((session, stored.shares))
    }

    /// Puts retained messages back; how many of them their publishers may not retain any more.
    fn restore_retained(&self, messages: impl Iterator<Item = Retained>) -> usize {
        let (mut revoked, mut homeless) = (0, 0);
        for (message, publisher) in messages {
            let judged = publisher.filter(|_| self.config.options.mqtt.check_retain_source);
            if judged.is_some_and(|publisher| !self.may_still_retain(&publisher, message.topic())) {
                self.router.retained().forget(message.topic());
                revoked += 1;
            } else if !self.router.retained().restore(&message) {
                homeless += 1;
            }
        }
        if homeless > 0 {
            warn!(
                messages = homeless,
                "retained message limit reached, some stored messages were not restored"
            );
        }
        revoked
    }

    fn may_still_retain(&self, publisher: &PublisherRow<'_>, topic: &TopicName) -> bool {
        let Some(principal) = principal(&publisher.principal) else {
            return false;
        };
        let login = Accepted {
            principal,
            also: publisher.also.iter().map(|it| (**it).into()).collect(),
            user: publisher.user.as_deref().map(Into::into),
        };
        let tenant = self.config.tenant();
        let (listener, client_id) = (&*publisher.listener, &*publisher.client_id);
        Access::decide(&self.grants, listener, tenant, &login, client_id).is_ok_and(|access| {
            (access.may_publish(topic) || access.may_will(topic)) && access.may_retain(topic)
        })
    }

    fn restore_filters(&self, owner: &Attachment, filters: Vec<FilterRow>) -> usize {
        let session: &Arc<Session> = owner.session();
        let mut revoked = 0;
        for row in filters {
            let (Ok(filter), Some(options)) = (TopicFilter::parse(&row.filter), row.options())
            else {
                continue;
            };
            let verdict = owner.access().subscribe(&filter);
            if verdict == SubscribeVerdict::Refused {
                session.keeper().unsubscribed(filter.as_bytes());
                revoked += 1;
                continue;
            }
            let subscription = Subscription {
                session: Arc::clone(session),
                options,
                id: row.id.and_then(SubscriptionId::new),
                filtered: verdict == SubscribeVerdict::Filtered,
            };
            // It was there before: a bound that is smaller now does not take it.
            if self
                .router
                .subscribe(&filter, subscription, usize::MAX)
                .is_ok()
            {
                session.subscriptions().insert(&filter);
            }
        }
        revoked
    }
}

fn publication(row: WillRow<'_>) -> Option<Publish> {
    let (mut will, _) = row.message.into_publish()?;
    will.properties.message.message_expiry_secs = row.lifetime_secs;
    Some(will)
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// The principal that grants spell so.
fn principal(text: &str) -> Option<Principal> {
    let principal = match text.split_once(':') {
        None => Principal::anonymous(),
        Some(("user", name)) => Principal::user(name),
        Some(("uid", uid)) => Principal::uid(uid.parse().ok()?),
        Some(("cert", hex)) => {
            let mut sha256 = [0; 32];
            for (at, byte) in sha256.iter_mut().enumerate() {
                *byte = u8::from_str_radix(hex.get(2 * at..2 * at + 2)?, 16).ok()?;
            }
            Principal::certificate(&sha256)
        }
        Some(_) => return None,
    };
    (principal.as_str() == text).then_some(principal)
}
