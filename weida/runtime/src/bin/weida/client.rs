//! What the dialling commands share: terms, the client's own key, the end of the process.

use std::fs::OpenOptions;
use std::io::Write;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::Path;
use std::time::Duration;

use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use weida::{ClientTls, Drained, Identity, Runtime, RuntimeConfig, Trust};

use crate::args::DialArgs;
use crate::exit::Failure;
use crate::text::{Escaped, tell};

/// How long finished transfers may take to reach the peer's transport before the process exits.
const DRAIN: Duration = Duration::from_secs(5);

/// A runtime on the ambient reactor.
pub(crate) fn runtime() -> Result<Runtime, Failure> {
    Runtime::new(RuntimeConfig::default())
        .map_err(|error| Failure::usage(format!("cannot start: {error}")))
}

/// Dials, for at most as long as the options say.
pub(crate) async fn dial(
    args: &DialArgs,
    url: &str,
    connect: impl Future<Output = Result<(), weida::Error>>,
) -> Result<(), Failure> {
    if args.ca.is_none() {
        must_name_a_key(url)?;
    }
    match tokio::time::timeout(Duration::from_secs(args.connect_timeout), connect).await {
        Ok(Ok(())) => Ok(()),
        Ok(Err(error)) => Err(Failure::dial(url, &error)),
        Err(_) => Err(Failure::silent(url, args.connect_timeout)),
    }
}

/// Without an anchor only the address can say which key to trust.
pub(crate) fn must_name_a_key(url: &str) -> Result<(), Failure> {
    if !url.contains('@') && url.starts_with("weida://") {
        return Err(Failure::usage(format!(
            "{}: cannot verify the server: add its fingerprint to the address \
             (weida://sha256:HEX@HOST/path, as printed by the server) or pass a CA certificate \
             with --ca PEM",
            Escaped(url)
        )));
    }
    Ok(())
}

/// Lets finished transfers arrive, then closes.
pub(crate) async fn drain(runtime: Runtime) -> Drained {
    runtime.drain(DRAIN).await
}

/// [`drain`], with a warning about what did not arrive.
pub(crate) async fn finish(runtime: Runtime) {
    let drained = drain(runtime).await;
    if drained.outstanding > 0 {
        tracing::warn!(
            outstanding = drained.outstanding,
            "exiting with unconfirmed messages"
        );
    }
}

/// On whose terms a command dials.
pub(crate) fn terms(dial: &DialArgs) -> Result<ClientTls, Failure> {
    let trust = match &dial.ca {
        // Opened here: a missing file is a local mistake, not a failed connection.
        Some(path) => {
            let pem = std::fs::read(path).map_err(|error| Failure::file("read", path, error))?;
            // Else a fingerprint in the address would hide that the file anchors nothing.
            let mut anchors = CertificateDer::pem_slice_iter(&pem);
            if !matches!(anchors.next(), Some(Ok(_))) {
                let path = path.display();
                return Err(Failure::usage(format!("{path} contains no certificate")));
            }
            Trust::anchor(pem)
        }
        None => Trust::by_address(),
    };
    let tls = ClientTls::new(trust);
    Ok(match &dial.identity {
        Some(path) => tls.with_identity(load_or_create(path)?),
        None => tls,
    })
}

/// Loads a key and its certificate, or creates them in a file that only the owner can read.
pub(crate) fn load_or_create(path: &Path) -> Result<Identity, Failure> {
    match path.symlink_metadata() {
        Ok(_) => load(path),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => create(path),
        Err(error) => Err(Failure::file("read", path, error)),
    }
}

fn load(path: &Path) -> Result<Identity, Failure> {
    only_ours(path)?;
    let identity = Identity::from_pem_file(path);
    identity.fingerprint().map_err(|error| {
        Failure::usage(format!(
            "{} is not a valid identity file: {error}",
            path.display()
        ))
    })?;
    Ok(identity)
}

/// A private key that others can read proves nothing.
fn only_ours(path: &Path) -> Result<(), Failure> {
    let metadata = std::fs::metadata(path).map_err(|error| Failure::file("read", path, error))?;
    let mode = metadata.permissions().mode() & 0o777;
    if mode & 0o077 != 0 {
        let path = path.display();
        return Err(Failure::usage(format!(
            "private key {path} is accessible to other users (mode {mode:04o}); run chmod 600 \
             {path}"
        )));
    }
    Ok(())
}

/// Makes an identity. Its file is there whole or not at all, whenever this ends and whatever the disk holds, or half a key
/// would be in the way of every later start.
fn create(path: &Path) -> Result<Identity, Failure> {
    let made = Identity::generate_for(["localhost", "127.0.0.1", "::1"])
        .and_then(|identity| identity.to_pem().map(|pem| (identity, pem)));
    let (identity, pem) =
        made.map_err(|error| Failure::usage(format!("cannot create an identity: {error}")))?;
    let beside = path.with_added_extension(format!("{:016x}", rand::random::<u64>()));
    // A link replaces nothing, as a rename would.
    let linked =
        write_new(&beside, pem.as_bytes()).and_then(|()| std::fs::hard_link(&beside, path));
    // Not there when it could not be made.
    let _: std::io::Result<()> = std::fs::remove_file(&beside);
    match linked {
        Ok(()) => {}
        // Another command was faster.
        Err(error) if error.kind() == std::io::ErrorKind::AlreadyExists => return load(path),
        Err(error) => return Err(Failure::file("create", path, error)),
    }
    if let Ok(fingerprint) = identity.fingerprint() {
        tell!("created the identity {} ({fingerprint})", path.display());
    }
    Ok(identity)
}

fn write_new(path: &Path, bytes: &[u8]) -> std::io::Result<()> {
    let mut options = OpenOptions::new();
    let mut file = options
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)?;
    file.write_all(bytes)?;
    file.sync_all()
}
