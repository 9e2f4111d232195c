//! Line-based input from stdin, and the send/receive loop of the pair and bus commands.

use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader, Stdin};
use weida::IncomingTransfer;

use crate::args::PrintArgs;
use crate::exit::{CliError, transfer_error};
use crate::framing::{self, PrintOutcome};
use crate::text::{Escaped, status};

/// Maximum length of a line.
const MAX_LINE_BYTES: usize = 1024 * 1024;

/// Reads lines from stdin, without their line feeds.
pub(crate) struct StdinLines {
    input: BufReader<Stdin>,
    line: Vec<u8>,
}

impl StdinLines {
    pub(crate) fn new() -> Self {
        Self {
            input: BufReader::new(tokio::io::stdin()),
            line: Vec::new(),
        }
    }

    /// Returns the next line, or `None` at the end of the input.
    ///
    /// # Errors
    ///
    /// Stdin cannot be read, or a line is longer than [`MAX_LINE_BYTES`].
    pub(crate) async fn next(&mut self) -> Result<Option<&[u8]>, CliError> {
        self.line.clear();
        let mut limited = (&mut self.input).take(MAX_LINE_BYTES as u64 + 1);
        let read = limited
            .read_until(b'\n', &mut self.line)
            .await
            .map_err(|error| CliError::io("read stdin", error))?;
        if read == 0 {
            return Ok(None);
        }
        if self.line.last() == Some(&b'\n') {
            self.line.pop();
        } else if self.line.len() > MAX_LINE_BYTES {
            return Err(CliError::usage(format!(
                "a line is longer than {MAX_LINE_BYTES} bytes"
            )));
        }
        Ok(Some(&self.line))
    }
}

/// Sends lines from stdin and concurrently prints received messages, until `--count` is reached.
/// Receiving continues after stdin is closed.
pub(crate) async fn send_and_print(
    mut send: impl AsyncFnMut(&[u8]) -> Result<(), CliError>,
    mut recv: impl AsyncFnMut() -> Result<IncomingTransfer, CliError>,
    args: &PrintArgs,
) -> Result<(), CliError> {
    let sending = async {
        let mut lines = StdinLines::new();
        while let Some(line) = lines.next().await? {
            send(line).await?;
        }
        std::future::pending().await
    };
    let receiving = async {
        let mut printed = 0;
        while args.count.is_none_or(|count| printed < count) {
            if print(&mut recv().await?, args).await? {
                printed += 1;
            }
        }
        Ok(())
    };
    tokio::select! {
        result = sending => result,
        result = receiving => result,
    }
}

/// Prints one message. Returns `false`, after reporting it, if the message is incomplete or too
/// long.
async fn print(transfer: &mut IncomingTransfer, args: &PrintArgs) -> Result<bool, CliError> {
    if let Some(topic) = &transfer.meta().topic {
        status!("{}", Escaped(topic));
    }
    let mut out = tokio::io::stdout();
    match framing::write(args.framing, transfer, &mut out, args.max_bytes).await {
        Ok(PrintOutcome::Complete(_)) => Ok(true),
        Ok(PrintOutcome::TooLong) => {
            status!(
                "skipped: a message is longer than {} bytes (--max-bytes)",
                args.max_bytes
            );
            Ok(false)
        }
        Err(error) if transfer_error(&error).is_some() => {
            status!("lost: incomplete message: {error}");
            Ok(false)
        }
        Err(error) => Err(CliError::stdout(error)),
    }
}
