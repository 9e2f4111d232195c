//! Tests of the division of the store, with a model of parties that grow, leave and return.

use std::collections::{HashMap, VecDeque};

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;

const CAPACITY: u64 = 1_000_000;
const PAYLOAD_BYTES: u64 = 5000;
const HOUR: Duration = Duration::from_hours(1);

const fn space(bytes: u64) -> StoreSpace {
    StoreSpace {
        bytes,
        max_bytes: CAPACITY,
        available_disk_bytes: u64::MAX,
    }
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Kind {
    Spool,
    Unacknowledged,
    Session(Owner),
}

#[derive(Debug)]
struct Member {
    kind: Kind,
    /// Sessions with the same topic share their payloads.
    topic: usize,
    absent_for: Option<Duration>,
    payloads: VecDeque<u64>,
}

impl Member {
    fn held(&self) -> u64 {
        self.payloads.len() as u64 * PAYLOAD_BYTES
    }

    fn absentee(&self) -> Option<Absentee> {
        let Kind::Session(owner) = self.kind else {
            return None;
        };
        Some(Absentee {
            owner,
            absent_for: self.absent_for?,
            held: self.held(),
            gain: self.held(),
        })
    }
}

#[derive(Debug, Default)]
struct Model {
    members: Vec<Member>,
    /// The members that have a copy of each stored payload.
    copies: HashMap<u64, Vec<usize>>,
    last_payload: u64,
    deletions: usize,
    shortenings: usize,
}

impl Model {
    fn space(&self) -> StoreSpace {
        space(self.copies.len() as u64 * PAYLOAD_BYTES)
    }

    fn held_by(&self, kind: Kind) -> u64 {
        let members = self.members.iter().filter(|member| member.kind == kind);
        members.map(Member::held).sum()
    }

    fn claim(&self, index: usize) -> Claim {
        let member = &self.members[index];
        let held = member.held();
        let together = self.held_by(member.kind);
        let party = match member.kind {
            Kind::Spool => Party::Backlog { held },
            Kind::Unacknowledged => Party::Unacknowledged { held, together },
            Kind::Session(_) => Party::Session {
                held: held + PAYLOAD_BYTES,
                login: together,
                is_essential: false,
            },
        };
        let absent_for = member.absent_for.unwrap_or_default();
        Claim { party, absent_for }
    }

    fn drop_oldest(&mut self, index: usize, count: u64) {
        for _ in 0..count {
            let Some(payload) = self.members[index].payloads.pop_front() else {
                return;
            };
            let copies = self.copies.get_mut(&payload).unwrap();
            copies.retain(|holder| *holder != index);
            if copies.is_empty() {
                self.copies.remove(&payload);
            }
        }
    }

    fn publish(&mut self, topic: usize) {
        self.last_payload += 1;
        for index in 0..self.members.len() {
            let member = &self.members[index];
            let is_reading = matches!(member.kind, Kind::Session(_)) && member.absent_for.is_none();
            if member.topic != topic || is_reading {
                continue;
            }
            self.evict_for(index);
            let space = self.space();
            let fits = space.share_of(self.claim(index).party) >= PAYLOAD_BYTES;
            if !fits {
                self.assert_nothing_is_evictable(index);
                continue;
            }
            self.members[index].payloads.push_back(self.last_payload);
            self.copies
                .entry(self.last_payload)
                .or_default()
                .push(index);
            let free = self.space().free();
            let member = &self.members[index];
            if member.kind == Kind::Unacknowledged {
                assert!(self.held_by(member.kind) <= free, "more than half");
            } else {
                assert!(free >= member.held().min(space.margin()), "took too much");
            }
        }
    }

    /// Returns the absentees that may lose to a member by their index, with what they can free.
    fn absentees(&self, asker: usize) -> (Vec<usize>, Vec<Absentee>) {
        let claim = self.claim(asker);
        let may_lose = |one: Absentee| one.may_lose_to(claim.absent_for);
        let all = self.with_gains(may_lose);
        if all.1.iter().map(|one| one.gain).sum::<u64>() > claim.party.held() {
            return all;
        }
        self.with_gains(|one| may_lose(one) && one.may_be_deleted())
    }

    fn with_gains(&self, is_loser: impl Fn(Absentee) -> bool) -> (Vec<usize>, Vec<Absentee>) {
        let all = Vec::from_iter(self.members.iter().map(Member::absentee));
        let may_lose = |index: &usize| all[*index].is_some_and(&is_loser);
        let gain_of = |payload: &u64| {
            let holders = &self.copies[payload];
            let is_freed = holders.iter().all(may_lose);
            is_freed.then(|| PAYLOAD_BYTES / holders.len() as u64)
        };
        let with_gain = |index: usize| {
            let mut absentee = all[index]?;
            absentee.gain = self.members[index]
                .payloads
                .iter()
                .filter_map(gain_of)
                .sum();
            Some((index, absentee))
        };
        (0..all.len())
            .filter(may_lose)
            .filter_map(with_gain)
            .unzip()
    }

    /// Checks that a member is refused only when no absentee has anything left to give.
    fn assert_nothing_is_evictable(&self, asker: usize) {
        let claim = self.claim(asker);
        let space = self.space();
        // A route claims nothing before its first row.
        if claim.party.held() == 0 || space.free() == 0 {
            return;
        }
        let (_, absentees) = self.absentees(asker);
        let gain = |is_deleted| {
            let group = absentees
                .iter()
                .filter(|one| one.may_be_deleted() == is_deleted);
            group.map(|one| one.gain).sum::<u64>()
        };
        assert!(gain(true) < space.min_gain(), "a long absence was spared");
        assert!(gain(false) <= claim.party.held().max(space.min_gain()));
    }

    /// Evicts until nothing more gives way to a member, and checks each step and the member's gain.
    fn evict_for(&mut self, asker: usize) {
        let stored = self.space().bytes;
        let losses = self.deletions + self.shortenings;
        while let Some(need) = self.space().need(self.claim(asker)) {
            let (indices, absentees) = self.absentees(asker);
            let evictions = evictions(need, &absentees);
            if evictions.is_empty() {
                break;
            }
            let is_spared = |index: &usize| {
                absentees[*index].gain > 0 && evictions.iter().all(|(victim, _)| victim != index)
            };
            let spared = (0..absentees.len()).filter(is_spared);
            let spared = Vec::from_iter(spared.map(|index| absentees[index]));
            for &(index, eviction) in &evictions {
                let victim = absentees[index];
                assert!(victim.absent_for > need.absent_for);
                match eviction {
                    Eviction::Delete => {
                        assert!(victim.absent_for >= LONG_ABSENCE);
                        assert!(spared.iter().all(|one| one.absent_for <= victim.absent_for));
                        self.deletions += 1;
                        self.drop_oldest(indices[index], victim.held / PAYLOAD_BYTES);
                    }
                    Eviction::DropOldest(bytes) => {
                        assert_eq!(victim.owner, Owner::Anonymous);
                        assert!(absentees.iter().map(|one| one.gain).sum::<u64>() > need.held);
                        for one in &spared {
                            assert!(
                                one.absent_for < LONG_ABSENCE && one.held <= victim.held - bytes
                            );
                        }
                        self.shortenings += 1;
                        self.drop_oldest(indices[index], bytes.div_ceil(PAYLOAD_BYTES));
                    }
                }
            }
        }
        let is_short = self.space().need(self.claim(asker)).is_some();
        if self.deletions + self.shortenings > losses && is_short {
            assert!(self.space().bytes < stored, "a loss without a gain");
        }
    }
}

#[test]
fn parties_that_grow_leave_and_return_keep_the_rules() {
    const KINDS: [Kind; 5] = [
        Kind::Spool,
        Kind::Unacknowledged,
        Kind::Session(Owner::Anonymous),
        Kind::Session(Owner::Anonymous),
        Kind::Session(Owner::Login),
    ];
    let mut model = Model::default();
    for seed in 0..20 {
        let mut random = StdRng::seed_from_u64(seed);
        model.copies.clear();
        let members = if seed % 4 == 0 { 40 } else { 8 };
        model.members = Vec::from_iter((0..members).map(|index| {
            // The further members are routes.
            let kinds = if index < 8 { KINDS.len() } else { 2 };
            let kind = KINDS[random.random_range(0..kinds)];
            let is_session = matches!(kind, Kind::Session(_));
            Member {
                kind,
                topic: if is_session { index % 3 } else { 3 + index },
                absent_for: is_session.then_some(Duration::ZERO),
                payloads: VecDeque::new(),
            }
        }));
        for _ in 0..100 {
            let index = random.random_range(0..model.members.len());
            match random.random_range(0..8) {
                0 => {
                    model.members[index].absent_for = None;
                    model.drop_oldest(index, CAPACITY);
                }
                1 | 2 if matches!(model.members[index].kind, Kind::Session(_)) => {
                    model.members[index].absent_for.get_or_insert_default();
                }
                _ => {
                    let topic = model.members[index].topic;
                    for _ in 0..random.random_range(1..40) {
                        model.publish(topic);
                    }
                }
            }
            let elapsed = HOUR * random.random_range(0..8);
            let members = model.members.iter_mut();
            for absence in members.filter_map(|member| member.absent_for.as_mut()) {
                *absence += elapsed;
            }
        }
    }
    assert!(model.deletions > 0 && model.shortenings > 0);
}

/// Returns the bytes that anonymous sessions lose to a spool. Each has a size and a gain.
fn losses(space: StoreSpace, spool_bytes: u64, sessions: &[(u64, u64)]) -> Vec<u64> {
    let absentees = Vec::from_iter(sessions.iter().map(|&(held, gain)| Absentee {
        owner: Owner::Anonymous,
        absent_for: HOUR,
        held,
        gain,
    }));
    let need = space.need(Claim::of_present(Party::Backlog { held: spool_bytes }));
    let evictions = need.map_or_else(Vec::new, |need| evictions(need, &absentees));
    let bytes = |(index, eviction): (usize, Eviction)| match eviction {
        Eviction::Delete => absentees[index].held,
        Eviction::DropOldest(bytes) => bytes,
    };
    evictions.into_iter().map(bytes).collect()
}

#[test]
fn anonymous_sessions_lose_only_what_is_missing() {
    let alone = [(750_000, 750_000)];
    assert_eq!(losses(space(850_000), 100_000, &alone), [10_000]);
    assert!(losses(space(830_000), 100_000, &alone).is_empty());
    // Three sessions that share their payloads free as much only if each loses it.
    let sharing = [(750_000, 250_000); 3];
    assert_eq!(losses(space(850_000), 100_000, &sharing), [10_000; 3]);
    for useless in [(90_000, 90_000), (750_000, 0)] {
        assert!(losses(space(850_000), 100_000, &[useless]).is_empty());
    }
    // Thirty small spools are using up the margin.
    assert_eq!(losses(space(960_000), 4000, &alone), [20_000]);
    // The limit was lowered.
    assert!(losses(space(2 * CAPACITY), 100_000, &alone).is_empty());
}

#[test]
fn lone_party_takes_most_of_its_share() {
    let session = Party::Session {
        held: 0,
        login: 0,
        is_essential: false,
    };
    let unacknowledged = Party::Unacknowledged {
        held: 0,
        together: 0,
    };
    let parties = [Party::Backlog { held: 0 }, session, unacknowledged];
    let shares = parties.map(|party| space(0).available_to(party));
    assert_eq!(shares, [920_000, 840_000, 460_000]);
}
