//! Identifies the sender and the ordering key of a message.

use std::fmt::{self, Write as _};
use std::hash::BuildHasher;

use rustc_hash::FxBuildHasher;

use crate::engine::settings::{Ordering, RouteSettings};
use crate::message::envelope::{Envelope, SessionRef};

const SITE: u64 = 1;
const CLIENT: u64 = 2;
const AT_MOST_ONCE: u64 = 4;
const FLAGS: u64 = SITE | CLIENT | AT_MOST_ONCE;

/// The hash of a site, a login, a client without a login, or a broker. The default stands for any
/// other source. It depends only on the parts of an envelope that are stored.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(crate) struct Sender(u64);

impl Sender {
    #[inline]
    pub(super) fn of(envelope: &Envelope) -> Self {
        let sender = Self::named_by(envelope);
        if envelope.is_kept_while_room() {
            sender.at_most_once()
        } else {
            sender
        }
    }

    #[inline]
    fn named_by(envelope: &Envelope) -> Self {
        if let Some(site) = envelope.peer_name() {
            return Self::new(site, SITE);
        }
        if let Some(peer) = &envelope.peer {
            return Self::new(Prefix::of(peer), CLIENT);
        }
        if let Some(peer) = &envelope.stored_peer_id {
            return Self::new(Prefix::of(peer), CLIENT);
        }
        let Some(session) = envelope.session.as_deref() else {
            return Self::default();
        };
        match &session.principal {
            Some(login) if login.is_anonymous() => Self::new(&session.client_id, CLIENT),
            Some(login) => Self::new(login, CLIENT),
            None => Self::new(&session.listener, 0),
        }
    }

    fn new(name: impl std::hash::Hash, flags: u64) -> Self {
        Self((FxBuildHasher.hash_one((flags, name)) & !FLAGS) | flags)
    }

    #[cfg(test)]
    pub(super) fn site(name: u64) -> Self {
        Self::new(name, SITE)
    }

    /// Replaces `name` with a description of the sender of `envelope`, which is empty if unknown.
    pub(super) fn write_name(envelope: &Envelope, name: &mut String) {
        name.clear();
        let session = envelope.session.as_deref();
        let _: fmt::Result = if let Some(site) = envelope.peer_name() {
            write!(name, "the site {site:?}")
        } else if let Some(peer) = envelope.peer_text() {
            write!(name, "the peer {peer}")
        } else if let Some(SessionRef {
            principal: Some(login),
            client_id,
            ..
        }) = session
        {
            if login.is_anonymous() {
                write!(name, "the client {client_id:?}")
            } else {
                write!(name, "the login {:?}", login.as_str())
            }
        } else {
            Ok(())
        };
    }

    pub(super) const fn id(self) -> u64 {
        self.0
    }

    /// Returns a second identity of this sender, for its messages that need not wait for its
    /// reliable ones. MQTT orders only messages of the same QoS.
    pub(super) const fn at_most_once(self) -> Self {
        Self(self.0 | AT_MOST_ONCE)
    }

    /// Returns whether this is such a [second identity](Self::at_most_once).
    pub(super) const fn is_at_most_once(self) -> bool {
        self.0 & AT_MOST_ONCE != 0
    }

    /// Undoes [`at_most_once`](Self::at_most_once).
    pub(super) const fn reliable(self) -> Self {
        Self(self.0 & !AT_MOST_ONCE)
    }

    pub(super) const fn is_site(self) -> bool {
        self.0 & SITE != 0
    }

    pub(super) const fn is_client(self) -> bool {
        self.0 & CLIENT != 0
    }

    /// Returns whether the route counts what this sender holds. A broker speaks for many.
    pub(super) const fn is_counted(self) -> bool {
        self.0 & FLAGS != 0
    }
}

/// The start of a peer's text form, which is the same before and after the spool.
#[derive(Default, Hash)]
struct Prefix {
    bytes: [u8; 24],
    len: usize,
}

impl Prefix {
    fn of(peer: &impl fmt::Display) -> Self {
        let mut prefix = Self::default();
        // The error only ends the formatting early.
        let _: fmt::Result = write!(prefix, "{peer}");
        prefix
    }
}

impl fmt::Write for Prefix {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        for byte in text.bytes() {
            *self.bytes.get_mut(self.len).ok_or(fmt::Error)? = byte;
            self.len += 1;
        }
        Ok(())
    }
}

/// Returns the hash of a message's ordering key.
pub(super) fn key_of(envelope: &Envelope, settings: &RouteSettings) -> u64 {
    if settings.ordering == Ordering::Total {
        return 0;
    }
    let own_key = envelope.ordering_key.as_deref();
    // A backlog may be from before a reload that has put a path or another source in front.
    let key = match own_key {
        Some(key) => FxBuildHasher.hash_one(key),
        None => envelope.topic.hash_levels(),
    };
    // The parts of a tick all have its topic, but one that fails must not hold up the others.
    if own_key.is_none() && envelope.part_position != 0 && envelope.terms.is_tick {
        return FxBuildHasher.hash_one((key, envelope.part_position));
    }
    match envelope.peer_name() {
        // Sites often use the same topics, and one must not hold up those of another.
        Some(site) if own_key.is_none() || settings.has_keys_per_peer => {
            FxBuildHasher.hash_one((site, key))
        }
        Some(_) | None => key,
    }
}
