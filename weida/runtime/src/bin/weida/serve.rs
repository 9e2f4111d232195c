//! `weida serve`: runs one endpoint, such as an echo replier, a printing puller or a publisher of
//! stdin lines.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::FutureExt as _;
use tokio::io::AsyncWriteExt;
use tokio::task::JoinSet;
use weida::{ClientTls, Identity, IncomingRequest, Listener, TransferMeta, Trust, UnixAddr};
use weida_core::topic::MAX_TOPIC_BYTES;

use crate::args::{Framing, PrintArgs, ServeArgs};
use crate::body::{PayloadSource, copy_with_timeouts};
use crate::client;
use crate::exit::{CliError, transfer_error};
use crate::lines::{StdinLines, send_and_print};
use crate::listen_addr::ListenAddr;
use crate::output::{Output, read_arrived, to_stdout};
use crate::signal::shutdown_signal;
use crate::text::{Escaped, status};

/// A transfer that makes no progress for this long is abandoned. Its size and total duration are
/// not limited.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of transfers processed concurrently. Others wait in the endpoint's queue.
const MAX_CONCURRENT_TRANSFERS: usize = 64;
/// Maximum number of printed messages whose reports `--sink` sends together.
const MAX_UNREPORTED: usize = 256;
/// Size of the copy buffer for `--echo`.
const ECHO_CHUNK_BYTES: usize = 8 * 1024;
/// Size of the copy buffer for printing.
const SINK_CHUNK_BYTES: usize = 64 * 1024;
/// Read size for `--discard`.
const DISCARD_CHUNK_BYTES: usize = 256 * 1024;
/// Polling interval of `--wait-subscribers`.
const SUBSCRIBER_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Maximum size of the reply for `--survey`, which is buffered in memory.
const MAX_REPLY_BYTES: usize = 1024 * 1024;
/// Delay between attempts to connect to a bus member.
const JOIN_RETRY_DELAY: Duration = Duration::from_millis(200);

/// Runs the command.
pub(crate) async fn run(args: &ServeArgs) -> Result<(), CliError> {
    let listen_addr = ListenAddr::parse(&args.url)?;
    // Checked here because clap ignores `requires` when the required option conflicts with a given
    // one.
    if !args.bus && !args.join.is_empty() {
        return Err(CliError::usage("--join requires --bus"));
    }
    if !args.publish && !args.radio && args.wait_subscribers > 0 {
        return Err(CliError::usage(
            "--wait-subscribers requires --pub or --radio",
        ));
    }
    if args.discard && !args.sink {
        return Err(CliError::usage("--discard requires --sink"));
    }
    for url in &args.join {
        client::require_fingerprint(url)?;
    }
    let runtime = client::runtime()?;
    let listener = runtime.listener();
    let failed = |error| CliError::weida(&args.url, &error);
    // Register the endpoint before binding, so that no client finds the path empty.
    let register =
        |tls| Service::register(args, &listener, listen_addr.path(), tls).map_err(failed);
    let tls = ClientTls::new(Trust::by_address());
    let (service, bound) = match &listen_addr {
        ListenAddr::Quic { bind, path } => {
            let identity = identity(args)?;
            let service = register(tls.with_identity(identity.clone()))?;
            let bound = bind_quic(args, &listener, *bind, path, identity).await?;
            (service, bound)
        }
        ListenAddr::Unix(addr) => (register(tls)?, bind_unix(args, &listener, addr)?),
    };
    let line = if args.json {
        let mut line = serde_json::json!({ "schema": 1, "address": bound.address });
        if let Some(fingerprint) = bound.fingerprint {
            line["fingerprint"] = fingerprint.to_string().into();
        }
        format!("{line}\n")
    } else {
        format!("{}\n", bound.address)
    };
    // Install the signal handlers first: the reader of the address may send a signal immediately.
    let stop = shutdown_signal();
    to_stdout(line.as_bytes())?;

    tokio::select! {
        biased;
        () = stop => {}
        result = service.run(args) => result?,
    }
    drop(bound.binding);
    client::finish(runtime).await;
    Ok(())
}

