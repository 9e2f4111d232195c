use std::collections::BTreeMap;
use std::sync::Arc;

use http_body_util::BodyExt as _;
use hyper::Response;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use rustls_pki_types::PrivateKeyDer;
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;
use weida_testkit::TestCa;

use super::*;

type Pods = Arc<Mutex<BTreeMap<String, Value>>>;

/// An API server at which the pods `a` and `b` both have the label, and `gone` does not exist.
struct ApiServer {
    account: TempDir,
    port: u16,
    pods: Pods,
    _tasks: JoinSet<()>,
}

async fn respond(pods: Pods, request: Request<Incoming>) -> hyper::http::Result<Response<String>> {
    let (head, body) = request.into_parts();
    let body = body.collect().await.unwrap().to_bytes();
    if head.headers[AUTHORIZATION] != "Bearer valid" {
        return Response::builder()
            .status(401)
            .body(json!({ "message": "expired" }).to_string());
    }
    let name = head
        .uri
        .path()
        .strip_prefix("/api/v1/namespaces/plant/pods/");
    let mut pods = pods.lock();
    let Some(pod) = pods.get_mut(name.unwrap()) else {
        return Response::builder().status(404).body(String::new());
    };
    if head.method == Method::PATCH {
        *pod = serde_json::from_slice(&body).unwrap();
    }
    Ok(Response::new(pod.to_string()))
}

impl ApiServer {
    async fn start() -> Self {
        let authority = TestCa::new().unwrap();
        let cert = authority.server(&["127.0.0.1"]).unwrap();
        let key = PrivateKeyDer::Pkcs8(cert.key_der.into());
        let provider = Arc::new(weida_testkit::crypto_provider());
        let config = rustls::ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![cert.cert_der.into()], key);
        let tls = TlsAcceptor::from(Arc::new(config.unwrap()));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();

        let pods = Pods::default();
        for name in ["a", "b"] {
            let pod = json!({ "metadata": { "labels": { LABEL: ACTIVE } } });
            pods.lock().insert(name.to_owned(), pod);
        }
        let served = Arc::clone(&pods);
        let mut tasks = JoinSet::new();
        tasks.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((stream, _)) = listener.accept().await {
                let Ok(stream) = tls.accept(stream).await else {
                    continue;
                };
                let pods = Arc::clone(&served);
                let service = service_fn(move |request| respond(Arc::clone(&pods), request));
                connections
                    .spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
            }
        });
        let server = Self {
            account: tempfile::tempdir().unwrap(),
            port,
            pods,
            _tasks: tasks,
        };
        server.mount("ca.crt", authority.pem());
        server.mount("namespace", "plant");
        server.mount("token", "valid\n");
        server
    }

    fn mount(&self, name: &str, text: &str) {
        std::fs::write(self.account.path().join(name), text).unwrap();
    }

    fn client(&self, pod: &str) -> Result<RoleLabel, LabelError> {
        let variable = |name: &str| match name {
            "WEIDA_GATEWAY_PODS" => Some("a,gone,b".to_owned()),
            "WEIDA_GATEWAY_POD" => Some(pod.to_owned()),
            "KUBERNETES_SERVICE_HOST" => Some("127.0.0.1".to_owned()),
            "KUBERNETES_SERVICE_PORT" => Some(self.port.to_string()),
            _ => None,
        };
        RoleLabel::new(variable, self.account.path()).map(Option::unwrap)
    }

    fn labelled(&self) -> Vec<String> {
        let mut pods = self.pods.lock().clone();
        pods.retain(|_, pod| pod["metadata"]["labels"][LABEL] == ACTIVE);
        pods.into_keys().collect()
    }
}

#[tokio::test]
async fn standby_clears_its_own_label_and_the_active_gateway_all_others() {
    let server = ApiServer::start().await;
    let label = server.client("a").unwrap();
    assert_eq!(label.correct_all(false).await, None);
    assert_eq!(server.labelled(), ["b"]);
    assert_eq!(label.correct_all(true).await, None);
    assert_eq!(server.labelled(), ["a"]);
}

#[tokio::test]
async fn label_is_pending_until_a_renewed_token_is_accepted() {
    let server = ApiServer::start().await;
    server.mount("token", "old");
    let label = server.client("a").unwrap();
    let problem = label.correct_all(false).await.unwrap();
    assert!(problem.ends_with("401 Unauthorized: expired"), "{problem}");
    assert!(label.status().borrow().is_pending);
    server.mount("token", "valid");
    assert_eq!(label.correct_all(false).await, None);
    assert!(!label.status().borrow().is_pending);
}

#[tokio::test]
async fn server_of_another_authority_gets_no_request() {
    let server = ApiServer::start().await;
    server.mount("ca.crt", TestCa::new().unwrap().pem());
    let problem = server.client("a").unwrap().correct_all(true).await.unwrap();
    assert!(problem.contains("certificate"), "{problem}");
    assert_eq!(server.labelled(), ["a", "b"]);
}

#[tokio::test]
async fn unlisted_pod_does_not_start() {
    let server = ApiServer::start().await;
    assert!(matches!(server.client("c"), Err(LabelError::Unlisted(_))));
}
