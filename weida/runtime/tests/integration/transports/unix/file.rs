//! Tests of the socket file and its permissions.

use std::fs;
use std::io;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use weida::{Error, Limits};

use super::Server;
use crate::common::{client, private_dir, with_timeout};
use crate::transports::fixture::{trust, unix_base};

#[tokio::test]
async fn socket_file_is_private_and_removed_on_shutdown() {
    let server = Server::start(Limits::default());
    let meta = fs::symlink_metadata(server.socket()).unwrap();
    assert!(meta.file_type().is_socket());
    assert_eq!(meta.permissions().mode() & 0o777, 0o600);
    let names: Vec<_> = fs::read_dir(server.dir.path())
        .unwrap()
        .map(|entry| entry.unwrap().file_name())
        .collect();
    assert_eq!(names, ["s"], "no temporary directory is left behind");
    let Server {
        runtime,
        binding,
        dir,
        ..
    } = server;
    // Shutdown removes the file even though the binding handle is alive.
    with_timeout(runtime.close_now()).await;
    assert!(!binding.path().exists());
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
}

#[tokio::test]
async fn bind_replaces_only_a_stale_socket() {
    // A child process that another test is starting would hold the closed socket open.
    if !weida_testkit::in_own_process() {
        return;
    }
    let server = Server::start(Limits::default());
    let other = client();
    let error = other.listener().bind_unix(server.socket()).unwrap_err();
    assert!(
        matches!(&error, Error::Io(io) if io.kind() == io::ErrorKind::AddrInUse),
        "{error}"
    );
    server.assert_serves_others().await;

    let stale = server.dir.path().join("stale");
    drop(std::os::unix::net::UnixListener::bind(&stale).unwrap());
    assert!(stale.exists());
    let before = fs::symlink_metadata(&stale).unwrap().ino();
    let binding = other.listener().bind_unix(&stale).unwrap();
    assert_ne!(fs::symlink_metadata(&stale).unwrap().ino(), before);
    drop(binding);
    assert!(!stale.exists());

    let file = server.dir.path().join("file");
    fs::write(&file, "precious").unwrap();
    let link = server.dir.path().join("link");
    std::os::unix::fs::symlink(&file, &link).unwrap();
    for path in [&file, &link, &server.dir.path().to_owned()] {
        let error = other.listener().bind_unix(path).unwrap_err();
        assert!(
            matches!(&error, Error::Io(io) if io.kind() == io::ErrorKind::AlreadyExists),
            "{error}"
        );
    }
    assert_eq!(fs::read(&file).unwrap(), b"precious");
}

#[tokio::test]
async fn binding_removes_only_its_own_file() {
    let server = Server::start(Limits::default());
    let path = server.socket().to_owned();
    fs::remove_file(&path).unwrap();
    let successor = client();
    let listener = successor.listener();
    let binding = listener.bind_unix(&path).unwrap();
    drop(server.binding);
    assert!(path.exists(), "the successor's file stays");
    drop(binding);
    assert!(!path.exists());
}

#[tokio::test]
async fn directory_writable_by_others_is_rejected() {
    let dir = private_dir();
    let inner = dir.path().join("d");
    fs::create_dir(&inner).unwrap();
    let runtime = client();
    for (mode, allowed) in [
        (0o777, false),
        (0o720, false),
        (0o1777, true),
        (0o755, true),
    ] {
        fs::set_permissions(&inner, fs::Permissions::from_mode(mode)).unwrap();
        let bound = runtime.listener().bind_unix(inner.join("s"));
        assert_eq!(bound.is_ok(), allowed, "{mode:o}");
        if let Err(error) = bound {
            assert!(
                matches!(&error, Error::Io(io) if io.kind() == io::ErrorKind::PermissionDenied),
                "{error}"
            );
        }
    }
}

/// Returns a path of exactly `length` bytes in `dir`.
fn path_with_length(dir: &Path, length: usize) -> PathBuf {
    let used = dir.as_os_str().len() + 1;
    dir.join("x".repeat(length - used))
}

#[tokio::test]
async fn socket_path_limit_applies_to_bind_and_connect() {
    let dir = private_dir();
    let runtime = client();
    let listener = runtime.listener();
    let puller = listener.puller("/x").unwrap();
    let longest = path_with_length(dir.path(), 107);
    let binding = listener.bind_unix(&longest).unwrap();
    let pusher = runtime.pusher(trust());
    let url = unix_base(&longest) + "/x";
    with_timeout(pusher.connect(&url)).await.unwrap();
    pusher.send(b"far").await.unwrap();
    let body = with_timeout(puller.recv())
        .await
        .unwrap()
        .collect(8)
        .await
        .unwrap();
    assert_eq!(body, b"far");
    drop(binding);

    let over = path_with_length(dir.path(), 108);
    let error = listener.bind_unix(&over).unwrap_err();
    assert!(matches!(error, Error::InvalidAddress(_)), "{error}");
    let error = listener.bind_unix("").unwrap_err();
    assert!(matches!(error, Error::InvalidAddress(_)), "{error}");
    let url = unix_base(&over) + "/x";
    let error = with_timeout(pusher.connect(&url)).await.unwrap_err();
    assert!(matches!(error, Error::InvalidAddress(_)), "{error}");
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
}