/// A bound socket and the address that clients connect to.
struct BoundServer {
    address: String,
    /// The server's fingerprint; `None` for a Unix socket.
    fingerprint: Option<weida::Fingerprint>,
    binding: Binding,
}

#[expect(dead_code, reason = "kept alive until dropped")]
enum Binding {
    Quic(weida::Binding),
    Unix(weida::UnixBinding),
}

/// Loads or generates the server's identity.
fn identity(args: &ServeArgs) -> Result<Identity, CliError> {
    match &args.identity {
        Some(path) => client::load_or_create(path),
        None => Identity::generate_for(["localhost", "127.0.0.1", "::1"])
            .map_err(|error| CliError::usage(format!("cannot create an identity: {error}"))),
    }
}

async fn bind_quic(
    args: &ServeArgs,
    listener: &Listener,
    bind: SocketAddr,
    path: &str,
    identity: Identity,
) -> Result<BoundServer, CliError> {
    if let Some(path) = &args.cert_out {
        let pem = identity
            .certificate_pem()
            .map_err(|error| CliError::usage(error.to_string()))?;
        std::fs::write(path, pem).map_err(|error| CliError::file("write", path, error))?;
    }
    let fingerprint = identity
        .fingerprint()
        .map_err(|error| CliError::usage(error.to_string()))?;
    let binding = listener
        .bind_quic(bind, identity)
        .await
        .map_err(|error| CliError::weida(&args.url, &error))?;
    if binding.local_addr().ip().is_unspecified() {
        status!(
            "listening on all interfaces; to connect, replace the IP in the address with this \
             machine's host name or IP"
        );
    }
    Ok(BoundServer {
        address: format!("weida://{fingerprint}@{}{path}", binding.local_addr()),
        fingerprint: Some(fingerprint),
        binding: Binding::Quic(binding),
    })
}

fn bind_unix(
    args: &ServeArgs,
    listener: &Listener,
    addr: &UnixAddr,
) -> Result<BoundServer, CliError> {
    if args.identity.is_some() || args.cert_out.is_some() {
        return Err(CliError::usage(
            "--identity and --cert-out cannot be used with a Unix socket, which does not use TLS",
        ));
    }
    let binding = listener
        .bind_unix(&addr.socket)
        .map_err(|error| CliError::weida(&args.url, &error))?;
    Ok(BoundServer {
        address: addr.to_string(),
        fingerprint: None,
        binding: Binding::Unix(binding),
    })
}

/// The endpoint being served.
enum Service {
    Echo(weida::Replier),
    Sink(weida::Puller),
    /// The publisher and the number of subscribers to wait for.
    Publish(weida::Publisher, usize),
    Radio(weida::Radio, usize),
    Survey(weida::Respondent),
    Pair(weida::Paired),
    Bus(weida::BusMember),
}

impl Service {
    fn register(
        args: &ServeArgs,
        listener: &Listener,
        path: &str,
        tls: ClientTls,
    ) -> Result<Self, weida::Error> {
        Ok(if args.echo {
            Self::Echo(listener.replier(path)?)
        } else if args.sink {
            Self::Sink(listener.puller(path)?)
        } else if args.radio {
            Self::Radio(listener.radio(path)?, args.wait_subscribers)
        } else if args.survey {
            Self::Survey(listener.respondent(path)?)
        } else if args.pair {
            Self::Pair(listener.pair(path)?)
        } else if args.bus {
            Self::Bus(listener.bus(path, tls)?)
        } else {
            Self::Publish(listener.publisher(path)?, args.wait_subscribers)
        })
    }

    async fn run(self, args: &ServeArgs) -> Result<(), CliError> {
        match self {
            Self::Echo(replier) => echo(replier).await,
            Self::Sink(puller) if args.discard => discard(puller).await,
            Self::Sink(puller) => sink(puller).await,
            Self::Publish(publisher, min_subscribers) => {
                while publisher.subscriber_count() < min_subscribers {
                    tokio::time::sleep(SUBSCRIBER_POLL_INTERVAL).await;
                }
                publish(publisher).await
            }
            Self::Radio(radio, min_subscribers) => {
                while radio.dish_count() < min_subscribers {
                    tokio::time::sleep(SUBSCRIBER_POLL_INTERVAL).await;
                }
                broadcast_segments(radio).await
            }
            Self::Survey(respondent) => survey(respondent).await,
            Self::Pair(pair) => {
                let failed = |error| CliError::weida(pair.path(), &error);
                let send = async |line: &[u8]| pair.send(line).await.map_err(failed);
                let recv = async || pair.recv().await.map_err(failed);
                send_and_print(send, recv, &PRINT_ALL).await
            }
            Self::Bus(member) => bus(Arc::new(member), &args.join).await,
        }
    }
}

