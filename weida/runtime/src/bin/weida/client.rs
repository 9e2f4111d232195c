//! Helpers shared by the client commands: TLS configuration, identity files, connecting and
//! shutdown.

use std::path::Path;
use std::time::Duration;

use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use weida::{ClientTls, Drained, Identity, PeerEvent, PeerEvents, Runtime, RuntimeConfig, Trust};

use crate::args::DialArgs;
use crate::exit::CliError;
use crate::text::{Escaped, print_topic_hint, status};

/// How long finished transfers may take to reach the peer's transport before the process exits.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// Creates a weida runtime on the current tokio runtime.
pub(crate) fn runtime() -> Result<Runtime, CliError> {
    runtime_with(RuntimeConfig::default())
}

/// Like [`runtime`], with a custom configuration.
pub(crate) fn runtime_with(config: RuntimeConfig) -> Result<Runtime, CliError> {
    Runtime::new(config).map_err(|error| CliError::usage(format!("cannot start: {error}")))
}

/// Validates the values of `--filter`, and prints a hint for those in MQTT's spelling.
pub(crate) fn check_filters(filters: &[String], dial: &DialArgs) -> Result<(), CliError> {
    for filter in filters {
        print_topic_hint("--filter", filter, dial);
        weida::filter::validate(filter)
            .map_err(|error| CliError::usage(format!("--filter: {error}")))?;
    }
    Ok(())
}

/// Awaits `connect`, subject to `--connect-timeout`.
pub(crate) async fn dial(
    args: &DialArgs,
    url: &str,
    connect: impl Future<Output = Result<(), weida::Error>>,
) -> Result<(), CliError> {
    if args.ca.is_none() {
        require_fingerprint(url)?;
    }
    match tokio::time::timeout(Duration::from_secs(args.connect_timeout), connect).await {
        Ok(Ok(())) => Ok(()),
        Ok(Err(error)) => Err(CliError::dial(url, &error)),
        Err(_) => Err(CliError::timed_out(url, args.connect_timeout)),
    }
}

/// Fails for a QUIC address without a fingerprint, which cannot be verified without a CA.
pub(crate) fn require_fingerprint(url: &str) -> Result<(), CliError> {
    if !url.contains('@') && url.starts_with("weida://") {
        return Err(CliError::usage(format!(
            "{}: cannot verify the server: add its fingerprint to the address \
             (weida://sha256:HEX@HOST/path, as printed by the server) or pass a CA certificate \
             with --ca PEM",
            Escaped(url)
        )));
    }
    Ok(())
}

/// Prints connection events, appending `consequence` to a connection loss. Returns when the
/// endpoint stops reconnecting.
pub(crate) async fn watch_connection(
    events: &mut PeerEvents,
    url: &str,
    consequence: &str,
) -> CliError {
    let mut lost = false;
    loop {
        match events.recv().await {
            Some(PeerEvent::Lost { cause, .. }) => {
                lost = true;
                status!("lost: {cause}; {consequence}");
            }
            Some(PeerEvent::Connected { .. }) if lost => {
                lost = false;
                status!("reconnected");
            }
            Some(PeerEvent::Connected { .. }) => tracing::debug!("connected"),
            Some(PeerEvent::Retrying { attempt, delay, .. }) => {
                tracing::debug!(attempt, ?delay, "reconnecting");
            }
            Some(PeerEvent::GaveUp { why, .. }) => return CliError::disconnected(url, &why),
            Some(_) => {}
            None => std::future::pending().await,
        }
    }
}

/// Waits for finished transfers to be delivered, then shuts down.
pub(crate) async fn drain(runtime: Runtime) -> Drained {
    runtime.drain(DRAIN_TIMEOUT).await
}

/// Like [`drain`], but logs a warning if transfers remain unconfirmed.
pub(crate) async fn finish(runtime: Runtime) {
    let drained = drain(runtime).await;
    if drained.outstanding > 0 {
        tracing::warn!(
            outstanding = drained.outstanding,
            "exiting with unconfirmed messages"
        );
    }
}

/// Builds the TLS configuration from `--ca` and `--identity`.
pub(crate) fn tls_config(dial: &DialArgs) -> Result<ClientTls, CliError> {
    let trust = match &dial.ca {
        // Read the file now, so that a missing file is not reported as a connection failure.
        Some(path) => {
            let pem = std::fs::read(path).map_err(|error| CliError::file("read", path, error))?;
            let pem = weida_core::text_file::decode_pem(&pem);
            let pem = pem.into_owned().into_bytes();
            // Check now, because a fingerprint in the address would otherwise mask an empty file.
            let mut anchors = CertificateDer::pem_slice_iter(&pem);
            if !matches!(anchors.next(), Some(Ok(_))) {
                let path = path.display();
                return Err(CliError::usage(format!("{path} contains no certificate")));
            }
            Trust::anchor(pem)
        }
        None => Trust::by_address(),
    };
    let tls = ClientTls::new(trust);
    Ok(match &dial.identity {
        Some(path) => tls.with_identity(client_identity(path)?),
        None => tls,
    })
}

/// Loads the value of `--identity` or `WEIDA_IDENTITY`, which is a path or the key itself.
fn client_identity(value: &Path) -> Result<Identity, CliError> {
    let bytes = value.as_os_str().as_encoded_bytes();
    // A key must never be taken for a path, which error messages repeat.
    if !String::from_utf8_lossy(bytes).contains("-----BEGIN") {
        return load_or_create(value);
    }
    let identity = Identity::from_pem(bytes, bytes);
    match identity.fingerprint() {
        Ok(_) => Ok(identity),
        Err(_) => Err(CliError::usage(
            "WEIDA_IDENTITY must hold a path, or a whole file from `weida keygen` with its line breaks",
        )),
    }
}

/// Loads a key and its certificate, or creates them in a file that only the owner can read.
pub(crate) fn load_or_create(path: &Path) -> Result<Identity, CliError> {
    let is_new = path.symlink_metadata().is_err();
    let identity = Identity::load_or_create(path).map_err(|error| match error {
        weida::Error::Io(error) => CliError::local(error),
        weida::Error::Tls(reason) => CliError::usage(reason),
        other => CliError::usage(other.to_string()),
    })?;
    if is_new && let Ok(fingerprint) = identity.fingerprint() {
        status!("created the identity {} ({fingerprint})", path.display());
    }
    Ok(identity)
}
