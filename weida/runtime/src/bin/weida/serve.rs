//! `weida serve`: a replier that echoes, a puller that prints, a publisher or a radio of stdin lines, a respondent, an end of
//! a pair or a member of a bus.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::io::AsyncWriteExt;
use tokio::task::JoinSet;
use weida::{ClientTls, Identity, IncomingRequest, Listener, TransferMeta, Trust, UnixAddr};
use weida_core::topic::MAX_TOPIC_BYTES;

use crate::args::{Framing, PrintArgs, ServeArgs};
use crate::body::{Source, stream_or_stall};
use crate::client;
use crate::exit::Failure;
use crate::lines::{Lines, talk};
use crate::place::Place;
use crate::sub::stopped;
use crate::text::{Escaped, tell, to_stdout};

/// A body that has not moved for this long is abandoned. One that moves may be of any size and take as long as it needs.
const STALL: Duration = Duration::from_secs(30);
/// Requests echoed at once; the next one waits in the replier's queue.
const MAX_ECHOES: usize = 64;
/// Copy size of an echo.
const ECHO_CHUNK_BYTES: usize = 8 * 1024;
/// Copy size of a printed payload.
const SINK_CHUNK_BYTES: usize = 64 * 1024;
/// Read size of a payload that is only counted.
const DISCARD_CHUNK_BYTES: usize = 256 * 1024;
/// How often `--wait-subscribers` counts.
const LOOK: Duration = Duration::from_millis(20);
/// Largest answer of `--survey`, which is held in memory.
const MAX_ANSWER_BYTES: usize = 1024 * 1024;
/// Between two attempts to join a member that is not there yet.
const JOIN_AGAIN: Duration = Duration::from_millis(200);

