//! Logs in through `Credentials` with passwords, tokens and callouts.
#![cfg(test)]

mod callout;
mod passwords;
mod server;
mod tokens;

use std::path::PathBuf;
use std::sync::Arc;

use proptest::prelude::*;
use tokio::task::JoinSet;
use weida_engine::access::auth::{ClientInfo, Identity, Login, LoginError, Security};
use weida_engine::config::{AuthMethod, FilePath};
use weida_login::{CredentialConfig, Credentials};

/// The logins of a gateway with one listener.
struct LoginFixture {
    security: Arc<Security>,
    credentials: Arc<Credentials>,
    methods: Vec<AuthMethod>,
    _tasks: JoinSet<std::convert::Infallible>,
}

impl LoginFixture {
    fn start(methods: &[AuthMethod], configs: &[CredentialConfig]) -> Self {
        let security = Arc::<Security>::default();
        let credentials = Arc::<Credentials>::default();
        security.set_authenticator(credentials.clone());
        let mut tasks = JoinSet::new();
        let shared = (security.clone(), credentials.clone());
        tasks.spawn(async move { shared.1.run(&shared.0).await });
        tasks.spawn(security.clone().run());
        let gateway = Self {
            security,
            credentials,
            methods: methods.to_vec(),
            _tasks: tasks,
        };
        gateway.reload(configs);
        gateway
    }

    fn reload(&self, configs: &[CredentialConfig]) {
        let prepared = self.credentials.prepare(configs).unwrap();
        self.credentials.commit(prepared);
    }

    async fn log_in(&self, user: &str, password: &str) -> Result<Identity, LoginError> {
        let login = Login {
            client: ClientInfo {
                listener: "devices",
                address: Some([192, 0, 2, 1].into()),
                client_id: Some("press"),
            },
            methods: &self.methods,
            user,
            password: password.as_bytes(),
        };
        self.security.login(&login).await
    }
}

fn fixture(name: &str) -> PathBuf {
    [env!("CARGO_MANIFEST_DIR"), "tests/logins/fixtures", name]
        .iter()
        .collect()
}

fn write(folder: &tempfile::TempDir, name: &str, text: &str) -> Option<FilePath> {
    let path = folder.path().join(name);
    std::fs::write(&path, text).unwrap();
    Some(path.into())
}

proptest! {
    #[test]
    fn damaged_input_never_panics_or_logs_in(
        seed in 0..5_usize,
        edits in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 0..4),
    ) {
        let mut data = match seed {
            0 => std::fs::read(fixture("keys.json")).unwrap(),
            1 => std::fs::read(fixture("keys.pem")).unwrap(),
            2 => b"{\"alg\":\"HS256\"}\n{\"sub\":\"ann\",\"exp\":32503680000,\"a\":{\"b\":1}}".into(),
            3 => br#"{"allow":true,"user":"ann","claims":{"site":"a"},"expires_in":9}"#.into(),
            _ => format!("# users\nann:{}\n", passwords::BCRYPT).into(),
        };
        for (index, byte) in edits {
            *index.get_mut(&mut data) = byte;
        }
        weida_login::fuzzing::credentials(&data);
    }
}
