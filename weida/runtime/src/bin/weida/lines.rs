//! Messages on stdin, one a line; and what a conversation makes of them.

use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader, Stdin};
use weida::IncomingTransfer;

use crate::args::PrintArgs;
use crate::exit::Failure;
use crate::framing::{self, Printed};
use crate::text::{Escaped, tell};

/// Longest line that is one message.
const MAX_LINE_BYTES: usize = 1024 * 1024;

/// The lines of stdin, without their line feeds.
pub(crate) struct Lines {
    input: BufReader<Stdin>,
    line: Vec<u8>,
}

impl Lines {
    pub(crate) fn of_stdin() -> Self {
        Self {
            input: BufReader::new(tokio::io::stdin()),
            line: Vec::new(),
        }
    }

    /// The next line; `None` at the end.
    ///
    /// # Errors
    ///
    /// Stdin cannot be read, or a line is longer than [`MAX_LINE_BYTES`].
    pub(crate) async fn next(&mut self) -> Result<Option<&[u8]>, Failure> {
        self.line.clear();
        let mut limited = (&mut self.input).take(MAX_LINE_BYTES as u64 + 1);
        let read = limited
            .read_until(b'\n', &mut self.line)
            .await
            .map_err(|error| Failure::io("read stdin", error))?;
        if read == 0 {
            return Ok(None);
        }
        if self.line.last() == Some(&b'\n') {
            self.line.pop();
        } else if self.line.len() > MAX_LINE_BYTES {
            return Err(Failure::usage(format!(
                "a line is longer than {MAX_LINE_BYTES} bytes"
            )));
        }
        Ok(Some(&self.line))
    }
}

/// Sends lines of stdin and prints what arrives, both at once, until as much was
/// printed as was asked for. The end of stdin ends nothing: the other side may
/// have more to say.
pub(crate) async fn talk(
    mut send: impl AsyncFnMut(&[u8]) -> Result<(), Failure>,
    mut recv: impl AsyncFnMut() -> Result<IncomingTransfer, Failure>,
    args: &PrintArgs,
) -> Result<(), Failure> {
    let sending = async {
        let mut lines = Lines::of_stdin();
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
        done = sending => done,
        done = receiving => done,
    }
}

/// Prints one message; false when it was lost on the way or is too long
/// (reported, not counted).
async fn print(transfer: &mut IncomingTransfer, args: &PrintArgs) -> Result<bool, Failure> {
    if let Some(topic) = &transfer.meta().topic {
        tell!("{}", Escaped(topic));
    }
    let mut out = tokio::io::stdout();
    match framing::write(args.framing, transfer, &mut out, args.max_bytes).await {
        Ok(Printed::Whole(_)) => Ok(true),
        Ok(Printed::TooLong) => {
            tell!(
                "skipped: a message is longer than {} bytes (--max-bytes)",
                args.max_bytes
            );
            Ok(false)
        }
        Err(error)
            if error
                .get_ref()
                .is_some_and(|inner| inner.is::<weida::Error>()) =>
        {
            tell!("lost: incomplete message: {error}");
            Ok(false)
        }
        Err(error) => Err(Failure::io("write to stdout", error)),
    }
}
