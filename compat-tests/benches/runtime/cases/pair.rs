//! A connected client and server runtime.

use super::imp;
use crate::plan::Transport;

pub(super) struct RuntimePair {
    server: imp::Runtime,
    pub(super) client: imp::Runtime,
    pub(super) listener: imp::Listener,
    bound: Bound,
}

enum Bound {
    Quic {
        binding: imp::Binding,
        fingerprint: String,
    },
    Unix {
        binding: imp::UnixBinding,
        /// The socket's directory, removed on drop.
        _dir: tempfile::TempDir,
    },
}

impl RuntimePair {
    pub(super) async fn new(transport: Transport) -> Self {
        let server = imp::Runtime::new(imp::RuntimeConfig::default()).unwrap();
        let client = imp::Runtime::new(imp::RuntimeConfig::default()).unwrap();
        let listener = server.listener();
        let bound = match transport {
            Transport::Quic => {
                let identity = imp::Identity::generate().unwrap();
                let fingerprint = identity.fingerprint().unwrap().to_string();
                let binding = listener
                    .bind_quic("127.0.0.1:0".parse().unwrap(), identity)
                    .await
                    .unwrap();
                Bound::Quic {
                    binding,
                    fingerprint,
                }
            }
            Transport::Unix => {
                let dir = tempfile::tempdir().unwrap();
                let binding = listener.bind_unix(dir.path().join("w.sock")).unwrap();
                Bound::Unix { binding, _dir: dir }
            }
        };
        Self {
            server,
            client,
            listener,
            bound,
        }
    }

    pub(super) fn url(&self, path: &str) -> String {
        match &self.bound {
            Bound::Quic {
                binding,
                fingerprint,
            } => format!("weida://{fingerprint}@{}{path}", binding.local_addr()),
            Bound::Unix { binding, .. } => imp::UnixAddr {
                socket: binding.path().to_str().unwrap().to_owned(),
                path: path.to_owned(),
            }
            .to_string(),
        }
    }

    pub(super) async fn close(self) {
        self.client.shutdown().await;
        self.server.shutdown().await;
    }
}