/// Print options for modes that run until the process is stopped.
const PRINT_ALL: PrintArgs = PrintArgs {
    count: None,
    framing: Framing::Line,
    max_bytes: usize::MAX,
};

/// Prints each request and replies with the contents of stdin.
async fn survey(respondent: weida::Respondent) -> Result<(), CliError> {
    let payload = PayloadSource::open(None)
        .await?
        .read_all(MAX_REPLY_BYTES)
        .await?;
    let mut out = tokio::io::stdout();
    loop {
        let mut request = respondent
            .accept()
            .await
            .map_err(|error| CliError::weida(respondent.path(), &error))?;
        let copied = print(request.body(), &mut out).await;
        check_copy(copied)?;
        end_line(&mut out).await?;
        let sending = async {
            let mut reply = request.reply(TransferMeta::default()).await?;
            reply.write_all(&payload).await?;
            reply.finish().map(drop)
        };
        match tokio::time::timeout(STALL_TIMEOUT, sending).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => status!("abandoned: {error}"),
            Err(_) => status!(
                "abandoned: transfer stalled for {} s",
                STALL_TIMEOUT.as_secs()
            ),
        }
    }
}

/// Connects to the other members in the background while exchanging messages with those already
/// connected.
async fn bus(member: Arc<weida::BusMember>, member_urls: &[String]) -> Result<(), CliError> {
    let mut joins = JoinSet::new();
    for url in member_urls {
        joins.spawn(join(Arc::clone(&member), url.clone()));
    }
    let joining = async {
        while let Some(joined) = joins.join_next().await {
            if let Ok(failed @ Err(_)) = joined {
                return failed;
            }
        }
        std::future::pending().await
    };
    let send = async |line: &[u8]| {
        let sent = member.send(line).await;
        let reached = sent.map_err(|error| CliError::weida(member.path(), &error))?;
        status!("sent to {reached}");
        Ok(())
    };
    let recv = async || {
        let received = member.recv().await;
        received.map_err(|error| CliError::weida(member.path(), &error))
    };
    tokio::select! {
        failed = joining => failed,
        done = send_and_print(send, recv, &PRINT_ALL) => done,
    }
}

/// Connects to a member, retrying on connection and I/O errors.
async fn join(member: Arc<weida::BusMember>, url: String) -> Result<(), CliError> {
    let url = &*url;
    let mut reported = false;
    loop {
        match member.connect(url).await {
            Ok(()) => {
                status!("joined {}", Escaped(url));
                return Ok(());
            }
            Err(error @ (weida::Error::ConnectionLost(_) | weida::Error::Io(_))) => {
                if !std::mem::replace(&mut reported, true) {
                    status!("cannot reach {} yet, retrying: {error}", Escaped(url));
                }
                tokio::time::sleep(JOIN_RETRY_DELAY).await;
            }
            Err(error) => return Err(CliError::dial(url, &error)),
        }
    }
}

async fn echo(replier: weida::Replier) -> Result<(), CliError> {
    let mut running = JoinSet::new();
    loop {
        tokio::select! {
            biased;
            Some(_) = running.join_next() => {}
            request = replier.accept(), if running.len() < MAX_CONCURRENT_TRANSFERS => {
                let request = request.map_err(|error| CliError::weida(replier.path(), &error))?;
                running.spawn(echo_request(request));
            }
        }
    }
}

