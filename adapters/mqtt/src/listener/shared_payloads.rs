//! Estimates how much of the store the messages of absent sessions can free.
//!
//! A payload stays for as long as any queue has a copy. So a few copies of each absent session are
//! looked up in all queues.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use weida_engine::store::shares::{Absentee, Need};

use crate::broker::session::{AbsentSession, Session};

/// The copies of one session that are looked up.
const SAMPLES: usize = 16;

/// The queues that have a copy of one payload.
#[derive(Debug, Default)]
struct Holders {
    count: u64,
    /// Those whose clients are absent, by their index.
    absent: Vec<usize>,
}

/// A sample of the payloads of each absent session.
#[derive(Debug)]
pub(super) struct SharedPayloads {
    /// By the index of the session: the cost of each copy, and the ID of its payload if that is shared.
    samples: Vec<Vec<(usize, Option<u64>)>>,
    holders: HashMap<u64, Holders>,
}

impl SharedPayloads {
    /// Samples those of the `absent` sessions that can lose anything, and searches `all` queues.
    pub(super) fn find(
        all: &[Arc<Session>],
        absent: &[AbsentSession],
        absentees: &[Absentee],
    ) -> Self {
        let mut samples = vec![Vec::new(); absent.len()];
        let mut holders = HashMap::<u64, Holders>::new();
        for (index, absentee) in absentees.iter().enumerate() {
            if absentee.may_lose_to(Duration::ZERO) {
                let outbound = absent[index].session.outbound();
                let step = outbound.backlog().0.div_ceil(SAMPLES).max(1);
                samples[index].extend(outbound.payloads().step_by(step));
            }
        }
        for body in samples.iter().flatten().filter_map(|(_, body)| *body) {
            holders.entry(body).or_default();
        }
        let numbers = absent.iter().map(|absent| absent.session.number());
        let indices: HashMap<u64, usize> = numbers.zip(0..).collect();
        for session in all {
            let index = indices.get(&session.number());
            for body in session.outbound().payloads().filter_map(|(_, body)| body) {
                if let Some(holders) = holders.get_mut(&body) {
                    holders.count += 1;
                    holders.absent.extend(index);
                }
            }
        }
        Self { samples, holders }
    }

    /// Sets what each of the `absentees` can free for `need`.
    pub(super) fn set_gains(&self, absentees: &mut [Absentee], need: Need) {
        let may_lose = |one: &Absentee| one.may_lose_to(need.absent_for);
        self.divide_among(absentees, may_lose);
        // Anonymous sessions then keep their messages, so deleting other copies of those frees nothing.
        if absentees.iter().map(|one| one.gain).sum::<u64>() <= need.held {
            self.divide_among(absentees, |one| may_lose(one) && one.may_be_deleted());
        }
    }

    /// Divides the payloads that only losers hold among them.
    fn divide_among(&self, absentees: &mut [Absentee], is_loser: impl Fn(&Absentee) -> bool) {
        let is_freed = |holders: &Holders| {
            let losers = holders.absent.iter();
            let losers = losers.filter(|index| is_loser(&absentees[**index]));
            holders.count > 0 && losers.count() as u64 == holders.count
        };
        let freed = self.holders.iter().filter(|(_, holders)| is_freed(holders));
        let freed: HashMap<_, _> = freed
            .map(|(body, holders)| (*body, holders.count))
            .collect();
        for (absentee, samples) in absentees.iter_mut().zip(&self.samples) {
            let mut sampled = 0.0;
            let mut gain = 0.0;
            for &(cost, body) in samples {
                sampled += cost as f64;
                let copies = body.map_or(Some(1), |body| freed.get(&body).copied());
                gain += copies.map_or(0.0, |copies| cost as f64 / copies as f64);
            }
            let held = if is_loser(absentee) { absentee.held } else { 0 };
            absentee.gain = (held as f64 * gain / f64::max(sampled, 1.0)) as u64;
        }
    }
}
