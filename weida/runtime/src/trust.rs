//! Trust configuration: pinned keys and certificate authorities.
//!
//! The platform's root store is never used, and verification cannot be disabled.

use std::fmt;
use std::hash::{Hash, Hasher};
use std::path::PathBuf;
use std::sync::{Arc, Weak};

use parking_lot::RwLock;
use weida_core::Fingerprint;
use zeroize::Zeroizing;

use crate::identity::{IdentityEvent, IdentityEventSender, IdentityEvents, Pem};

/// The keys and certificate authorities (anchors) that are trusted.
///
/// A peer is accepted if its key is pinned **or** its certificate chains to an anchor. In the
/// second case, a server's certificate must also be valid for the dialed host. A fingerprint in the
/// dialed address overrides both, so that only this key is accepted.
///
/// With an empty trust, dialing an address without a fingerprint fails before any packet is sent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Trust {
    /// Trusted CA certificates.
    pub anchors: Vec<Pem>,
    /// Trusted keys.
    pub pins: Vec<Fingerprint>,
}

impl Trust {
    /// Creates an empty trust, which accepts only the fingerprint in the dialed address.
    pub fn by_address() -> Self {
        Self::default()
    }

    /// Trusts one key.
    pub fn pin(fingerprint: Fingerprint) -> Self {
        Self::default().and_pin(fingerprint)
    }

    /// Trusts the certificate authorities in a PEM buffer.
    pub fn anchor(pem: impl Into<Vec<u8>>) -> Self {
        Self::default().and_anchor(pem)
    }

    /// Trusts the certificate authorities in a PEM file.
    pub fn anchor_file(path: impl Into<PathBuf>) -> Self {
        Self::default().and_anchor_file(path)
    }

    /// Adds a key.
    #[must_use]
    pub fn and_pin(mut self, fingerprint: Fingerprint) -> Self {
        self.pins.push(fingerprint);
        self
    }

    /// Adds the certificate authorities in a PEM buffer.
    #[must_use]
    pub fn and_anchor(mut self, pem: impl Into<Vec<u8>>) -> Self {
        self.anchors.push(Pem::Bytes(Zeroizing::new(pem.into())));
        self
    }

    /// Adds the certificate authorities in a PEM file.
    #[must_use]
    pub fn and_anchor_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.anchors.push(Pem::File(path.into()));
        self
    }

    /// Returns `true` if there are no pins and no anchors.
    pub fn is_empty(&self) -> bool {
        self.anchors.is_empty() && self.pins.is_empty()
    }
}

/// The client keys that a binding accepts.
///
/// Clients cannot use this type, because they must always verify the server:
///
/// ```compile_fail
/// let tls = weida::ClientTls::new(weida::ClientTrust::AnyKey);
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum ClientTrust {
    /// Keys that are pinned or certified by an anchor of this source.
    Trusted(TrustSource),
    /// Any key whose possession the client proves. Issuer, names and validity dates are not
    /// checked.
    AnyKey,
    /// Like [`AnyKey`](Self::AnyKey), but also accepts anonymous clients. For those,
    /// `IncomingMeta::peer` is `None`.
    AnyKeyOrNone,
}

impl From<Trust> for ClientTrust {
    fn from(trust: Trust) -> Self {
        Self::Trusted(trust.into())
    }
}

impl From<TrustSource> for ClientTrust {
    fn from(trust: TrustSource) -> Self {
        Self::Trusted(trust)
    }
}

/// A trust that can be replaced at run time. It is read for every handshake.
///
/// Two fixed sources are equal if their contents are equal; an external source equals only its
/// clones. The connection pool uses this equality.
#[derive(Clone)]
pub struct TrustSource {
    inner: Arc<Inner>,
}

/// A handle to a [`TrustSource`] that does not keep it alive.
#[derive(Clone)]
pub struct WeakTrustSource {
    inner: Weak<Inner>,
}

struct Inner {
    external: bool,
    current: RwLock<TrustSnapshot>,
    events: IdentityEventSender,
}

/// A trust and its version, which each update increments.
#[derive(Clone)]
pub(crate) struct TrustSnapshot {
    pub(crate) version: u64,
    pub(crate) trust: Arc<Trust>,
}

impl TrustSource {
    /// Creates a fixed source.
    pub fn from_trust(trust: Trust) -> Self {
        Self::build(trust, false)
    }

    /// Creates a source that changes through [`TrustSource::update`].
    pub fn external(initial: Trust) -> Self {
        Self::build(initial, true)
    }

    fn build(trust: Trust, external: bool) -> Self {
        Self {
            inner: Arc::new(Inner {
                external,
                current: RwLock::new(TrustSnapshot {
                    version: 0,
                    trust: Arc::new(trust),
                }),
                events: IdentityEventSender::new(),
            }),
        }
    }

    /// Returns the current trust.
    pub fn current(&self) -> Trust {
        Trust::clone(&self.snapshot().trust)
    }

    /// Replaces the trust of an external source and emits [`IdentityEvent::TrustRefreshed`]. The
    /// change applies to new handshakes; established connections stay open until
    /// [`Runtime::disconnect_untrusted`](crate::Runtime::disconnect_untrusted) is called.
    ///
    /// On a fixed source, this changes nothing and emits [`IdentityEvent::RenewalFailed`].
    pub fn update(&self, trust: Trust) {
        if !self.inner.external {
            self.report_failure("only an external trust source can be updated");
            return;
        }
        {
            let mut current = self.inner.current.write();
            current.version += 1;
            current.trust = Arc::new(trust);
        }
        self.inner.events.emit(IdentityEvent::TrustRefreshed);
    }

    /// Emits [`IdentityEvent::RenewalFailed`] for a refresh that failed outside this source. The
    /// current trust is unchanged.
    pub fn report_failure(&self, reason: impl Into<String>) {
        self.inner
            .events
            .emit(IdentityEvent::RenewalFailed(reason.into()));
    }

    /// Subscribes to future events.
    pub fn events(&self) -> IdentityEvents {
        self.inner.events.subscribe()
    }

    /// Returns `true` if the current trust has no pins and no anchors.
    pub fn is_empty(&self) -> bool {
        self.snapshot().trust.is_empty()
    }

    /// Returns a handle that does not keep this source alive.
    pub fn downgrade(&self) -> WeakTrustSource {
        WeakTrustSource {
            inner: Arc::downgrade(&self.inner),
        }
    }

    pub(crate) fn snapshot(&self) -> TrustSnapshot {
        self.inner.current.read().clone()
    }
}

impl fmt::Debug for TrustSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TrustSource")
            .field("external", &self.inner.external)
            .field("trust", &self.snapshot().trust)
            .finish()
    }
}

impl PartialEq for TrustSource {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.inner, &other.inner)
            || (!self.inner.external
                && !other.inner.external
                && self.snapshot().trust == other.snapshot().trust)
    }
}

impl Eq for TrustSource {}

impl Hash for TrustSource {
    fn hash<H: Hasher>(&self, state: &mut H) {
        if self.inner.external {
            Arc::as_ptr(&self.inner).hash(state);
        } else {
            self.snapshot().trust.hash(state);
        }
    }
}

impl From<Trust> for TrustSource {
    fn from(trust: Trust) -> Self {
        Self::from_trust(trust)
    }
}

impl WeakTrustSource {
    /// Returns the source, or `None` if all strong handles were dropped.
    pub fn upgrade(&self) -> Option<TrustSource> {
        self.inner.upgrade().map(|inner| TrustSource { inner })
    }
}

impl fmt::Debug for WeakTrustSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WeakTrustSource").finish_non_exhaustive()
    }
}
