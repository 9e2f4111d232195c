//! Divides a listener's memory for bodies among its clients.
//!
//! One client may use most of it, but not all. When it is short, an upload gives way if it has
//! stalled, or if its client has more than the client that needs the memory. Bodies also count
//! against the account of their login, which all listeners share.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use weida_engine::Principal;
use weida_engine::access::account::{Account, Charge, Claim, Priority, Resource};
use weida_engine::access::auth::address_group;

/// The time without a byte after which an upload gives way to any other.
const STALL: Duration = Duration::from_secs(2);

/// A principal, with its address if it is anonymous.
type Owner = (Principal, Option<IpAddr>);

/// The memory for the bodies of one listener.
#[derive(Debug)]
pub(super) struct BodyMemory {
    limit: usize,
    /// The most bytes of one owner. A body that waits for its route cannot give way.
    share: usize,
    state: Mutex<State>,
}

/// The listener's session limit bounds the tables.
#[derive(Debug, Default)]
struct State {
    next: u64,
    used: usize,
    by_owner: HashMap<Owner, usize>,
    bodies: HashMap<u64, Body>,
}

#[derive(Debug)]
struct Body {
    owner: Owner,
    bytes: Charge,
    /// When the last bytes arrived, or `None` once the body is complete.
    progress: Option<Instant>,
    evicted: CancellationToken,
}

/// A guard that counts one body.
#[derive(Debug)]
pub(super) struct BodyReservation<'a> {
    memory: &'a BodyMemory,
    number: u64,
    /// Cancelled when the upload must end, because another one has taken its memory.
    pub(super) evicted: CancellationToken,
}

impl BodyMemory {
    /// `limit` must be at least twice `max_body_bytes`.
    pub(super) fn new(limit: usize, max_body_bytes: usize) -> Self {
        Self {
            limit,
            share: limit - max_body_bytes.max(limit / 4),
            state: Mutex::default(),
        }
    }

    /// Starts to count a body, with no bytes.
    pub(super) fn reserve(&self, account: &Arc<Account>, address: IpAddr) -> BodyReservation<'_> {
        let principal = account.login().clone();
        let address = (principal.is_anonymous()).then(|| address_group(Some(address)));
        let mut state = self.state.lock();
        let evicted = CancellationToken::new();
        state.next += 1;
        let number = state.next;
        let body = Body {
            owner: (principal, address),
            bytes: account.charge(Resource::Memory, 0),
            progress: None,
            evicted: evicted.clone(),
        };
        state.bodies.insert(number, body);
        BodyReservation {
            memory: self,
            number,
            evicted,
        }
    }
}

impl BodyReservation<'_> {
    /// Adds `bytes`, and evicts other uploads if necessary. Returns `None` if there is no room.
    pub(super) fn grow(&self, bytes: usize, now: Instant) -> Option<()> {
        let memory = self.memory;
        let mut state = self.memory.state.lock();
        let owner = state.bodies.get(&self.number)?.owner.clone();
        loop {
            let needed = state.used_by(&owner) + bytes;
            let charge = &state.bodies.get(&self.number)?.bytes;
            // A single body must be able to reach the listener's `max_message_bytes`.
            let is_only_body = state.used_by(&owner) == charge.amount();
            let fits_account = is_only_body
                || charge
                    .account()
                    .admit_memory(Claim::Upload, bytes, Priority::Normal);
            let exceeds_share = needed > memory.share || !fits_account;
            if !exceeds_share && state.used + bytes <= memory.limit {
                break;
            }
            let candidates = state.bodies.iter().filter_map(|(number, body)| {
                let used = state.used_by(&body.owner);
                let idle = now - body.progress?;
                let helps = *number != self.number && (!exceeds_share || body.owner == owner);
                (helps && (idle >= STALL || used > needed)).then_some((used, idle, *number))
            });
            let (.., victim) = candidates.max()?;
            state.remove(victim)?.evicted.cancel();
        }
        let body = state.bodies.get_mut(&self.number)?;
        body.bytes.set(body.bytes.amount() + bytes);
        body.progress = Some(now);
        state.used += bytes;
        *state.by_owner.entry(owner).or_default() += bytes;
        Some(())
    }

    /// Protects the complete body from eviction. Returns `None` if it is too late.
    pub(super) fn complete(&self) -> Option<()> {
        let mut state = self.memory.state.lock();
        state.bodies.get_mut(&self.number)?.progress = None;
        Some(())
    }
}

impl Drop for BodyReservation<'_> {
    fn drop(&mut self) {
        self.memory.state.lock().remove(self.number);
    }
}

impl State {
    fn used_by(&self, owner: &Owner) -> usize {
        self.by_owner.get(owner).copied().unwrap_or(0)
    }

    fn remove(&mut self, number: u64) -> Option<Body> {
        let body = self.bodies.remove(&number)?;
        let bytes = body.bytes.amount();
        self.used -= bytes;
        match self.by_owner.get_mut(&body.owner) {
            Some(used) if *used > bytes => *used -= bytes,
            _ => drop(self.by_owner.remove(&body.owner)),
        }
        Some(body)
    }
}

#[cfg(test)]
mod tests {
    use weida_engine::access::account::Accounts;

    use super::*;

    #[test]
    fn bodies_of_one_login_share_its_account_across_listeners() {
        const MIB: usize = 1 << 20;
        let accounts = Arc::<Accounts>::default();
        accounts.set_max_memory(16 * MIB);
        let listeners = [(); 2].map(|()| BodyMemory::new(64 * MIB, MIB));
        let now = Instant::now();
        let fill = |user| {
            let account = accounts.get(&Principal::user(user));
            Vec::from_iter(listeners.iter().cycle().map_while(|memory| {
                let body = memory.reserve(&account, [192, 0, 2, 1].into());
                body.grow(MIB, now).map(|()| body)
            }))
        };
        let ann = fill("ann");
        assert_eq!((ann.len(), fill("bob").len()), (8, 4));
        drop(ann);
        assert_eq!(fill("bob").len(), 8);
    }

    #[test]
    fn largest_client_and_stalled_uploads_give_way_but_complete_bodies_do_not() {
        let memory = BodyMemory::new(100, 25);
        let now = Instant::now();
        let upload = |user, now| {
            let account = Arc::<Accounts>::default().get(&Principal::user(user));
            let body = memory.reserve(&account, [192, 0, 2, 1].into());
            body.grow(25, now).map(|()| body)
        };
        let ann = [(); 3].map(|()| upload("ann", now).unwrap());
        let evicted = || ann.iter().filter(|ann| ann.evicted.is_cancelled()).count();
        assert!(upload("ann", now).is_none(), "a quarter is for others");
        ann[0].complete().unwrap();
        let others = ["bob", "eve"].map(|user| upload(user, now).unwrap());
        assert_eq!(evicted(), 1);
        assert!(upload("bob", now).is_none(), "ann would have less than bob");
        let later = upload("bob", now + STALL).unwrap();
        assert_eq!(evicted(), 2);
        assert!(ann[0].complete().is_some() && ann[1].complete().is_none());
        drop((ann, others, later));
        let state = memory.state.lock();
        assert!(state.used == 0 && state.by_owner.is_empty() && state.bodies.is_empty());
    }
}