/// Runs the command.
pub(crate) async fn run(args: &ServeArgs) -> Result<(), Failure> {
    let place = Place::parse(&args.url)?;
    // Not left to the parser: it asks for no option that excludes one given.
    if !args.bus && !args.join.is_empty() {
        return Err(Failure::usage("--join requires --bus"));
    }
    if !args.publish && !args.radio && args.wait_subscribers > 0 {
        return Err(Failure::usage(
            "--wait-subscribers requires --pub or --radio",
        ));
    }
    if args.discard && !args.sink {
        return Err(Failure::usage("--discard requires --sink"));
    }
    for url in &args.join {
        client::must_name_a_key(url)?;
    }
    let runtime = client::runtime()?;
    let listener = runtime.listener();
    let failed = |error| Failure::weida(&args.url, &error);
    let identity = match &place {
        Place::Quic { .. } => Some(identity(args)?),
        Place::Unix(_) => None,
    };
    let mut terms = ClientTls::new(Trust::by_address());
    if let Some(identity) = &identity {
        terms = terms.with_identity(identity.clone());
    }
    let service = Service::register(args, &listener, place.path(), terms).map_err(failed)?;
    let bound = match (&place, identity) {
        (Place::Quic { bind, path }, Some(identity)) => {
            on_quic(args, &listener, *bind, path, identity).await?
        }
        (Place::Quic { .. }, None) => return Err(Failure::usage("an identity is missing")),
        (Place::Unix(addr), _) => on_a_socket(args, &listener, addr)?,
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
    // Whoever reads the line may stop this process at once.
    let stop = stopped();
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

/// What was bound, held while it is served.
struct Served {
    address: String,
    /// The key it proves; a socket proves none.
    fingerprint: Option<weida::Fingerprint>,
    binding: Binding,
}

#[expect(dead_code, reason = "kept alive until dropped")]
enum Binding {
    Quic(weida::Binding),
    Unix(weida::UnixBinding),
}

/// The key it proves.
fn identity(args: &ServeArgs) -> Result<Identity, Failure> {
    match &args.identity {
        Some(path) => client::load_or_create(path),
        None => Identity::generate_for(["localhost", "127.0.0.1", "::1"])
            .map_err(|error| Failure::usage(format!("cannot create an identity: {error}"))),
    }
}

async fn on_quic(
    args: &ServeArgs,
    listener: &Listener,
    bind: SocketAddr,
    path: &str,
    identity: Identity,
) -> Result<Served, Failure> {
    if let Some(path) = &args.cert_out {
        let pem = identity
            .certificate_pem()
            .map_err(|error| Failure::usage(error.to_string()))?;
        std::fs::write(path, pem).map_err(|error| Failure::file("write", path, error))?;
    }
    let fingerprint = identity
        .fingerprint()
        .map_err(|error| Failure::usage(error.to_string()))?;
    let binding = listener
        .bind_quic(bind, identity)
        .await
        .map_err(|error| Failure::weida(&args.url, &error))?;
    if binding.local_addr().ip().is_unspecified() {
        tell!(
            "listening on all interfaces; to connect, replace the IP in the address with this \
             machine's host name or IP"
        );
    }
    Ok(Served {
        address: format!("weida://{fingerprint}@{}{path}", binding.local_addr()),
        fingerprint: Some(fingerprint),
        binding: Binding::Quic(binding),
    })
}

fn on_a_socket(args: &ServeArgs, listener: &Listener, addr: &UnixAddr) -> Result<Served, Failure> {
    if args.identity.is_some() || args.cert_out.is_some() {
        return Err(Failure::usage(
            "--identity and --cert-out cannot be used with a Unix socket, which does not use TLS",
        ));
    }
    let binding = listener
        .bind_unix(&addr.socket)
        .map_err(|error| Failure::weida(&args.url, &error))?;
    Ok(Served {
        address: addr.to_string(),
        fingerprint: None,
        binding: Binding::Unix(binding),
    })
}

/// What the path does.
enum Service {
    Echo(weida::Replier),
    Sink(weida::Puller),
    /// With how many subscribers it begins.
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
        terms: ClientTls,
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
            Self::Bus(listener.bus(path, terms)?)
        } else {
            Self::Publish(listener.publisher(path)?, args.wait_subscribers)
        })
    }

    async fn run(self, args: &ServeArgs) -> Result<(), Failure> {
        match self {
            Self::Echo(replier) => echo(replier).await,
            Self::Sink(puller) if args.discard => discard(puller).await,
            Self::Sink(puller) => sink(puller).await,
            Self::Publish(publisher, wait) => {
                while publisher.subscriber_count() < wait {
                    tokio::time::sleep(LOOK).await;
                }
                publish(publisher).await
            }
            Self::Radio(radio, wait) => {
                while radio.dish_count() < wait {
                    tokio::time::sleep(LOOK).await;
                }
                segments(radio).await
            }
            Self::Survey(respondent) => survey(respondent).await,
            Self::Pair(pair) => {
                let failed = |error| Failure::weida(pair.path(), &error);
                let send = async |line: &[u8]| pair.send(line).await.map_err(failed);
                let recv = async || pair.recv().await.map_err(failed);
                talk(send, recv, &FOREVER).await
            }
            Self::Bus(member) => bus(Arc::new(member), &args.join).await,
        }
    }
}

/// Prints like `--sink` does, until the process is stopped.
const FOREVER: PrintArgs = PrintArgs {
    count: None,
    framing: Framing::Line,
    max_bytes: usize::MAX,
};

/// Answers with what stdin holds, the same each time.
async fn survey(respondent: weida::Respondent) -> Result<(), Failure> {
    let answer = Source::open(None).await?.hold(MAX_ANSWER_BYTES).await?;
    let mut out = tokio::io::stdout();
    loop {
        let mut request = respondent
            .accept()
            .await
            .map_err(|error| Failure::weida(respondent.path(), &error))?;
        let copied = print(request.body(), &mut out).await;
        abandoned(copied)?;
        end_line(&mut out).await?;
        let answered = async {
            let mut reply = request.reply(TransferMeta::default()).await?;
            reply.write_all(&answer).await?;
            reply.finish().map(drop)
        };
        match tokio::time::timeout(STALL, answered).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tell!("abandoned: {error}"),
            Err(_) => tell!("abandoned: transfer stalled for {} s", STALL.as_secs()),
        }
    }
}

