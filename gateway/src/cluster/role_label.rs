//! Keeps a Kubernetes label on the active gateway's pod, by which the chart's Service selects it.
//!
//! The label follows the role and never decides it, so a gateway keeps running without the API
//! server. A gateway that was paused may write an outdated label, which the next check corrects.

use std::convert::Infallible;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use hyper::header::{AUTHORIZATION, CONTENT_TYPE};
use hyper::{Method, Request, StatusCode};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};
use weida_cluster::ClusterStatus;
use weida_engine::config::ClientTlsConfig;
use weida_net::http::{
    BodyError, HttpClient, HttpEndpoint, HttpError, HttpOptions, HttpProxy, HttpTls, URLS,
    read_body,
};

/// The label, as in `docker/helm/templates/service.yaml`.
const LABEL: &str = "weida-gateway/role";
const ACTIVE: &str = "active";

/// The folder in which Kubernetes mounts the token, the namespace and its certificate authority.
const ACCOUNT_FOLDER: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

/// The time between two checks of labels that were correct.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The time limit for reading and correcting the label of one pod.
const POD_TIMEOUT: Duration = Duration::from_secs(5);
/// The API server accepts no larger object.
const MAX_BODY_BYTES: usize = 3 << 20;

/// The state of the labels. The default is that of a gateway that sets none.
#[derive(Debug, Clone, Default)]
pub(super) struct LabelStatus {
    /// Whether this process has yet to write its own label for the first time.
    pub(super) is_pending: bool,
    /// Why the last check failed.
    pub(super) problem: Option<String>,
}

