//! Delimiting of payloads on stdout.

use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};

use crate::args::Framing;
use crate::body::{copy, read_bounded};

/// Size of the copy buffer.
const CHUNK_BYTES: usize = 64 * 1024;

/// Result of printing one payload.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum PrintOutcome {
    /// The payload of this many bytes was written.
    Complete(u64),
    /// The payload exceeded the buffering limit, and nothing was written.
    TooLong,
}

/// Writes one payload with its delimiter. `Length` buffers the payload; the other framings stream
/// it.
///
/// # Errors
///
/// Returns read and write errors. With a streaming framing, part of the payload may already have
/// been written.
pub(crate) async fn write(
    framing: Framing,
    payload: &mut (impl AsyncRead + Unpin),
    out: &mut (impl AsyncWrite + Unpin),
    max_bytes: usize,
) -> std::io::Result<PrintOutcome> {
    let bytes = if framing == Framing::Length {
        let Some(buffer) = read_bounded(payload, max_bytes).await? else {
            return Ok(PrintOutcome::TooLong);
        };
        // An eight-byte big-endian length, as in the released `weida` command (alpha.11).
        let len = buffer.len() as u64;
        out.write_all(&len.to_be_bytes()).await?;
        out.write_all(&buffer).await?;
        len
    } else {
        copy(payload, out, CHUNK_BYTES).await?
    };
    out.write_all(delimiter(framing)).await?;
    out.flush().await?;
    Ok(PrintOutcome::Complete(bytes))
}

/// Appends a complete payload with its delimiter.
pub(crate) fn append(framing: Framing, payload: &[u8], out: &mut Vec<u8>) {
    if framing == Framing::Length {
        out.extend_from_slice(&(payload.len() as u64).to_be_bytes());
    }
    out.extend_from_slice(payload);
    out.extend_from_slice(delimiter(framing));
}

const fn delimiter(framing: Framing) -> &'static [u8] {
    match framing {
        Framing::Line => b"\n",
        Framing::Nul => b"\0",
        Framing::Raw | Framing::Length => b"",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn write_to_vec(
        framing: Framing,
        payload: &[u8],
        max_bytes: usize,
    ) -> (PrintOutcome, Vec<u8>) {
        let mut out = Vec::new();
        let printed = write(framing, &mut &payload[..], &mut out, max_bytes)
            .await
            .unwrap();
        if printed != PrintOutcome::TooLong {
            let mut appended = Vec::new();
            append(framing, payload, &mut appended);
            assert_eq!(appended, out);
        }
        (printed, out)
    }

    #[tokio::test]
    async fn each_framing_writes_its_delimiter() {
        assert_eq!(
            write_to_vec(Framing::Line, b"21.5", 9).await,
            (PrintOutcome::Complete(4), b"21.5\n".to_vec())
        );
        assert_eq!(
            write_to_vec(Framing::Raw, b"21.5", 9).await,
            (PrintOutcome::Complete(4), b"21.5".to_vec())
        );
        assert_eq!(
            write_to_vec(Framing::Nul, b"21.5", 9).await,
            (PrintOutcome::Complete(4), b"21.5\0".to_vec())
        );
        assert_eq!(
            write_to_vec(Framing::Length, b"21.5", 9).await,
            (
                PrintOutcome::Complete(4),
                b"\0\0\0\0\0\0\0\x0421.5".to_vec()
            )
        );
    }

    #[tokio::test]
    async fn only_length_framing_limits_the_size() {
        assert_eq!(
            write_to_vec(Framing::Length, b"12345", 5).await.0,
            PrintOutcome::Complete(5)
        );
        assert_eq!(
            write_to_vec(Framing::Length, b"123456", 5).await,
            (PrintOutcome::TooLong, Vec::new())
        );
        assert_eq!(
            write_to_vec(Framing::Line, b"123456", 5).await.0,
            PrintOutcome::Complete(6)
        );
    }
}
