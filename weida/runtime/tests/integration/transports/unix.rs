//! Tests specific to the Unix socket transport. See
//! `docs/internals/wire-protocol.md#local-transports`.

use std::path::Path;

use weida::{Limits, Listener, Runtime, RuntimeConfig, TransferMeta, UnixBinding};

use crate::common::{client, with_timeout};
use crate::transports::fixture::{trust, unix_base};

mod bounds;
mod client;
mod file;
mod framing;
mod hostile;
mod hostile_server;
mod parked;
mod preface;

/// A RESET chunk with CANCELED, the server's response to any frame that has no reply.
pub(super) const RESET_CANCELED: &str = "02 0300000000000000";

/// A server on a socket in a temporary directory.
pub(super) struct Server {
    runtime: Runtime,
    pub(super) listener: Listener,
    binding: UnixBinding,
    dir: tempfile::TempDir,
}

impl Server {
    pub(super) fn start(limits: Limits) -> Self {
        Self::with_config(RuntimeConfig {
            limits,
            ..RuntimeConfig::default()
        })
    }

    pub(super) fn with_config(config: RuntimeConfig) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let runtime = Runtime::new(config).unwrap();
        let listener = runtime.listener();
        let binding = listener.bind_unix(dir.path().join("s")).unwrap();
        Self {
            runtime,
            listener,
            binding,
            dir,
        }
    }

    pub(super) fn socket(&self) -> &Path {
        self.binding.path()
    }

    fn url(&self, path: &str) -> String {
        unix_base(self.socket()) + path
    }

    /// Asserts that a new client can complete a request.
    pub(super) async fn assert_serves_others(&self) {
        let path = "/others";
        let replier = self.listener.replier(path).unwrap();
        let runtime = client();
        let requester = runtime.requester(trust());
        with_timeout(requester.connect(&self.url(path)))
            .await
            .unwrap();
        let (reply, ()) = tokio::join!(with_timeout(requester.request(b"?")), async {
            let request = with_timeout(replier.accept()).await.unwrap();
            let reply = request.reply(TransferMeta::default()).await.unwrap();
            reply.finish().unwrap();
        });
        reply.unwrap();
    }
}

pub(super) fn short_timeouts() -> Limits {
    Limits {
        hello_timeout_ms: 1500,
        header_timeout_ms: 1500,
        ..Limits::default()
    }
}
