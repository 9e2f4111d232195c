//! `weida consume`: prints the messages of a queue, or runs a command for each, until `--count` is
//! reached or a signal arrives.

use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::select_all;
use tokio::time::timeout;
use weida::{ConsumerOptions, Error, Message, QueueConsumer};

use crate::args::{ConsumeArgs, Framing};
use crate::client;
use crate::exec::CommandRunner;
use crate::exit::CliError;
use crate::framing;
use crate::pipe::StdoutPipe;
use crate::signal::shutdown_signal;
use crate::sub::{json_line, topic_line};
use crate::text::{Escaped, status};

/// Time without a first message after which a hint is printed.
const HINT_DELAY: Duration = Duration::from_secs(3);
/// How long the queue may take to confirm the end of the subscription.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Message printed when the connection is lost.
const ON_LOSS: &str = "reconnecting; unacknowledged messages will be delivered again";

/// Runs the command.
pub(crate) async fn run(args: &ConsumeArgs) -> Result<(), CliError> {
    client::check_filters(&args.filters, &args.dial)?;
    if args.name.is_some() && args.filters.len() > 1 {
        return Err(CliError::usage(
            "a durable subscription has one filter; use a wildcard, or one --name for each --filter",
        ));
    }
    let mut options = ConsumerOptions::default();
    options.durable_name = args.name.clone();
    options.instance = args.instance.clone();
    options.max_message_bytes = args.max_bytes;
    if let Some(count) = args.count.and_then(|count| u32::try_from(count).ok()) {
        options.prefetch = options.prefetch.min(count);
    }
    if args.exec.is_some() {
        // Other workers can take the messages that would wait here for a slow command.
        options.prefetch = 1;
    }
    let runtime = client::runtime()?;
    let tls = client::tls_config(&args.dial)?;
    // A consumer has one filter.
    let mut consumers =
        Vec::from_iter(args.filters.iter().map(|filter| {
            runtime.queue_consumer(tls.clone(), options.clone().with_filter(filter))
        }));
    // All of them connect to the same server, so the events of one are enough.
    let mut events = consumers[0].events();
    for consumer in &consumers {
        client::dial(&args.dial, &args.url, consumer.connect(&args.url)).await?;
    }
    if args.delete {
        let deleted = consumers.remove(0).delete_subscription().await;
        client::finish(runtime).await;
        return deleted.map_err(|error| CliError::weida(&args.url, &error));
    }
    if !args.dial.json {
        status!("subscribed");
    }
    let mut runner = CommandRunner::default();
    let result = tokio::select! {
        biased;
        () = shutdown_signal() => Ok(()),
        error = client::watch_connection(&mut events, &args.url, ON_LOSS) => Err(error),
        result = consume(args, &consumers, &mut runner) => result,
    };
    runner.stop().await;
    let closed = join_all(consumers.into_iter().map(QueueConsumer::close));
    let _: Result<_, _> = timeout(CLOSE_TIMEOUT, closed).await;
    client::finish(runtime).await;
    result
}

async fn consume(
    args: &ConsumeArgs,
    consumers: &[QueueConsumer],
    runner: &mut CommandRunner,
) -> Result<(), CliError> {
    let mut messages = select_all(consumers.iter().map(QueueConsumer::messages));
    let mut out = tokio::io::stdout();
    let pipe = StdoutPipe::detect();
    let mut needs_hint = !args.dial.json && args.name.is_none();
    let mut acknowledged = 0;
    while args.count.is_none_or(|count| acknowledged < count) {
        let next = async { messages.next().await.unwrap_or(Err(Error::NotConnected)) };
        let received = if std::mem::take(&mut needs_hint) {
            timeout(HINT_DELAY, next).await
        } else {
            Ok(next.await)
        };
        match received {
            Ok(Ok(message)) => {
                if handle(args, message, runner, &mut out, pipe.as_ref()).await? {
                    acknowledged += 1;
                }
            }
            Ok(Err(Error::LimitExceeded(None))) => status!(
                "rejected: a message is longer than {} bytes (--max-bytes)",
                args.max_bytes
            ),
            Ok(Err(error)) => return Err(CliError::weida(&args.url, &error)),
            Err(_elapsed) => status!(
                "no messages yet; queues do not acknowledge subscriptions, so if you expected \
                 messages, check the path, the filter and the server's log"
            ),
        }
    }
    Ok(())
}

/// Processes a message, and returns whether it was acknowledged.
async fn handle(
    args: &ConsumeArgs,
    message: Message,
    runner: &mut CommandRunner,
    out: &mut tokio::io::Stdout,
    pipe: Option<&StdoutPipe>,
) -> Result<bool, CliError> {
    if let missed @ 1.. = message.meta().missed()
        && !args.dial.json
    {
        status!("missed {missed} messages; see the gateway's dead letters");
    }
    if let Some(command) = &args.exec {
        return runner.run(command, message).await;
    }
    print(args, &message, out).await.map_err(CliError::stdout)?;
    if let Some(pipe) = pipe {
        // What a pipe has buffered is lost if its reader fails.
        pipe.drained().await.map_err(CliError::stdout)?;
    }
    message.ack_pipelined();
    Ok(true)
}

async fn print(
    args: &ConsumeArgs,
    message: &Message,
    out: &mut tokio::io::Stdout,
) -> std::io::Result<()> {
    if args.dial.json {
        let line = json_line(message.meta(), message.payload().to_vec());
        framing::write(Framing::Raw, &mut line.as_bytes(), out, usize::MAX).await?;
        return Ok(());
    }
    if args.with_topic {
        let line = topic_line(message.topic().unwrap_or_default(), message.payload());
        framing::write(Framing::Raw, &mut &line[..], out, usize::MAX).await?;
        return Ok(());
    }
    if let Some(topic) = message.topic() {
        status!("{}", Escaped(topic));
    }
    framing::write(args.framing, &mut message.payload(), out, args.max_bytes).await?;
    Ok(())
}
