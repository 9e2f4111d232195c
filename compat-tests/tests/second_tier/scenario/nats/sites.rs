//! Two NATS servers that are joined by one gateway, or by a gateway at each.

use serde_json::Value;
use tempfile::TempDir;
use weida_testkit::{Gateway, NatsServer, NatsVersion, TIMEOUT, eventually_some, free_port};

use super::NatsClient;

/// A route from the near server to the far one.
pub(super) struct Route {
    pub(super) from: &'static str,
    pub(super) to: &'static str,
    pub(super) is_request: bool,
}

pub(super) struct Sites {
    pub(super) near: NatsClient,
    pub(super) far: NatsClient,
    servers: [NatsServer; 2],
    folders: [TempDir; 2],
}

impl Sites {
    pub(super) async fn start() -> Self {
        let start = || NatsServer::start(NatsVersion::Current);
        let servers: [_; 2] = tokio::join!(start(), start()).into();
        Self {
            near: NatsClient::connect(&servers[0]).await,
            far: NatsClient::connect(&servers[1]).await,
            servers,
            folders: [(); 2].map(|()| tempfile::tempdir().unwrap()),
        }
    }

    /// Starts one gateway that connects to both servers. `more` is added to its configuration.
    pub(super) async fn one_gateway(&self, routes: &[Route], more: &str) -> Vec<Gateway> {
        let ends = routes.iter().map(|Route { from, to, .. }| {
            (
                format!("broker = 'near', {from}"),
                format!("broker = 'far', {to}"),
            )
        });
        vec![self.run(0, more, ends).await]
    }

    /// Starts a gateway at each server.
    pub(super) async fn two_gateways(&self, routes: &[Route]) -> Vec<Gateway> {
        let paths: Vec<_> = (0..routes.len()).map(|index| format!("/{index}")).collect();
        let listener = format!(
            "[[listener]]\nname = 'weida'\nprotocol = 'weida'\nbind = '127.0.0.1:0'\n\
             [[acl]]\nprincipals = ['peer:*']\nlistener = 'weida'\npublish = {paths:?}\n"
        );
        let ends = routes.iter().zip(&paths).map(|(route, path)| {
            let pattern = if route.is_request { "reply" } else { "pull" };
            let from = format!("weida = '{path}', pattern = '{pattern}'");
            (from, format!("broker = 'far', {}", route.to))
        });
        let far = self.run(1, &listener, ends).await;
        let ends = routes.iter().zip(&paths).map(|(route, path)| {
            let pattern = if route.is_request { "request" } else { "push" };
            let to = format!("weida = '{}{path}', pattern = '{pattern}'", far.weida);
            (format!("broker = 'near', {}", route.from), to)
        });
        vec![self.run(0, "", ends).await, far]
    }

    /// Starts a gateway, and waits until its routes are connected.
    async fn run(
        &self,
        index: usize,
        more: &str,
        ends: impl Iterator<Item = (String, String)>,
    ) -> Gateway {
        let [near, far] = self.servers.each_ref().map(NatsServer::url);
        let admin = free_port();
        let mut config = format!(
            "broker = [{{ name = 'near', url = '{near}' }}, {{ name = 'far', url = '{far}' }}]\n\
             [gateway]\ndata_dir = 'data'\n[store]\nmin_free_disk = '0B'\n\
             [admin]\nbind = \"127.0.0.1:{admin}\"\n{more}"
        );
        for (index, (from, to)) in ends.enumerate() {
            config +=
                &format!("[[route]]\nname = 'r{index}'\nfrom = {{ {from} }}\nto = {{ {to} }}\n");
        }
        let gateway = Gateway::run_in(self.folders[index].path().to_owned(), &config).await;
        let routes = || gateway.page("/api/v1/routes");
        let connected = || async {
            let routes: Value = serde_json::from_str(&routes().await).ok()?;
            let is_up = |route: &Value| route["state"] == "idle" || route["state"] == "running";
            routes["items"].as_array()?.iter().all(is_up).then_some(())
        };
        assert!(
            eventually_some(connected, TIMEOUT).await.is_some(),
            "{}",
            routes().await
        );
        gateway
    }
}
