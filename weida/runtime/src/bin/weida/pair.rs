//! `weida pair`: sends lines from stdin to a PAIR peer and prints its messages.

use crate::args::PairArgs;
use crate::client;
use crate::exit::CliError;
use crate::lines::send_and_print;
use crate::signal::shutdown_signal;

/// Runs the command.
pub(crate) async fn run(args: &PairArgs) -> Result<(), CliError> {
    let runtime = client::runtime()?;
    let pair = runtime.pair(client::tls_config(&args.dial)?);
    client::dial(&args.dial, &args.url, pair.connect(&args.url)).await?;
    let failed = |error| CliError::weida(&args.url, &error);
    let mut events = pair.events();
    let disconnected = async {
        match &mut events {
            Some(events) => {
                client::watch_connection(
                    events,
                    &args.url,
                    "reconnecting; outgoing messages are queued in the meantime",
                )
                .await
            }
            None => std::future::pending().await,
        }
    };
    let exchange = send_and_print(
        async |line| pair.send(line).await.map_err(failed),
        async || pair.recv().await.map_err(failed),
        &args.print,
    );
    tokio::select! {
        biased;
        () = shutdown_signal() => {}
        failure = disconnected => return Err(failure),
        result = exchange => result?,
    }
    client::finish(runtime).await;
    Ok(())
}
