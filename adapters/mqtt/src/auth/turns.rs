//! Who hashes next: places in the hashing pool, given to source addresses in turn. [mqtt 9.1]
//!
//! A flood of logins from one address fills its own line and nobody else's: the next free place goes to the next address that
//! waits, and when the whole line is full the newcomer takes the last place of the address with the most.

use std::collections::{HashMap, VecDeque};
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::oneshot;

/// The places and the lines in front of them.
///
/// # Limits
///
/// `max_running` hold a place at once, `max_waiting` wait, whatever addresses they come from.
#[derive(Debug)]
pub(super) struct Turns {
    state: Mutex<State>,
    max_running: usize,
    max_waiting: usize,
}

#[derive(Debug, Default)]
struct State {
    running: usize,
    waiting: usize,
    /// Never empty lines; an address goes with its last waiter.
    lines: HashMap<IpAddr, VecDeque<oneshot::Sender<Turn>>>,
    /// Every address with a line, once, in the order of its next turn.
    order: VecDeque<IpAddr>,
}

/// A place; dropped, it goes to the next in turn.
#[derive(Debug)]
pub(super) struct Turn(Arc<Turns>);

impl Turns {
    pub(super) fn new(max_running: usize, max_waiting: usize) -> Arc<Self> {
        Arc::new(Self {
            state: Mutex::default(),
            max_running,
            max_waiting,
        })
    }

