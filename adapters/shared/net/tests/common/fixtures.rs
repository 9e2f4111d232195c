//! An HTTP server on loopback that counts its requests and connections.

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::SeqCst;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper::{HeaderMap, Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use weida_net::http::{
    HttpClient, HttpEndpoint, HttpError, HttpOptions, URLS, full_body, read_body,
};

#[derive(Default)]
pub(crate) struct Counts {
    pub(crate) requests: AtomicUsize,
    pub(crate) opened: AtomicUsize,
    pub(crate) closed: AtomicUsize,
}

/// Responds with the request's head, except to `/close` and `/hang`.
pub(crate) async fn serve(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    is_http2: bool,
    counts: Arc<Counts>,
) {
    counts.opened.fetch_add(1, SeqCst);
    let service = service_fn(|request: Request<Incoming>| {
        counts.requests.fetch_add(1, SeqCst);
        async move {
            match request.uri().path() {
                "/close" => return Err("closed on request"),
                "/hang" => pending().await,
                _ => {}
            }
            let head = format!("{} {:?}", request.uri(), request.headers());
            let trailers = HeaderMap::from_iter([("end".parse().unwrap(), 1.into())]);
            let trailers = std::future::ready(is_http2.then_some(Ok(trailers)));
            let body = Full::<Bytes>::from(head).with_trailers(trailers);
            Ok(Response::new(body))
        }
    });
    let stream = TokioIo::new(stream);
    let http1 = http1::Builder::new();
    let http2 = http2::Builder::new(TokioExecutor::new());
    drop(if is_http2 {
        http2.serve_connection(stream, service).await
    } else {
        http1.serve_connection(stream, service).await
    });
    counts.closed.fetch_add(1, SeqCst);
}

pub(crate) fn client(url: &str, options: HttpOptions) -> HttpClient {
    HttpClient::new(HttpEndpoint::Url(URLS.parse(url).unwrap()), options)
}

pub(crate) async fn start(options: HttpOptions) -> (HttpClient, Arc<Counts>, JoinSet<()>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let counts = Arc::<Counts>::default();
    let mut task = JoinSet::new();
    let shared = Arc::clone(&counts);
    task.spawn(async move {
        let mut connections = JoinSet::new();
        while let Ok((stream, _)) = listener.accept().await {
            connections.spawn(serve(stream, false, Arc::clone(&shared)));
        }
    });
    (client(&url, options), counts, task)
}

pub(crate) fn request(path: &str) -> Request<Bytes> {
    Request::post(path).body(Bytes::new()).unwrap()
}

pub(crate) async fn post(client: &HttpClient, path: &str) -> Result<String, HttpError> {
    let response = client.send(request(path).map(full_body)).await?;
    let mut body = Vec::new();
    (read_body(response.into_body(), 1024, &mut body).await).unwrap();
    Ok(String::from_utf8(body).unwrap())
}
