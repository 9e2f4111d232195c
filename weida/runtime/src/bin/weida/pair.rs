//! `weida pair`: lines of stdin to the bound end of a pair, what it says to stdout.

use crate::args::PairArgs;
use crate::client;
use crate::exit::Failure;
use crate::lines::talk;
use crate::sub::{stopped, watch};

/// Runs the command.
pub(crate) async fn run(args: &PairArgs) -> Result<(), Failure> {
    let runtime = client::runtime()?;
    let pair = runtime.pair(client::terms(&args.dial)?);
    client::dial(&args.dial, &args.url, pair.connect(&args.url)).await?;
    let failed = |error| Failure::weida(&args.url, &error);
    let mut events = pair.events();
    let given_up = async {
        match &mut events {
            Some(events) => {
                watch(
                    events,
                    &args.url,
                    "reconnecting; outgoing messages are queued in the meantime",
                )
                .await
            }
            None => std::future::pending().await,
        }
    };
    let talking = talk(
        async |line| pair.send(line).await.map_err(failed),
        async || pair.recv().await.map_err(failed),
        &args.print,
    );
    tokio::select! {
        biased;
        () = stopped() => {}
        ended = given_up => return Err(ended),
        done = talking => done?,
    }
    client::finish(runtime).await;
    Ok(())
}