    /// Waits for a place. `None` when the line is full, or became full and this was the place too many of its address.
    ///
    /// # Cancel safety
    ///
    /// Dropped, the wait is over and its place in the line is given up.
    pub(super) async fn take(self: &Arc<Self>, from: IpAddr) -> Option<Turn> {
        let turn = {
            let mut state = self.lock();
            if state.running < self.max_running {
                state.running += 1;
                return Some(Turn(Arc::clone(self)));
            }
            let from = source_of(from);
            if state.waiting >= self.max_waiting {
                state.forget_the_gone();
            }
            if state.waiting >= self.max_waiting && !state.displace_for(from) {
                return None;
            }
            let (give, turn) = oneshot::channel();
            state.enter(from, give);
            turn
        };
        turn.await.ok()
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    fn enter(&mut self, from: IpAddr, give: oneshot::Sender<Turn>) {
        let line = self.lines.entry(from).or_default();
        if line.is_empty() {
            self.order.push_back(from);
        }
        line.push_back(give);
        self.waiting += 1;
    }

    /// The one whose turn it is; those who wait no more are passed over.
    fn next(&mut self) -> Option<oneshot::Sender<Turn>> {
        while let Some(from) = self.order.pop_front() {
            let Some(line) = self.lines.get_mut(&from) else {
                continue;
            };
            let next = loop {
                let first = line.pop_front();
                self.waiting -= usize::from(first.is_some());
                if first.as_ref().is_none_or(|waiter| !waiter.is_closed()) {
                    break first;
                }
            };
            if line.is_empty() {
                self.lines.remove(&from);
            } else {
                self.order.push_back(from);
            }
            if next.is_some() {
                return next;
            }
        }
        None
    }

    /// Takes out whoever waits no more.
    fn forget_the_gone(&mut self) {
        self.lines.retain(|_, line| {
            line.retain(|waiter| !waiter.is_closed());
            !line.is_empty()
        });
        let lines = &self.lines;
        self.order.retain(|from| lines.contains_key(from));
        self.waiting = self.lines.values().map(VecDeque::len).sum();
    }

    /// Turns the last waiter of the longest line away, if that line is longer than the one `from` would then have.
    fn displace_for(&mut self, from: IpAddr) -> bool {
        let own = self.lines.get(&from).map_or(0, VecDeque::len);
        let longest = self.lines.values_mut().max_by_key(|line| line.len());
        let Some(line) = longest.filter(|line| line.len() > own + 1) else {
            return false;
        };
        // Longer than one, so it does not become empty.
        drop(line.pop_back());
        self.waiting -= 1;
        true
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        let next = {
            let mut state = self.0.lock();
            let next = state.next();
            if next.is_none() {
                state.running -= 1;
            }
            next
        };
        if let Some(next) = next {
            // Whoever waits no more drops it, and that gives it on; the lock is free here.
            let _: Result<(), Self> = next.send(Self(Arc::clone(&self.0)));
        }
    }
}

/// What counts as one address: an IPv6 client owns its /64.
fn source_of(ip: IpAddr) -> IpAddr {
    match ip.to_canonical() {
        IpAddr::V4(v4) => v4.into(),
        IpAddr::V6(v6) => {
            let [a, b, c, d, ..] = v6.segments();
            IpAddr::from([a, b, c, d, 0, 0, 0, 0])
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    use super::*;

    fn ip(last: u8) -> IpAddr {
        IpAddr::from([192, 0, 2, last])
    }

    type Waiting<'a> = std::pin::Pin<Box<dyn Future<Output = Option<Turn>> + 'a>>;

    /// Somebody who stands in line, polled once.
    fn stands(turns: &Arc<Turns>, from: IpAddr) -> Waiting<'_> {
        let mut waiting: Waiting<'_> = Box::pin(turns.take(from));
        let mut cx = Context::from_waker(Waker::noop());
        assert!(waiting.as_mut().poll(&mut cx).is_pending());
        waiting
    }

    fn poll(waiting: &mut Waiting<'_>) -> Poll<Option<Turn>> {
        waiting
            .as_mut()
            .poll(&mut Context::from_waker(Waker::noop()))
    }

    /// A hundred of one address stand in front; the one of another address is next but one.
    #[tokio::test]
    async fn mqtt_9_1_addresses_take_turns() {
        let turns = Turns::new(1, 256);
        let held = turns.take(ip(1)).await.unwrap();
        let mut flood: Vec<_> = (0..100).map(|_| stands(&turns, ip(1))).collect();
        let mut other = stands(&turns, ip(2));
        drop(held);
        let Poll::Ready(Some(first)) = poll(&mut flood[0]) else {
            panic!("the first waiter should get the permit");
        };
        assert!(poll(&mut other).is_pending());
        drop(first);
        assert!(matches!(poll(&mut other), Poll::Ready(Some(_))));
    }

    /// A full line has room for an address with fewer in it: the last one of the longest line is turned away.
    #[tokio::test]
    async fn mqtt_9_1_a_full_line_keeps_no_other_address_out() {
        let turns = Turns::new(1, 8);
        let held = turns.take(ip(1)).await.unwrap();
        let mut flood: Vec<_> = (0..8).map(|_| stands(&turns, ip(1))).collect();
        assert!(
            turns.take(ip(1)).await.is_none(),
            "an address cannot displace itself"
        );
        let mut other = stands(&turns, ip(2));
        assert!(matches!(poll(&mut flood[7]), Poll::Ready(None)));
        assert!(poll(&mut flood[6]).is_pending());
        drop(held);
        drop(flood);
        assert!(matches!(poll(&mut other), Poll::Ready(Some(_))));
        assert_eq!(turns.lock().running, 0);
        assert!(turns.lock().lines.is_empty() && turns.lock().order.is_empty());
    }

    /// Those who left make room without anybody being turned away, and never keep a place.
    #[tokio::test]
    async fn mqtt_9_1_who_left_the_line_is_out_of_it() {
        let turns = Turns::new(1, 4);
        let held = turns.take(ip(1)).await.unwrap();
        let gone: Vec<_> = (0..4).map(|_| stands(&turns, ip(1))).collect();
        drop(gone);
        let mut stays = stands(&turns, ip(1));
        drop(stands(&turns, ip(3)));
        drop(held);
        assert!(matches!(poll(&mut stays), Poll::Ready(Some(_))));
        let mut last = pin!(turns.take(ip(1)));
        let mut cx = Context::from_waker(Waker::noop());
        assert!(matches!(last.as_mut().poll(&mut cx), Poll::Ready(Some(_))));
    }

    #[test]
    fn an_ipv6_client_is_its_network() {
        let a: IpAddr = "2001:db8:1:2::1".parse().unwrap();
        let b: IpAddr = "2001:db8:1:2:ffff::9".parse().unwrap();
        assert_eq!(source_of(a), source_of(b));
        let mapped: IpAddr = "::ffff:192.0.2.1".parse().unwrap();
        assert_eq!(source_of(mapped), ip(1));
    }
}