/// Joins the others and talks to them, those that are there already at once.
async fn bus(member: Arc<weida::BusMember>, others: &[String]) -> Result<(), Failure> {
    let mut joins = JoinSet::new();
    for url in others {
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
        let reached = sent.map_err(|error| Failure::weida(member.path(), &error))?;
        tell!("sent to {reached}");
        Ok(())
    };
    let recv = async || {
        let received = member.recv().await;
        received.map_err(|error| Failure::weida(member.path(), &error))
    };
    tokio::select! {
        failed = joining => failed,
        done = talk(send, recv, &FOREVER) => done,
    }
}

/// Dials until somebody answers; what no second attempt would change is an error.
async fn join(member: Arc<weida::BusMember>, url: String) -> Result<(), Failure> {
    let url = &*url;
    let mut said = false;
    loop {
        match member.connect(url).await {
            Ok(()) => {
                tell!("joined {}", Escaped(url));
                return Ok(());
            }
            Err(error @ (weida::Error::ConnectionLost(_) | weida::Error::Io(_))) => {
                if !std::mem::replace(&mut said, true) {
                    tell!("cannot reach {} yet, retrying: {error}", Escaped(url));
                }
                tokio::time::sleep(JOIN_AGAIN).await;
            }
            Err(error) => return Err(Failure::dial(url, &error)),
        }
    }
}

async fn echo(replier: weida::Replier) -> Result<(), Failure> {
    let mut running = JoinSet::new();
    loop {
        tokio::select! {
            biased;
            Some(_) = running.join_next() => {}
            request = replier.accept(), if running.len() < MAX_ECHOES => {
                let request = request.map_err(|error| Failure::weida(replier.path(), &error))?;
                running.spawn(answer(request));
            }
        }
    }
}

/// Sends the body back while it arrives.
async fn answer(mut request: IncomingRequest) {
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
        stream_or_stall(&mut body, &mut reply, ECHO_CHUNK_BYTES, STALL, STALL).await?;
        reply.finish().map(drop).map_err(std::io::Error::from)
    };
    if let Err(error) = result.await {
        tell!("abandoned: {error}");
    }
}

/// Prints a payload. Whoever reads the output may pause as long as it likes: the senders wait with it.
async fn print(
    payload: &mut weida::IncomingTransfer,
    out: &mut tokio::io::Stdout,
) -> std::io::Result<u64> {
    stream_or_stall(payload, out, SINK_CHUNK_BYTES, STALL, Duration::MAX).await
}

async fn sink(puller: weida::Puller) -> Result<(), Failure> {
    let mut out = tokio::io::stdout();
    loop {
        let mut transfer = puller
            .recv()
            .await
            .map_err(|error| Failure::weida(puller.path(), &error))?;
        if let Some(topic) = &transfer.meta().topic {
            tell!("{}", Escaped(topic));
        }
        let copied = print(&mut transfer, &mut out).await;
        let printed = copied.as_ref().ok().copied();
        abandoned(copied)?;
        end_line(&mut out).await?;
        report(&transfer, printed).await;
    }
}

/// Sends the report that the sender ordered, if any: `Accepted` for a complete payload of
/// `bytes`, and a cancellation for an incomplete one.
async fn report(transfer: &weida::IncomingTransfer, bytes: Option<u64>) {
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
        tell!("failed to send a report: {error}");
    }
}

