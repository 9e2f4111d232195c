//! Follows the redirects of a route's requests.
//!
//! | Request | Follows |
//! | --- | --- |
//! | GET | any redirect, except from `https` to `http`, or from a public address to another kind |
//! | any other | 307 and 308 within the origin, because only those keep the body |

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use http::{Method, Request, StatusCode};
use parking_lot::Mutex;
use weida_net::BrokerUrl;
use weida_net::http::{HttpError, Redirect};

use super::connection::{BodyLimit, Client, Response, Trust};
use super::secrets::RoutePath;

/// The most redirects that one request follows.
const MAX_REDIRECTS: usize = 5;

/// The reason why a redirect is not followed.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Unfollowed {
    #[error("only a GET follows a redirect to another origin, or one that drops the body")]
    NotGet,
    #[error("the gateway follows no redirect from https to http")]
    Downgrade,
    #[error("the gateway follows at most {MAX_REDIRECTS} redirects")]
    TooMany,
    #[error("the route was paused")]
    Paused,
}

/// The reason why a request has no response.
#[derive(Debug)]
pub(crate) enum Unanswered {
    /// The configured server has failed.
    Server(HttpError),
    /// Another origin may have received the request. That says nothing about the configured server.
    Elsewhere(HttpError),
}

/// Checks whether a request with this `method` may follow a redirect from one origin to another.
pub(crate) fn check(
    method: &Method,
    status: StatusCode,
    from: &BrokerUrl,
    to: &BrokerUrl,
) -> Result<(), Unfollowed> {
    let keeps_body = matches!(status.as_u16(), 307 | 308);
    if method != Method::GET && !(keeps_body && from == to) {
        Err(Unfollowed::NotGet)
    } else if from.tls && !to.tls {
        Err(Unfollowed::Downgrade)
    } else {
        Ok(())
    }
}

/// The clients for the latest targets of redirects, which keep their connections.
#[derive(Default)]
pub(crate) struct Redirects(Mutex<VecDeque<Arc<Client>>>);

impl Redirects {
    /// Follows the redirects from the `response` that `client` has received for `request`. If one cannot
    /// be followed, or the route `is_paused` by then, returns that one.
    ///
    /// # Errors
    /// Fails if a request gets no response, unless it is to another origin that cannot be reached.
    pub(crate) async fn follow(
        &self,
        client: &Client,
        mut request: Request<Bytes>,
        mut response: Response,
        path: RoutePath<'_>,
        limit: BodyLimit,
        is_paused: impl Fn() -> bool,
    ) -> Result<Response, Unanswered> {
        let mut origin = client.url.clone();
        let mut trust = client.trust;
        let mut followed = 0;
        while let Some(redirect) = Redirect::read(&response.head, &origin, request.uri()) {
            let allowed = if followed == MAX_REDIRECTS {
                Err(Unfollowed::TooMany)
            } else if is_paused() {
                Err(Unfollowed::Paused)
            } else {
                check(
                    request.method(),
                    response.head.status,
                    &origin,
                    &redirect.origin,
                )
            };
            if let Err(reason) = allowed {
                response.redirect_note = Some(reason.to_string());
                break;
            }
            // Credentials do not return with a redirect back, whose path the other origin has chosen.
            trust.gets_credentials &= redirect.origin == origin;
            // Even the same host name may now resolve to a private address. A proxy resolves the
            // configured one itself, and may be the only one that can.
            let is_left_to_proxy = trust.gets_credentials && client.http.has_proxy();
            trust.is_public_only |= redirect.is_from_public && !is_left_to_proxy;
            origin = redirect.origin;
            *request.uri_mut() = redirect.target;
            followed += 1;
            if trust == client.trust {
                let result = client.send(request.clone(), path, limit).await;
                response = result.map_err(Unanswered::Server)?;
                continue;
            }
            let other = self.client_for(client, &origin, trust);
            response = match other.send(request.clone(), path, limit).await {
                Ok(answer) => answer,
                Err(error) if trust.gets_credentials => return Err(Unanswered::Server(error)),
                Err(error @ HttpError::Connect(_)) => {
                    response.redirect_note = Some(format!("the redirect failed: {error}"));
                    break;
                }
                Err(error) => return Err(Unanswered::Elsewhere(error)),
            };
            if !trust.gets_credentials {
                let note = format!("a redirect has led to {origin}, which gets no login or header");
                response.redirect_note = Some(note);
            }
        }
        Ok(response)
    }

    fn client_for(&self, first: &Client, origin: &BrokerUrl, trust: Trust) -> Arc<Client> {
        let mut clients = self.0.lock();
        let mut known = clients.iter();
        if let Some(client) = known.find(|client| client.url == *origin && client.trust == trust) {
            return Arc::clone(client);
        }
        let client = Arc::new(first.redirected(origin, trust));
        clients.push_front(Arc::clone(&client));
        clients.truncate(MAX_REDIRECTS);
        client
    }
}

#[cfg(test)]
mod tests {
    use weida_net::http::URLS;

    use super::*;

    #[test]
    fn get_may_upgrade_to_https_but_not_return_to_http() {
        let [plain, secure] = ["http://a", "https://a"].map(|url| URLS.parse(url).unwrap());
        let get = |from, to| check(&Method::GET, StatusCode::FOUND, from, to);
        assert_eq!(get(&plain, &secure), Ok(()));
        assert_eq!(get(&secure, &plain), Err(Unfollowed::Downgrade));
    }
}
