//! Fixture: a server on a Unix socket.

use std::path::Path;

use weida::{Limits, Listener, Runtime, RuntimeConfig, TransferMeta, UnixBinding};

use crate::common::{client, private_dir, test_config, with_timeout};
use crate::transports::fixture::{trust, unix_base};

/// A server on a socket in a temporary directory.
pub(crate) struct Server {
    pub(crate) runtime: Runtime,
    pub(crate) listener: Listener,
    pub(crate) binding: UnixBinding,
    pub(crate) dir: tempfile::TempDir,
}

impl Server {
    pub(crate) fn start(limits: Limits) -> Self {
        Self::with_config(RuntimeConfig {
            limits,
            ..test_config()
        })
    }

    pub(crate) fn with_config(config: RuntimeConfig) -> Self {
        let dir = private_dir();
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

    pub(crate) fn socket(&self) -> &Path {
        self.binding.path()
    }

    pub(crate) fn url(&self, path: &str) -> String {
        unix_base(self.socket()) + path
    }

    /// Asserts that a new client can complete a request.
    pub(crate) async fn assert_serves_others(&self) {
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
