//! Keeps a proxy running when a publisher refuses the subscription of one of its subscribers.
//!
//! All subscribers share the proxy's connection to the publisher, and `ERROR` does not name a
//! prefix. So the proxy withdraws the newest prefixes and connects again. If it is still refused, it
//! withdraws all. It then sends half of the suspects at a time, until one prefix is refused alone,
//! and refuses the subscribers of that prefix.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep_until};

use crate::message::Message;
use crate::monitor::{EventKind, MonitorEvent, MonitorStream};
use crate::socket::handle::SocketHandle;
use crate::zmtp::SocketType;

/// A subscription that has not been refused within this time counts as accepted.
const PROBATION: Duration = Duration::from_secs(1);
/// The time from a refusal to the next connection.
const RECONNECT_DELAY: Duration = Duration::from_millis(100);
/// For this long, the proxy refuses a prefix by itself, without asking the publisher again.
const DENIAL_TIME: Duration = Duration::from_secs(60);
/// The most prefixes that are remembered as recent, and as denied.
const MAX_REMEMBERED: usize = 1024;

/// Prefixes with their number of subscriptions.
type Subscriptions = BTreeMap<Bytes, usize>;

/// The subscriptions that a proxy passes from its XPUB socket to its XSUB socket.
pub(super) struct Upstream<'a> {
    xsub: &'a SocketHandle,
    xpub: &'a SocketHandle,
    errors: MonitorStream,
    /// The newest prefixes that were sent to the publishers.
    recent: VecDeque<(Bytes, Instant)>,
    /// Withdrawn subscriptions, in the groups in which they are sent again.
    suspects: VecDeque<Subscriptions>,
    denied: VecDeque<(Bytes, Instant, String)>,
    /// When to reconnect and to send the next group. `None` unless a refusal is being handled.
    next_step: Option<Instant>,
    /// Whether the next step only reconnects, to show that the remaining subscriptions are accepted.
    needs_control: bool,
    /// Whether the last step has sent a group of suspects.
    is_trial: bool,
    /// Whether the XSUB socket has no publisher until the next step.
    is_cut_off: bool,
}

impl<'a> Upstream<'a> {
    /// Returns `None` unless one socket is an XSUB and the other an XPUB.
    pub(super) fn new(first: &'a SocketHandle, second: &'a SocketHandle) -> Option<Self> {
        let (xsub, xpub) = match (first.shared.kind, second.shared.kind) {
            (SocketType::XSub, SocketType::XPub) => (first, second),
            (SocketType::XPub, SocketType::XSub) => (second, first),
            _ => return None,
        };
        Some(Self {
            xsub,
            xpub,
            errors: xsub.monitor(EventKind::PEER_ERROR),
            recent: VecDeque::new(),
            suspects: VecDeque::new(),
            denied: VecDeque::new(),
            next_step: None,
            needs_control: false,
            is_trial: false,
            is_cut_off: false,
        })
    }

    /// Returns whether receiving from `socket` would only repeat a refusal that is being handled.
    pub(super) fn is_cut_off(&self, socket: &SocketHandle) -> bool {
        self.is_cut_off && std::ptr::eq(socket, self.xsub)
    }

    /// Returns whether the proxy continues after `socket` has returned a refusal.
    pub(super) fn survives_refusal(&mut self, socket: &SocketHandle) -> bool {
        while let Some(error) = self.errors.try_recv() {
            self.handle_error(error);
        }
        self.is_cut_off = self.next_step.is_some();
        self.is_cut_off(socket)
    }