/// The reason why a label cannot be set.
#[derive(Debug, thiserror::Error)]
pub(super) enum LabelError {
    #[error("the environment variable {0} is missing or invalid")]
    Variable(&'static str),
    #[error("pod {0} is not in WEIDA_GATEWAY_PODS; scale with the chart's `cluster.replicas`")]
    Unlisted(String),
    #[error("cannot read {}: {}", .0.display(), .1)]
    Account(PathBuf, io::Error),
    #[error(transparent)]
    Request(#[from] hyper::http::Error),
    #[error(transparent)]
    Http(#[from] HttpError),
    #[error("cannot read the response: {0}")]
    Body(#[from] BodyError),
    #[error("the API server returned {0}: {1}")]
    Rejected(StatusCode, String),
    #[error("the API server did not respond within {POD_TIMEOUT:?}")]
    TimedOut,
}

/// A client for the role labels of the cluster's pods.
#[derive(Debug)]
pub(super) struct RoleLabel {
    client: HttpClient,
    account: PathBuf,
    own_pod: String,
    other_pods: Vec<String>,
    status: watch::Sender<LabelStatus>,
}

impl RoleLabel {
    /// Returns `None` unless `WEIDA_GATEWAY_PODS` lists the cluster's pods.
    pub(super) fn from_environment() -> Result<Option<Self>, LabelError> {
        Self::new(|name| std::env::var(name).ok(), Path::new(ACCOUNT_FOLDER))
    }

    fn new(
        variable: impl Fn(&str) -> Option<String>,
        account: &Path,
    ) -> Result<Option<Self>, LabelError> {
        let Some(pods) = variable("WEIDA_GATEWAY_PODS") else {
            return Ok(None);
        };
        let required = |name: &'static str| variable(name).ok_or(LabelError::Variable(name));
        let own_pod = required("WEIDA_GATEWAY_POD")?;
        // The Role does not cover such a pod, so no client would reach it after a takeover.
        if !pods.split(',').any(|pod| pod == own_pod) {
            return Err(LabelError::Unlisted(own_pod));
        }
        let other_pods = pods.split(',').filter(|pod| *pod != own_pod);
        let other_pods = other_pods.map(str::to_owned).collect();

        let mut host = required("KUBERNETES_SERVICE_HOST")?;
        if host.contains(':') {
            host = format!("[{host}]");
        }
        let port = required("KUBERNETES_SERVICE_PORT")?;
        let Ok(server) = URLS.parse(&format!("https://{host}:{port}")) else {
            return Err(LabelError::Variable("KUBERNETES_SERVICE_HOST"));
        };
        let options = HttpOptions {
            tls: HttpTls::Standard(ClientTlsConfig {
                ca_file: Some(account.join("ca.crt").into()),
                ..ClientTlsConfig::default()
            }),
            proxy: HttpProxy::Direct,
            ..HttpOptions::default()
        };
        Ok(Some(Self {
            client: HttpClient::new(HttpEndpoint::Url(server), options),
            account: account.to_owned(),
            own_pod,
            other_pods,
            status: watch::Sender::new(LabelStatus {
                is_pending: true,
                problem: None,
            }),
        }))
    }

    pub(super) fn status(&self) -> watch::Receiver<LabelStatus> {
        self.status.subscribe()
    }

    /// Corrects the labels now, whenever the role changes, and at intervals.
    pub(super) async fn maintain(self, mut cluster: watch::Receiver<ClusterStatus>) -> Infallible {
        let is_active =
            |status: &ClusterStatus| status.active().is_some_and(|gateway| gateway.is_self);
        loop {
            let was_active = is_active(&cluster.borrow());
            let problem = self.correct_all(was_active).await;
            let pause = if problem.is_some() {
                RETRY_DELAY
            } else {
                CHECK_INTERVAL
            };
            self.report(problem);
            let changed = cluster.wait_for(|status| is_active(status) != was_active);
            tokio::select! {
                true = async { changed.await.is_ok() } => {}
                () = sleep(pause) => {}
            }
        }
    }

    fn report(&self, problem: Option<String>) {
        let was_failing = self.status.borrow().problem.is_some();
        match &problem {
            Some(error) if !was_failing => warn!(code = "CLU030", error, "role label failed"),
            None if was_failing => info!(code = "CLU031", "role label works again"),
            Some(_) | None => {}
        }
        self.status.send_modify(|status| status.problem = problem);
    }

    /// Corrects this pod's label, and those of the others if this gateway is active. Returns a
    /// description of the first failure.
    async fn correct_all(&self, is_active: bool) -> Option<String> {
        let describe = |pod: &str, error: LabelError| format!("cannot label pod {pod}: {error}");
        if let Err(error) = self
            .correct(&self.own_pod, is_active.then_some(ACTIVE))
            .await
        {
            return Some(describe(&self.own_pod, error));
        }
        self.status.send_modify(|status| status.is_pending = false);
        if !is_active {
            return None;
        }
        let mut problem = None;
        for pod in &self.other_pods {
            match self.correct(pod, None).await {
                // A pod that is being replaced returns without the label.
                Ok(()) | Err(LabelError::Rejected(StatusCode::NOT_FOUND, _)) => {}
                Err(error) => problem = problem.or_else(|| Some(describe(pod, error))),
            }
        }
        problem
    }

    async fn correct(&self, pod: &str, role: Option<&str>) -> Result<(), LabelError> {
        // The first write is unconditional, to prove the permission before a takeover needs it.
        let is_first = self.status.borrow().is_pending;
        let correct = async {
            if !is_first {
                let found = self.request(Method::GET, pod, Bytes::new()).await?;
                if found["metadata"]["labels"][LABEL].as_str() == role {
                    return Ok(());
                }
            }
            // `null` removes the label (RFC 7386 §2).
            let patch = json!({ "metadata": { "labels": { LABEL: role } } }).to_string();
            self.request(Method::PATCH, pod, patch.into())
                .await
                .map(drop)
        };
        timeout(POD_TIMEOUT, correct)
            .await
            .unwrap_or(Err(LabelError::TimedOut))
    }

    async fn request(&self, method: Method, pod: &str, body: Bytes) -> Result<Value, LabelError> {
        let namespace = self.read("namespace").await?;
        // Kubernetes replaces the token before it expires.
        let token = self.read("token").await?;
        let request = Request::builder()
            .method(method)
            .uri(format!("/api/v1/namespaces/{namespace}/pods/{pod}"))
            .header(AUTHORIZATION, format!("Bearer {token}"))
            .header(CONTENT_TYPE, "application/merge-patch+json")
            .body(body)?;
        let response = self.client.send_repeatable(request).await?;
        let status = response.status();
        let mut body = Vec::new();
        read_body(response.into_body(), MAX_BODY_BYTES, &mut body).await?;
        let body: Value = serde_json::from_slice(&body).unwrap_or_default();
        if !status.is_success() {
            let message = body["message"].as_str().unwrap_or("no reason");
            return Err(LabelError::Rejected(status, message.to_owned()));
        }
        Ok(body)
    }

    async fn read(&self, name: &str) -> Result<String, LabelError> {
        let path = self.account.join(name);
        let read = tokio::fs::read(&path).await;
        match read.and_then(|bytes| Ok(weida_core::text_file::decode_secret(&bytes)?)) {
            Ok(text) => Ok(text),
            Err(error) => Err(LabelError::Account(path, error)),
        }
    }
}

#[cfg(test)]
mod tests;
