//! Verifies the key of each remote peer, and asks a hub whether it admits each route.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::timeout;
use weida::{EndpointAddr, Identity, RawConnection, codes};
use weida_engine::adapter::{ComponentError, GraphNode, ProbeResult};
use weida_engine::{Reason, RouteId};

use super::Spec;
use crate::config::SourcePattern;
use crate::errors::{NOT_AUTHORIZED, describe_close, remedy_for_code};
use crate::link::dialer::{Dialer, transport, without_path};
use crate::link::frame::{Frame, Purpose};
use crate::link::stream::{LinkStream, StreamEnd};
use crate::runtime::{RuntimeContext, load_identity, trust};

const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// A route's source or destination at a remote peer.
struct RemoteEnd {
    route: RouteId,
    url: EndpointAddr,
    purpose: Purpose,
}

struct Prober {
    context: RuntimeContext,
    /// Why the context has a temporary key instead of the gateway's.
    key_problem: Option<String>,
}

/// Returns the result for each peer, followed by those of its routes.
pub(super) async fn probe(spec: &Spec) -> Result<Vec<ProbeResult>, ComponentError> {
    let mut ends = remote_ends(spec);
    if ends.is_empty() {
        return Ok(Vec::new());
    }
    let prober = Prober::new(spec)?;
    ends.sort_by_cached_key(|end| without_path(&end.url).to_string());
    let mut peers = Vec::new();
    for ends in ends.chunk_by(|one, other| without_path(&one.url) == without_path(&other.url)) {
        peers.push(prober.probe_peer(ends));
    }
    let results = join_all(peers).await.concat();
    let _: weida::Drained = prober.context.runtime.clone().drain(CLOSE_TIMEOUT).await;
    Ok(results)
}

fn remote_ends(spec: &Spec) -> Vec<RemoteEnd> {
    let mut ends = Vec::new();
    let mut add = |route: &RouteId, address: &str, node: &GraphNode, purpose| {
        // The gateway's own listener need not be running yet.
        if !matches!(node, GraphNode::Local(_))
            && let Ok(url) = EndpointAddr::parse(address)
        {
            let route = route.clone();
            ends.push(RemoteEnd {
                route,
                url,
                purpose,
            });
        }
    };
    for end in &spec.sources {
        let purpose = match end.config.pattern() {
            SourcePattern::Pull => continue,
            SourcePattern::Subscribe => Purpose::Subscribe { id: 0 },
            SourcePattern::Reply => Purpose::Reply,
            SourcePattern::Queue => Purpose::Consume {
                name: end.config.subscription.clone().unwrap_or_default(),
                filter: String::new(),
                prefetch: 0,
                is_standby: true,
            },
        };
        add(
            &end.spec.route.name,
            &end.config.weida,
            &end.spec.source.node,
            purpose,
        );
    }
    for end in &spec.sinks {
        let purpose = if end.spec.sink_route().is_request {
            Purpose::Request
        } else {
            Purpose::Push { on_receipt: false }
        };
        add(
            &end.spec.route.name,
            &end.config.weida,
            &end.spec.sink.node,
            purpose,
        );
    }
    ends
}

impl Prober {
    fn new(spec: &Spec) -> Result<Self, ComponentError> {
        let settings = &spec.settings.identity;
        let identity = load_identity(settings);
        let key_problem =
            identity
                .as_ref()
                .err()
                .map(|error| match settings.key_file.try_exists() {
                    Ok(false) => {
                        "this gateway has no key yet; run `weida-gateway identity init`".to_owned()
                    }
                    Ok(true) | Err(_) => format!("this gateway's key cannot be read: {error}"),
                });
        let context = RuntimeContext::with_identity(
            identity.or_else(|_| Identity::generate())?,
            trust(settings),
            spec.settings.link.clone(),
            None,
            Arc::default(),
        )?;
        Ok(Self {
            context,
            key_problem,
        })
    }

    async fn probe_peer(&self, ends: &[RemoteEnd]) -> Vec<ProbeResult> {
        let peer = without_path(&ends[0].url);
        let of_peer = |result| {
            vec![ProbeResult {
                route: None,
                result,
            }]
        };
        let connection = match Box::pin(Dialer::dial_once(&self.context, peer.clone())).await {
            Ok(connection) => connection,
            Err(reason) => {
                // The refusal of a temporary key says nothing about the gateway's.
                if let Some(problem) = &self.key_problem
                    && reason.contains(&self.context.key.to_string())
                {
                    return vec![ProbeResult::not_tried(
                        None,
                        format!("{peer}, because {problem}"),
                    )];
                }
                let reason = reason.map_text(|text| format!("cannot connect to {peer}: {text}"));
                return of_peer(Err(ComponentError::from_reason(&reason)));
            }
        };
        let transport = transport(&connection);
        let mut results = of_peer(Ok(format!("{peer} has proved its key over {transport}")));
        let obstacle = if connection.has_capability() {
            self.key_problem.as_deref()
        } else {
            Some("the peer is not a gateway")
        };
        for end in ends {
            results.push(match obstacle {
                Some(obstacle) => {
                    let step = format!("access to {}, because {obstacle}", end.url.path);
                    ProbeResult::not_tried(Some(&end.route), step)
                }
                None => ProbeResult {
                    route: Some(end.route.clone()),
                    result: Box::pin(self.ask(&connection, end)).await,
                },
            });
        }
        connection.close(codes::SHUTDOWN, "unused");
        results
    }

    async fn ask(
        &self,
        connection: &RawConnection,
        end: &RemoteEnd,
    ) -> Result<String, ComponentError> {
        let path = &end.url.path;
        let key = self.context.key;
        let operation = end.purpose.operation().as_str();
        let question = [Frame::Probe {
            path: path.clone(),
            purpose: end.purpose.clone(),
        }];
        let answer = timeout(ANSWER_TIMEOUT, LinkStream::open(connection, &question)).await;
        Err(match answer.unwrap_or(Err(StreamEnd::Lost)) {
            Ok(_) => return Ok(format!("the hub lets this gateway {operation} to {path}")),
            Err(StreamEnd::Closed(NOT_AUTHORIZED)) => {
                let message = format!("the hub does not let this gateway {operation} to {path}");
                ComponentError::new(message).with_help(format!(
                    "at the hub, add a `[[peer]]` with `key = \"{key}\"`, and an `[[acl]]` for it \
                     with `{operation} = [{path:?}]`"
                ))
            }
            Err(StreamEnd::Closed(code)) => {
                let reason = Reason::from(format!("{path}: the hub {}", describe_close(code)));
                ComponentError::from_reason(&reason.or_remedy(remedy_for_code(code)))
            }
            Err(StreamEnd::Lost) if connection.is_closed() => {
                let cause = connection.closed().await;
                ComponentError::new(format!("the hub has closed the connection: {cause}"))
                    .with_help(format!(
                        "check the hub's `identity.trust` and bans for {key}"
                    ))
            }
            Err(StreamEnd::Lost) => ComponentError::new(format!("{path}: the hub does not answer")),
        })
    }
}
