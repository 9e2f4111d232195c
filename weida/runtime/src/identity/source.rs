//! An identity that can be replaced while it is in use.

use std::fmt;
use std::hash::{Hash, Hasher};
use std::path::PathBuf;
use std::sync::{Arc, Weak};

use parking_lot::RwLock;
use weida_core::{Error, Fingerprint, Result};

use super::files::{FilesOptions, FilesWatch};
use super::{Identity, IdentityEvent, IdentityEventSender, IdentityEvents, LoadedIdentity};

/// Provides the current identity and supports replacing it at run time.
///
/// The source is read for every handshake, so a renewed certificate takes effect without rebinding.
/// Established connections keep their original key.
///
/// Clones share the same source. Two fixed sources are equal if their identities are equal; any
/// other source equals only its clones. The connection pool uses this equality.
#[derive(Clone)]
pub struct IdentitySource {
    inner: Arc<Inner>,
}

/// A weak handle to an [`IdentitySource`]. A renewal task can use it to exit once the application
/// drops the source.
#[derive(Clone)]
pub struct WeakIdentitySource {
    inner: Weak<Inner>,
}

struct Inner {
    kind: SourceKind,
    current: RwLock<Current>,
    events: IdentityEventSender,
}

enum SourceKind {
    Fixed,
    External,
    Files(FilesWatch),
}

struct Current {
    identity: Identity,
    /// `None` only for a fixed identity that has not been used yet.
    material: Option<LoadedIdentity>,
}

impl IdentitySource {
    /// Creates a fixed source and validates `identity` immediately.
    ///
    /// # Errors
    ///
    /// Returns [`Error::PemFile`] if the chain or key cannot be read, and [`Error::Tls`] if they
    /// are invalid or do not match.
    pub fn from_identity(identity: Identity) -> Result<Self> {
        let material = identity.load()?;
        Ok(Self::build(SourceKind::Fixed, identity, Some(material)))
    }

    /// Creates a fixed source with a new self-signed identity for `names`, which exists only in
    /// memory.
    ///
    /// # Errors
    ///
    /// Same as [`Identity::generate_for`].
    pub fn ephemeral(names: impl IntoIterator<Item = impl Into<String>>) -> Result<Self> {
        Self::from_identity(Identity::generate_for(names)?)
    }

    /// Creates a source that starts with `initial` and changes through [`IdentitySource::update`].
    ///
    /// # Errors
    ///
    /// Same as [`IdentitySource::from_identity`].
    pub fn external(initial: Identity) -> Result<Self> {
        let material = initial.load()?;
        Ok(Self::build(SourceKind::External, initial, Some(material)))
    }

    /// Creates a source that loads `cert.pem` and `key.pem` from `dir` and reloads them when either
    /// changes.
    ///
    /// There is no background task: modification times are checked when the identity is used, at
    /// most once per [`FilesOptions::poll`]. If the new files fail to load or do not match, the
    /// current identity stays in use and [`IdentityEvent::RenewalFailed`] is emitted. Replace both
    /// files atomically, or the certificate first.
    ///
    /// If neither file exists, this first writes a self-signed identity for
    /// [`FilesOptions::names`], with mode 0700 for the directory and 0600 for the files.
    ///
    /// # Errors
    ///
    /// - [`Error::PemFile`] if a file cannot be read.
    /// - [`Error::Tls`] if a file is missing or invalid, or if chain and key do not match.
    /// - [`Error::Io`] if a generated identity cannot be written.
    pub fn files(dir: impl Into<PathBuf>, options: FilesOptions) -> Result<Self> {
        let (watch, identity, material) = FilesWatch::open(dir.into(), options)?;
        Ok(Self::build(
            SourceKind::Files(watch),
            identity,
            Some(material),
        ))
    }

    fn build(kind: SourceKind, identity: Identity, material: Option<LoadedIdentity>) -> Self {
        Self {
            inner: Arc::new(Inner {
                kind,
                current: RwLock::new(Current { identity, material }),
                events: IdentityEventSender::new(),
            }),
        }
    }

    /// Returns the current identity. A file source first checks its files if a check is due.
    pub fn current(&self) -> Identity {
        self.poll_files();
        self.read(|current| current.identity.clone())
    }

    /// Returns the fingerprint of the current key.
    ///
    /// # Errors
    ///
    /// Fails if the source was created with `From<Identity>` and the identity
    /// fails to load.
    pub fn fingerprint(&self) -> Result<Fingerprint> {
        self.loaded_identity().map(|material| material.fingerprint)
    }

    /// Replaces the identity of an external source. Emits [`IdentityEvent::Renewed`] if the key is
    /// the same and [`IdentityEvent::KeyChanged`] otherwise.
    ///
    /// # Errors
    ///
    /// Fails and keeps the current identity if the source is not external or
    /// `identity` fails to load. A load failure also emits [`IdentityEvent::RenewalFailed`].
    pub fn update(&self, identity: Identity) -> Result<()> {
        if !matches!(self.inner.kind, SourceKind::External) {
            return Err(Error::Tls(
                "only an external identity source can be updated".into(),
            ));
        }
        match identity.load() {
            Ok(material) => {
                self.install(identity, material);
                Ok(())
            }
            Err(error) => {
                self.report_failure(error.to_string());
                Err(error)
            }
        }
    }

    /// Emits [`IdentityEvent::RenewalFailed`] for a renewal that failed outside this source. The
    /// current identity is unchanged.
    pub fn report_failure(&self, reason: impl Into<String>) {
        self.inner
            .events
            .emit(IdentityEvent::RenewalFailed(reason.into()));
    }

