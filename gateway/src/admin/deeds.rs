//! Requests that change something are done to their end, with their audit line, also when whoever asked hangs up.
//!
//! # Limits
//! [`AT_ONCE`] of them at once; one more is answered 503.

use std::sync::Arc;

use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::http::{Method, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use tokio::sync::Semaphore;
use tokio_util::task::TaskTracker;

use super::problem::Problem;
use super::{MAX_BODY, MAX_CONNECTIONS};

/// Each connection has one, and as many may have hung up.
const AT_ONCE: usize = 2 * MAX_CONNECTIONS;

/// What is being done.
#[derive(Debug)]
pub(super) struct Deeds {
    tasks: TaskTracker,
    places: Arc<Semaphore>,
}

impl Default for Deeds {
    fn default() -> Self {
        Self {
            tasks: TaskTracker::new(),
            places: Arc::new(Semaphore::new(AT_ONCE)),
        }
    }
}

impl Deeds {
    /// Whether the method only looks.
    pub(super) fn is_look(method: &Method) -> bool {
        method == Method::GET || method == Method::HEAD
    }

    /// Answers a request of somebody who may do it; `has_asked` is called when all of it is here.
    pub(super) async fn run(
        &self,
        request: Request,
        next: Next,
        has_asked: impl FnOnce(),
    ) -> Response {
        let Ok(place) = Arc::clone(&self.places).try_acquire_owned() else {
            return Problem::new(
                StatusCode::SERVICE_UNAVAILABLE,
                "busy",
                "temporarily unavailable",
            )
            .with("too many actions are in progress; try again later")
            .into_response();
        };
        let (parts, body) = request.into_parts();
        let Ok(body) = to_bytes(body, MAX_BODY).await else {
            let (status, code) = (StatusCode::PAYLOAD_TOO_LARGE, "too_large");
            return Problem::new(status, code, "request body exceeds 1 MiB").into_response();
        };
        has_asked();
        let request = Request::from_parts(parts, Body::from(body));
        let done = self.tasks.spawn(async move {
            let _place = place;
            next.run(request).await
        });
        done.await.unwrap_or_else(|panicked| {
            let (status, code) = (StatusCode::INTERNAL_SERVER_ERROR, "internal");
            Problem::new(status, code, "internal error")
                .with(panicked.to_string())
                .into_response()
        })
    }

    /// Waits for what is under way; nothing new may be begun any more.
    pub(super) async fn finished(&self) {
        self.tasks.close();
        self.tasks.wait().await;
    }
}

#[cfg(test)]
mod tests {
    use axum::Router;
    use axum::middleware::from_fn;
    use axum::routing::post;
    use tokio::io::AsyncWriteExt as _;
    use tokio::net::{TcpListener, TcpStream};
    use tokio::task::JoinSet;
    use tokio_util::sync::CancellationToken;

    use super::*;

    #[tokio::test]
    async fn gateway_4_what_was_begun_is_done_when_its_asker_hangs_up() {
        let [begun, left, go, done] = std::array::from_fn(|_| CancellationToken::new());
        let deed = {
            let (begun, go, done) = (begun.clone(), go.clone(), done.clone());
            move || async move {
                begun.cancel();
                go.cancelled().await;
                done.cancel();
            }
        };
        let deeds = Arc::new(Deeds::default());
        let leaves = left.clone();
        let guard = from_fn(move |request: Request, next: Next| {
            let (deeds, leaves) = (Arc::clone(&deeds), leaves.clone());
            async move {
                let _left = leaves.drop_guard();
                deeds.run(request, next, || {}).await
            }
        });
        let router = Router::new().route("/", post(deed)).layer(guard);
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap())
            .await
            .unwrap();
        let mut server = JoinSet::new();
        server.spawn(axum::serve(listener, router).into_future());
        let request = b"POST / HTTP/1.1\r\nhost: x\r\ncontent-length: 0\r\n\r\n";
        client.write_all(request).await.unwrap();
        begun.cancelled().await;
        drop(client);
        left.cancelled().await;
        go.cancel();
        done.cancelled().await;
    }
}
