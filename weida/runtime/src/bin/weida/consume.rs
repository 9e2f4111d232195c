//! `weida consume`: prints and acknowledges the messages of a queue until `--count` is reached or a
//! signal arrives.

use std::time::Duration;

use tokio::time::timeout;
use weida::{ConsumerOptions, Error, Message, QueueConsumer};

use crate::args::{ConsumeArgs, Framing};
use crate::client;
use crate::exit::CliError;
use crate::framing;
use crate::signal::shutdown_signal;
use crate::sub::json_line;
use crate::text::{Escaped, print_topic_hint, status};

/// Time without a first message after which a hint is printed.
const HINT_DELAY: Duration = Duration::from_secs(3);
/// How long the queue may take to confirm the end of the subscription.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Message printed when the connection is lost.
const ON_LOSS: &str = "reconnecting; unacknowledged messages will be delivered again";

/// Runs the command.
pub(crate) async fn run(args: &ConsumeArgs) -> Result<(), CliError> {
    if let Err(error) = weida::filter::validate(&args.filter) {
        return Err(CliError::usage(format!("--filter: {error}")));
    }
    print_topic_hint("--filter", &args.filter, &args.dial);
    let mut options = ConsumerOptions::default();
    options.filter = args.filter.clone();
    options.durable_name = args.name.clone();
    options.instance = args.instance.clone();
    options.max_message_bytes = args.max_bytes;
    if let Some(count) = args.count.and_then(|count| u32::try_from(count).ok()) {
        options.prefetch = options.prefetch.min(count);
    }
    let runtime = client::runtime()?;
    let consumer = runtime.queue_consumer(client::tls_config(&args.dial)?, options);
    let mut events = consumer.events();
    client::dial(&args.dial, &args.url, consumer.connect(&args.url)).await?;
    if args.delete {
        let deleted = consumer.delete_subscription().await;
        client::finish(runtime).await;
        return deleted.map_err(|error| CliError::weida(&args.url, &error));
    }
    if !args.dial.json {
        status!("subscribed");
    }
    let result = tokio::select! {
        biased;
        () = shutdown_signal() => Ok(()),
        error = client::watch_connection(&mut events, &args.url, ON_LOSS) => Err(error),
        result = consume(args, &consumer) => result,
    };
    let _: Result<(), _> = timeout(CLOSE_TIMEOUT, consumer.close()).await;
    client::finish(runtime).await;
    result
}

async fn consume(args: &ConsumeArgs, consumer: &QueueConsumer) -> Result<(), CliError> {
    let mut out = tokio::io::stdout();
    let mut needs_hint = !args.dial.json && args.name.is_none();
    let mut printed = 0;
    while args.count.is_none_or(|count| printed < count) {
        let received = if std::mem::take(&mut needs_hint) {
            timeout(HINT_DELAY, consumer.recv()).await
        } else {
            Ok(consumer.recv().await)
        };
        match received {
            Ok(Ok(message)) => {
                let written = print(args, &message, &mut out).await;
                written.map_err(CliError::stdout)?;
                message.ack_pipelined();
                printed += 1;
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
    if let missed @ 1.. = message.meta().missed() {
        status!("missed {missed} messages; see the gateway's dead letters");
    }
    if let Some(topic) = message.meta().topic.as_deref() {
        status!("{}", Escaped(topic));
    }
    framing::write(args.framing, &mut message.payload(), out, args.max_bytes).await?;
    Ok(())
}