    /// Emits [`IdentityEvent::HandoffStolen`]. The current identity is unchanged, and the caller is
    /// expected to stop the process.
    pub fn report_handoff_stolen(&self) {
        self.inner.events.emit(IdentityEvent::HandoffStolen);
    }

    /// Checks the files immediately, ignoring the poll interval, and returns whether they changed.
    /// Always returns `Ok(false)` for other kinds of source.
    ///
    /// # Errors
    ///
    /// Fails if the changed files fail to load. This also emits
    /// [`IdentityEvent::RenewalFailed`].
    pub fn reload(&self) -> Result<bool> {
        let SourceKind::Files(watch) = &self.inner.kind else {
            return Ok(false);
        };
        self.apply_check(watch.check_now())
    }

    /// Subscribes to future events. Each receiver buffers up to 64 events.
    pub fn events(&self) -> IdentityEvents {
        self.inner.events.subscribe()
    }

    /// Returns a handle that does not keep this source alive.
    pub fn downgrade(&self) -> WeakIdentitySource {
        WeakIdentitySource {
            inner: Arc::downgrade(&self.inner),
        }
    }

    /// Returns the loaded identity for the next handshake.
    pub(crate) fn loaded_identity(&self) -> Result<LoadedIdentity> {
        self.poll_files();
        if let Some(material) = self.read(|current| current.material.clone()) {
            return Ok(material);
        }
        let material = self.read(|current| current.identity.clone()).load()?;
        self.write(|current| current.material = Some(material.clone()));
        Ok(material)
    }

    /// Replaces the certified key without validation.
    #[cfg(test)]
    pub(crate) fn set_certified_key_for_test(&self, certified: Arc<rustls::sign::CertifiedKey>) {
        self.write(|current| {
            let material = current.material.as_mut().expect("a loaded source");
            material.certified = certified;
        });
    }

    fn poll_files(&self) {
        if let SourceKind::Files(watch) = &self.inner.kind {
            // A failure is reported as an event, and the current identity stays in use.
            let _: Result<bool> = self.apply_check(watch.check_if_due());
        }
    }

    /// Applies the result of a file check and emits the corresponding event.
    fn apply_check(&self, result: super::files::CheckResult) -> Result<bool> {
        match result {
            super::files::CheckResult::Unchanged => Ok(false),
            super::files::CheckResult::Changed(identity, material) => {
                self.install(identity, material);
                Ok(true)
            }
            super::files::CheckResult::Failed { error, repeated } => {
                if !repeated {
                    self.report_failure(error.to_string());
                }
                Err(error)
            }
        }
    }

    fn install(&self, identity: Identity, material: LoadedIdentity) {
        let to = material.fingerprint;
        let before = self.write(|current| {
            let before = std::mem::replace(
                current,
                Current {
                    identity,
                    material: Some(material),
                },
            );
            let same_chain = before.material.as_ref().map(|old| &old.certified.cert)
                == current.material.as_ref().map(|new| &new.certified.cert);
            (before.material.map(|old| old.fingerprint), same_chain)
        });
        self.inner.events.emit(match before {
            (Some(from), _) if from != to => IdentityEvent::KeyChanged { from, to },
            (_, true) => IdentityEvent::Loaded { fingerprint: to },
            (_, false) => IdentityEvent::Renewed { fingerprint: to },
        });
    }

    fn read<T>(&self, f: impl FnOnce(&Current) -> T) -> T {
        f(&self.inner.current.read())
    }

    fn write<T>(&self, f: impl FnOnce(&mut Current) -> T) -> T {
        f(&mut self.inner.current.write())
    }
}

impl fmt::Debug for IdentitySource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = match &self.inner.kind {
            SourceKind::Fixed => "fixed",
            SourceKind::External => "external",
            SourceKind::Files(_) => "files",
        };
        f.debug_struct("IdentitySource")
            .field("origin", &kind)
            .field(
                "fingerprint",
                &self.read(|current| {
                    current
                        .material
                        .as_ref()
                        .map(|material| material.fingerprint)
                }),
            )
            .finish_non_exhaustive()
    }
}

impl PartialEq for IdentitySource {
    fn eq(&self, other: &Self) -> bool {
        if Arc::ptr_eq(&self.inner, &other.inner) {
            return true;
        }
        match (&self.inner.kind, &other.inner.kind) {
            (SourceKind::Fixed, SourceKind::Fixed) => {
                self.read(|left| other.read(|right| left.identity == right.identity))
            }
            _ => false,
        }
    }
}

impl Eq for IdentitySource {}

impl Hash for IdentitySource {
    fn hash<H: Hasher>(&self, state: &mut H) {
        match &self.inner.kind {
            SourceKind::Fixed => self.read(|current| current.identity.hash(state)),
            SourceKind::External | SourceKind::Files(_) => Arc::as_ptr(&self.inner).hash(state),
        }
    }
}

impl From<Identity> for IdentitySource {
    /// Creates a fixed source that loads the identity on first use.
    fn from(identity: Identity) -> Self {
        Self::build(SourceKind::Fixed, identity, None)
    }
}

impl WeakIdentitySource {
    /// Returns the source, or `None` if all strong handles were dropped.
    pub fn upgrade(&self) -> Option<IdentitySource> {
        self.inner.upgrade().map(|inner| IdentitySource { inner })
    }
}

impl fmt::Debug for WeakIdentitySource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WeakIdentitySource").finish_non_exhaustive()
    }
}