/// Streams the request body back as the reply.
async fn echo_request(mut request: IncomingRequest) {
    let mut body = request.take_body();
    let mut meta = TransferMeta::default();
    if let Some(content_type) = &body.meta().content_type {
        meta = meta.with_content_type(content_type.clone());
    }
    if let Some(len) = body.meta().content_len {
        meta = meta.with_content_len(len);
    }
    let result = async {
        let mut reply = request.reply(meta).await.map_err(std::io::Error::from)?;
        copy_with_timeouts(
            &mut body,
            &mut reply,
            ECHO_CHUNK_BYTES,
            STALL_TIMEOUT,
            STALL_TIMEOUT,
        )
        .await?;
        reply.finish().map(drop).map_err(std::io::Error::from)
    };
    if let Err(error) = result.await {
        status!("abandoned: {error}");
    }
}

/// Prints a payload. Writing has no timeout, so a slow reader of stdout applies backpressure.
async fn print(
    payload: &mut weida::IncomingTransfer,
    out: &mut tokio::io::Stdout,
) -> std::io::Result<u64> {
    copy_with_timeouts(payload, out, SINK_CHUNK_BYTES, STALL_TIMEOUT, Duration::MAX).await
}

/// Prints the pushed messages. Those that arrive together are written and then reported together.
async fn sink(puller: weida::Puller) -> Result<(), CliError> {
    let mut out = Output::new();
    let mut unreported = Vec::new();
    loop {
        let received = if let Some(received) = puller.recv().now_or_never() {
            received
        } else {
            flush_and_report(&mut out, &mut unreported).await?;
            puller.recv().await
        };
        let mut transfer = received.map_err(|error| CliError::weida(puller.path(), &error))?;
        if let Some(topic) = &transfer.meta().topic {
            out.push_topic(topic);
        }
        let (start, is_complete) = read_arrived(&mut transfer);
        out.pending.extend_from_slice(&start);
        let mut printed = Some(start.len() as u64);
        if !is_complete {
            flush_and_report(&mut out, &mut unreported).await?;
            let copied = print(&mut transfer, &mut out.stdout).await;
            printed = copied.as_ref().ok().map(|rest| start.len() as u64 + rest);
            check_copy(copied)?;
        }
        out.pending.push(b'\n');
        unreported.push((transfer, printed));
        if out.is_full() || unreported.len() >= MAX_UNREPORTED {
            flush_and_report(&mut out, &mut unreported).await?;
        }
    }
}

async fn flush_and_report(
    out: &mut Output,
    unreported: &mut Vec<(weida::IncomingTransfer, Option<u64>)>,
) -> Result<(), CliError> {
    out.flush().await.map_err(CliError::stdout)?;
    for (transfer, printed) in unreported.drain(..) {
        send_report(&transfer, printed).await;
    }
    Ok(())
}

/// Sends the report that the sender requested, if any: `Accepted` for a complete payload of
/// `bytes`, and a cancellation for an incomplete one.
async fn send_report(transfer: &weida::IncomingTransfer, bytes: Option<u64>) {
    let Some(mut reporter) = transfer.reporter() else {
        return;
    };
    let (level, offset) = match bytes {
        Some(bytes) => (weida::Acknowledgement::Accepted.into(), bytes),
        None => (weida::REFUSED_LEVEL, weida::codes::CANCELED),
    };
    let sent = async {
        reporter.report(level, offset).await?;
        reporter.finish().await
    };
    if let Err(error) = sent.await {
        status!("failed to send a report: {error}");
    }
}

/// Reads and counts payloads concurrently.
async fn discard(puller: weida::Puller) -> Result<(), CliError> {
    let puller = Arc::new(puller);
    let stats = Arc::new(DiscardStats::default());
    let _print_on_drop = PrintOnDrop(&stats);
    let mut readers = JoinSet::new();
    for _ in 0..MAX_CONCURRENT_TRANSFERS {
        let puller = Arc::clone(&puller);
        let stats = Arc::clone(&stats);
        readers.spawn(async move {
            loop {
                let transfer = match puller.recv().await {
                    Ok(transfer) => transfer,
                    Err(error) => return error,
                };
                stats.read(transfer).await;
            }
        });
    }
    match readers.join_next().await {
        Some(Ok(error)) => Err(CliError::weida(puller.path(), &error)),
        Some(Err(_)) | None => Ok(()),
    }
}

/// Counters of `--discard`.
#[derive(Default)]
struct DiscardStats {
    payloads: AtomicU64,
    bytes: AtomicU64,
    abandoned: AtomicU64,
}

