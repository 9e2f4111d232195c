//! The access without a token that `quickstart --demo` gives to its dashboard.

use axum::extract::Request;
use axum::http::header;
use axum::http::uri::Authority;

use super::{AuthSettings, Caller, has_domain_host, is_cross_site, request_origin};
use crate::admin::listener::Origin;
use crate::config::Role;

/// Lets a dashboard on this machine perform operator actions, unless credentials are configured.
#[derive(Debug, Clone, Copy)]
pub(crate) struct DemoAccess {
    /// Whether that holds from any address and despite a token, because a container sees its host
    /// as another machine. Only for a demo whose routes reach nothing but its own listeners.
    pub(crate) is_open: bool,
}

impl DemoAccess {
    /// Returns the caller of a request that needs no credentials.
    pub(super) fn caller(self, settings: &AuthSettings, request: &Request) -> Option<Caller> {
        let origin = request_origin(request);
        let Origin::Net(address) = origin else {
            return None;
        };
        let has_token = request.headers().contains_key(header::AUTHORIZATION);
        let is_open = self.is_open && !has_token && settings.certificate_role.is_none();
        let is_local = settings.is_disabled() && address.ip().is_loopback();
        if (is_open || is_local) && is_local_dashboard_action(request) {
            return Some(Caller {
                role: Role::Operate,
                principal: "local dashboard".to_owned(),
                origin,
            });
        }
        (is_open && !has_domain_host(request)).then(|| Caller::anonymous(request))
    }
}

/// Returns whether a request is for a resource that the dashboard has buttons for, or for the
/// status that enables them, and cannot come from another website.
///
/// The `Host` header must name loopback, which rules out DNS rebinding.
fn is_local_dashboard_action(request: &Request) -> bool {
    let resource = request.uri().path().strip_prefix("/api/v1/");
    let resource = resource.and_then(|path| path.split(['/', ':']).next());
    let host = request.headers().get(header::HOST);
    let host = host.and_then(|host| Authority::try_from(host.as_bytes()).ok());
    let is_loopback = host.is_some_and(|host| {
        let address = host
            .host()
            .trim_matches(['[', ']'])
            .parse::<std::net::IpAddr>();
        host.host() == "localhost" || address.is_ok_and(|address| address.is_loopback())
    });
    matches!(
        resource,
        Some("status" | "routes" | "brokers" | "sessions" | "deadletters")
    ) && is_loopback
        && !is_cross_site(request, "http://")
}
