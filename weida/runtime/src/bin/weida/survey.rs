//! `weida survey`: sends one request to several respondents and prints their replies.

use std::time::Duration;

use tokio::io::AsyncWriteExt;

use crate::args::SurveyArgs;
use crate::body::PayloadSource;
use crate::client;
use crate::exit::CliError;
use crate::framing;
use crate::signal::shutdown_signal;
use crate::text::{Escaped, status};

/// Maximum size of the request, which is buffered because it is sent to every respondent.
const MAX_REQUEST_BYTES: usize = 64 * 1024 * 1024;

/// Runs the command.
pub(crate) async fn run(args: &SurveyArgs) -> Result<(), CliError> {
    let request = PayloadSource::new(args.message.as_deref(), args.file.as_deref())
        .await?
        .read_all(MAX_REQUEST_BYTES)
        .await?;
    let runtime = client::runtime()?;
    let surveyor = runtime.surveyor(client::tls_config(&args.dial)?);
    for url in &args.urls {
        client::dial(&args.dial, url, surveyor.connect(url)).await?;
    }

    let deadline = Duration::from_millis(args.deadline);
    let failed = |error| CliError::weida("survey", &error);
    let mut run = surveyor.survey(&request, deadline).await.map_err(failed)?;
    let mut out = tokio::io::stdout();
    let mut replies = 0;
    let mut errors = 0;
    let collecting = async {
        while let Some(reply) = run.next(args.max_bytes).await {
            match reply {
                Ok(reply) => {
                    replies += 1;
                    framing::write(args.framing, &mut &reply[..], &mut out, args.max_bytes)
                        .await
                        .map_err(CliError::stdout)?;
                }
                Err(error) => {
                    errors += 1;
                    status!("no answer: {}", Escaped(&error.to_string()));
                }
            }
        }
        out.flush().await.map_err(CliError::stdout)
    };
    tokio::select! {
        biased;
        () = shutdown_signal() => {}
        done = collecting => done?,
    }
    let respondents = run.respondents();
    if args.dial.json {
        let line = serde_json::json!({
            "schema": 1, "asked": respondents, "answers": replies, "errors": errors,
        });
        status!("{line}");
    } else {
        status!("{replies} of {respondents} answered");
    }
    drop((run, surveyor));
    client::finish(runtime).await;
    if replies == 0 {
        return Err(CliError::no_replies(args.deadline));
    }
    Ok(())
}
