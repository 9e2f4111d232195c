//! Runs mutating requests to completion, including their audit record, even if the client
//! disconnects.
//!
//! # Limits
//! At most [`MAX_ACTIONS`] run at once. Further requests get 503.

use std::sync::Arc;

use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::http::{Method, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use smart_default::SmartDefault;
use tokio::sync::Semaphore;
use tokio_util::task::TaskTracker;

use super::problem::Problem;
use super::{MAX_BODY, MAX_CONNECTIONS};

/// Maximum number of concurrent actions: one per open connection, plus as many again for clients
/// that have disconnected.
const MAX_ACTIONS: usize = 2 * MAX_CONNECTIONS;

/// The mutating requests that are in progress.
#[derive(Debug, SmartDefault)]
pub(super) struct PendingActions {
    tasks: TaskTracker,
    #[default(Arc::new(Semaphore::new(MAX_ACTIONS)))]
    permits: Arc<Semaphore>,
}

impl PendingActions {
    /// Returns whether the method is read-only.
    pub(super) fn is_read_only(method: &Method) -> bool {
        method == Method::GET || method == Method::HEAD
    }

    /// Handles an authorized request on its own task. Calls `on_received` once the whole body has
    /// been read.
    pub(super) async fn run(
        &self,
        request: Request,
        next: Next,
        on_received: impl FnOnce(),
    ) -> Response {
        let Ok(permit) = Arc::clone(&self.permits).try_acquire_owned() else {
            return Problem::busy("too many actions are in progress; try again later")
                .into_response();
        };
        let (parts, body) = request.into_parts();
        let Ok(body) = to_bytes(body, MAX_BODY).await else {
            let status = StatusCode::PAYLOAD_TOO_LARGE;
            let code = "too_large";
            return Problem::new(status, code, "request body exceeds 1 MiB").into_response();
        };
        on_received();
        let request = Request::from_parts(parts, Body::from(body));
        let task = self.tasks.spawn(async move {
            let _permit = permit;
            next.run(request).await
        });
        task.await
            .unwrap_or_else(|error| Problem::internal(&error).into_response())
    }

    /// Closes the tracker and waits for the actions in progress.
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
    async fn action_completes_after_the_client_disconnects() {
        let [started, disconnected, proceed, done] =
            std::array::from_fn(|_| CancellationToken::new());
        let handler = {
            let started = started.clone();
            let proceed = proceed.clone();
            let done = done.clone();
            move || async move {
                started.cancel();
                proceed.cancelled().await;
                done.cancel();
            }
        };
        let actions = Arc::new(PendingActions::default());
        let on_disconnect = disconnected.clone();
        let guard = from_fn(move |request: Request, next: Next| {
            let actions = Arc::clone(&actions);
            let on_disconnect = on_disconnect.clone();
            async move {
                let _guard = on_disconnect.drop_guard();
                actions.run(request, next, || {}).await
            }
        });
        let router = Router::new().route("/", post(handler)).layer(guard);
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap())
            .await
            .unwrap();
        let mut server = JoinSet::new();
        server.spawn(axum::serve(listener, router).into_future());
        let request = b"POST / HTTP/1.1\r\nhost: x\r\ncontent-length: 0\r\n\r\n";
        client.write_all(request).await.unwrap();
        started.cancelled().await;
        drop(client);
        disconnected.cancelled().await;
        proceed.cancel();
        done.cancelled().await;
    }
}