/// Reads payloads to their end and counts them, several at once.
async fn discard(puller: weida::Puller) -> Result<(), Failure> {
    let puller = Arc::new(puller);
    let seen = Arc::new(Seen::default());
    let _told = Told(&seen);
    let mut readers = JoinSet::new();
    for _ in 0..MAX_ECHOES {
        let (puller, seen) = (Arc::clone(&puller), Arc::clone(&seen));
        readers.spawn(async move {
            loop {
                let transfer = match puller.recv().await {
                    Ok(transfer) => transfer,
                    Err(error) => return error,
                };
                seen.read(transfer).await;
            }
        });
    }
    match readers.join_next().await {
        Some(Ok(error)) => Err(Failure::weida(puller.path(), &error)),
        Some(Err(_)) | None => Ok(()),
    }
}

/// What a sink counted.
#[derive(Default)]
struct Seen {
    payloads: AtomicU64,
    bytes: AtomicU64,
    abandoned: AtomicU64,
}

impl Seen {
    async fn read(&self, mut transfer: weida::IncomingTransfer) {
        let mut bytes = 0;
        loop {
            let next = tokio::time::timeout(STALL, transfer.read_chunk(DISCARD_CHUNK_BYTES));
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
            return report(&transfer, complete).await;
        }
    }
}

/// Tells what was counted once the sink ends, however it does.
struct Told<'a>(&'a Seen);

impl Drop for Told<'_> {
    fn drop(&mut self) {
        let counted = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        tell!(
            "{} payloads, {} bytes, {} abandoned",
            counted(&self.0.payloads),
            counted(&self.0.bytes),
            counted(&self.0.abandoned)
        );
    }
}

/// Survives and reports a payload that ended early, which is its sender's doing.
fn abandoned(copied: std::io::Result<u64>) -> Result<(), Failure> {
    match copied {
        Ok(_) => Ok(()),
        Err(error)
            if error
                .get_ref()
                .is_some_and(|inner| inner.is::<weida::Error>())
                || error.kind() == std::io::ErrorKind::TimedOut =>
        {
            tell!("abandoned: {error}");
            Ok(())
        }
        Err(error) => Err(Failure::io("write to stdout", error)),
    }
}

async fn end_line(out: &mut tokio::io::Stdout) -> Result<(), Failure> {
    let failed = |error| Failure::io("write to stdout", error);
    out.write_all(b"\n").await.map_err(failed)?;
    out.flush().await.map_err(failed)
}

/// Publishes until stdin ends; the drain at the end of the process lets the last copies arrive.
async fn publish(publisher: weida::Publisher) -> Result<(), Failure> {
    let mut lines = Lines::of_stdin();
    while let Some(line) = lines.next().await? {
        let (topic, body) = split_line(line);
        match publisher.publish(topic, body.to_vec()) {
            Ok(copies) => tell!("published to {copies}"),
            Err(error) if topic.len() > MAX_TOPIC_BYTES => {
                tell!(
                    "refused: a topic of {} bytes; at most {MAX_TOPIC_BYTES} are allowed: {error}",
                    topic.len()
                );
            }
            Err(error) => tell!("refused: {error}"),
        }
    }
    Ok(())
}

async fn segments(radio: weida::Radio) -> Result<(), Failure> {
    let mut lines = Lines::of_stdin();
    while let Some(line) = lines.next().await? {
        let (topic, body) = split_line(line);
        let sent = radio.segment(topic, weida::SegmentTerms::default());
        let sent = sent.and_then(|mut segment| {
            segment.write(body.to_vec())?;
            Ok((segment.number(), segment.finish()))
        });
        match sent {
            Ok((number, copies)) => tell!("segment {number} to {copies}"),
            Err(error) => tell!("refused: {error}"),
        }
    }
    Ok(())
}

/// `topic body`, or a body alone on the empty topic. A topic that is not UTF-8 makes the whole line a body.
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
    fn a_line_is_a_topic_and_a_body() {
        assert_eq!(split_line(b"a.b hello world"), ("a.b", &b"hello world"[..]));
        assert_eq!(split_line(b"hello"), ("", &b"hello"[..]));
        assert_eq!(split_line(b" hello"), ("", &b"hello"[..]));
        assert_eq!(split_line(b"\xff hello"), ("", &b"\xff hello"[..]));
    }
}