impl DiscardStats {
    async fn read(&self, mut transfer: weida::IncomingTransfer) {
        let mut bytes = 0;
        loop {
            let next =
                tokio::time::timeout(STALL_TIMEOUT, transfer.read_chunk(DISCARD_CHUNK_BYTES));
            let (counter, complete) = match next.await {
                Ok(Ok(Some(chunk))) => {
                    let read = chunk.len() as u64;
                    bytes += read;
                    self.bytes.fetch_add(read, Ordering::Relaxed);
                    continue;
                }
                Ok(Ok(None)) => (&self.payloads, Some(bytes)),
                Ok(Err(_)) | Err(_) => (&self.abandoned, None),
            };
            counter.fetch_add(1, Ordering::Relaxed);
            return send_report(&transfer, complete).await;
        }
    }
}

/// Prints the counters when dropped, so that they also appear after a signal.
struct PrintOnDrop<'a>(&'a DiscardStats);

impl Drop for PrintOnDrop<'_> {
    fn drop(&mut self) {
        let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        status!(
            "{} payloads, {} bytes, {} abandoned",
            load(&self.0.payloads),
            load(&self.0.bytes),
            load(&self.0.abandoned)
        );
    }
}

/// Reports an incomplete or stalled payload and continues. Fails only on stdout errors.
fn check_copy(copied: std::io::Result<u64>) -> Result<(), CliError> {
    match copied {
        Ok(_) => Ok(()),
        Err(error)
            if transfer_error(&error).is_some() || error.kind() == std::io::ErrorKind::TimedOut =>
        {
            status!("abandoned: {error}");
            Ok(())
        }
        Err(error) => Err(CliError::stdout(error)),
    }
}

async fn end_line(out: &mut tokio::io::Stdout) -> Result<(), CliError> {
    out.write_all(b"\n").await.map_err(CliError::stdout)?;
    out.flush().await.map_err(CliError::stdout)
}

/// Publishes lines until stdin ends. The drain at exit delivers the remaining messages.
async fn publish(publisher: weida::Publisher) -> Result<(), CliError> {
    let mut lines = StdinLines::new();
    while let Some(line) = lines.next().await? {
        let (topic, body) = split_line(line);
        match publisher.publish(topic, body.to_vec()) {
            Ok(copies) => status!("published to {copies}"),
            Err(error) if topic.len() > MAX_TOPIC_BYTES => {
                status!(
                    "refused: a topic of {} bytes; at most {MAX_TOPIC_BYTES} are allowed: {error}",
                    topic.len()
                );
            }
            Err(error) => status!("refused: {error}"),
        }
    }
    Ok(())
}

async fn broadcast_segments(radio: weida::Radio) -> Result<(), CliError> {
    let mut lines = StdinLines::new();
    while let Some(line) = lines.next().await? {
        let (topic, body) = split_line(line);
        let sent = radio.segment(topic, weida::SegmentTerms::default());
        let sent = sent.and_then(|mut segment| {
            segment.write(body.to_vec())?;
            Ok((segment.number(), segment.finish()))
        });
        match sent {
            Ok((number, copies)) => status!("segment {number} to {copies}"),
            Err(error) => status!("refused: {error}"),
        }
    }
    Ok(())
}

/// Splits a line at the first space into topic and payload. Without a space, or if the topic is not
/// UTF-8, the whole line is the payload and the topic is empty.
fn split_line(line: &[u8]) -> (&str, &[u8]) {
    let Some(space) = line.iter().position(|byte| *byte == b' ') else {
        return ("", line);
    };
    let (topic, rest) = line.split_at(space);
    match std::str::from_utf8(topic) {
        Ok(topic) => (topic, rest.get(1..).unwrap_or_default()),
        Err(_) => ("", line),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_splits_into_topic_and_payload() {
        assert_eq!(split_line(b"a.b hello world"), ("a.b", &b"hello world"[..]));
        assert_eq!(split_line(b"hello"), ("", &b"hello"[..]));
        assert_eq!(split_line(b" hello"), ("", &b"hello"[..]));
        assert_eq!(split_line(b"\xff hello"), ("", &b"\xff hello"[..]));
    }
}