    /// Sends a subscriber's message to the publishers. An XSUB socket never waits for them.
    pub(super) fn forward(&mut self, message: Message) {
        let (is_subscribe, prefix) = match message.frames.as_slice() {
            [frame] if matches!(frame.first(), Some(0 | 1)) => (frame[0] == 1, frame.slice(1..)),
            _ => return drop(self.xsub.try_send(message)),
        };
        let is_active = |(denied, at, _): &&(Bytes, Instant, String)| {
            *denied == prefix && at.elapsed() < DENIAL_TIME
        };
        let mut groups = self.suspects.iter_mut();
        if let Some(count) = groups.find_map(|group| group.get_mut(&prefix)) {
            *count = count.saturating_add_signed(if is_subscribe { 1 } else { -1 });
        } else if !is_subscribe {
            let forward_all = self.xsub.shared.options.xsub_verbose_unsubscribe;
            self.xsub.core().unsubscribe(&prefix, forward_all);
        } else if let Some((_, _, reason)) = self.denied.iter().find(is_active) {
            (self.xpub.core()).refuse_subscribers(&prefix, reason, Instant::now());
        } else {
            self.subscribe(prefix);
        }
    }

    fn subscribe(&mut self, prefix: Bytes) {
        self.xsub.core().subscribe(&prefix, true);
        remember(&mut self.recent, (prefix, Instant::now()));
    }

    /// Handles the next refusal or timer. This is cancel safe.
    pub(super) async fn run_once(&mut self) {
        let next_step = self.next_step;
        let timer = async move {
            sleep_until(next_step?).await;
            Some(())
        };
        tokio::select! {
            biased;
            Some(error) = self.errors.next() => self.handle_error(error),
            Some(()) = timer => self.step(),
            else => std::future::pending().await,
        }
    }

    fn handle_error(&mut self, error: MonitorEvent) {
        // A stranger that has connected to the proxy must not be able to evict subscribers.
        let is_local = |address: SocketAddr| address.ip().to_canonical().is_loopback();
        let is_trusted = error
            .peer
            .as_ref()
            .is_some_and(|peer| peer.user_id.is_some() || peer.remote_address.is_none_or(is_local));
        let mut endpoints = self.xsub.endpoints().into_iter();
        if !is_trusted && !endpoints.any(|end| !end.bound && end.endpoint == error.endpoint) {
            return;
        }
        let mut core = self.xsub.core();
        let now = Instant::now();
        let has_forwarded = !self.recent.is_empty();
        let may_have_forgotten = self.recent.len() == MAX_REMEMBERED;
        let recent = self.recent.drain(..);
        let recent = recent.filter_map(|(prefix, at)| (at.elapsed() < PROBATION).then_some(prefix));
        let mut suspects = core.withdraw_subscriptions(recent);
        // An older subscription can be the cause, unless a search has just seen those accepted.
        self.needs_control = !std::mem::take(&mut self.is_trial);
        if suspects.is_empty() || may_have_forgotten {
            self.needs_control = false;
            let all: Vec<_> = core.own_prefixes().cloned().collect();
            suspects.extend(core.withdraw_subscriptions(all));
        }
        drop(core);
        let Some(middle) = suspects.keys().nth(suspects.len() / 2).cloned() else {
            // The subscriber may have left since. Otherwise the proxy itself was refused.
            if has_forwarded {
                self.next_step.get_or_insert(now + PROBATION);
            }
            return;
        };
        if self.needs_control {
            self.suspects.push_front(suspects);
        } else if suspects.len() == 1 {
            (self.xpub.core()).refuse_subscribers(&middle, &error.detail, now);
            remember(&mut self.denied, (middle, now, error.detail));
        } else {
            self.suspects.push_front(suspects.split_off(&middle));
            self.suspects.push_front(suspects);
        }
        self.next_step = Some(now + RECONNECT_DELAY);
    }

    fn step(&mut self) {
        let is_control = std::mem::take(&mut self.needs_control);
        let has_reconnected = self.xsub.reconnect_refused() || is_control;
        let group = self.suspects.pop_front_if(|_| !is_control);
        self.is_cut_off = false;
        self.is_trial = group.is_some();
        self.next_step = (has_reconnected || group.is_some()).then(|| Instant::now() + PROBATION);
        for (prefix, count) in group.into_iter().flatten() {
            (0..count).for_each(|_| self.subscribe(prefix.clone()));
        }
    }
}

fn remember<T>(list: &mut VecDeque<T>, item: T) {
    if list.len() == MAX_REMEMBERED {
        list.pop_front();
    }
    list.push_back(item);
}
