//! One HTTP/1.1 request over TCP, TLS or a Unix socket: all that commands need of the admin pages.

use std::fmt;
use std::io::{self, Read, Write};
use std::net::{TcpStream, ToSocketAddrs as _};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::time::Duration;

use super::proofs::Proofs;

/// How long a connect, and each read or write, may take.
const PATIENCE: Duration = Duration::from_secs(3);
/// A reload is answered when it is done.
const LONG: Duration = Duration::from_secs(20);
/// Largest answer that is read.
const MAX_ANSWER_BYTES: u64 = 8 * 1024 * 1024;

/// A status code and the body.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Answer {
    pub(super) status: u16,
    pub(super) body: String,
}

/// Why there is no answer.
#[derive(Debug, thiserror::Error)]
pub(super) enum HttpError {
    /// Only `http://HOST:PORT` and `https://HOST:PORT` are understood.
    #[error("invalid URL {url:?}: expected http://HOST:PORT or https://HOST:PORT")]
    Url {
        /// As given.
        url: String,
    },
    /// Nobody answers there.
    #[error("request to {host} failed")]
    Io {
        /// Where.
        host: String,
        /// Why.
        source: io::Error,
    },
    /// Somebody answers who speaks no HTTP.
    #[error("{host} did not return a valid HTTP response")]
    NotHttp {
        /// Where.
        host: String,
    },
}

/// Where the admin pages are.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Place {
    /// `http://HOST:PORT` or `https://HOST:PORT`, and what is proved there.
    Url(String, Proofs),
    /// A Unix socket.
    Socket(PathBuf),
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Url(url, _) => f.write_str(url),
            Self::Socket(path) => path.display().fmt(f),
        }
    }
}

/// What to do with a page.
#[derive(Debug, Clone, Copy)]
pub(super) enum Method<'a> {
    Get,
    /// With a JSON document, or nothing.
    Post(&'a str),
}

trait Stream: Read + Write {}
impl<T: Read + Write> Stream for T {}

/// Asks for `path` there.
pub(super) fn ask(
    place: &Place,
    method: Method<'_>,
    path: &str,
    token: Option<&str>,
) -> Result<Answer, HttpError> {
    let (word, body, patience) = match method {
        Method::Get => ("GET", "", PATIENCE),
        Method::Post(body) => ("POST", body, LONG),
    };
    let host = match place {
        Place::Url(url, _) => host(url)?.to_owned(),
        Place::Socket(_) => "localhost".to_owned(),
    };
    let io = |source| HttpError::Io {
        host: match place {
            Place::Url(..) => host.clone(),
            Place::Socket(path) => path.display().to_string(),
        },
        source,
    };
    let mut stream = open(place, &host, patience).map_err(io)?;
    let token = token.map_or_else(String::new, |it| format!("Authorization: Bearer {it}\r\n"));
    let length = match method {
        Method::Get => String::new(),
        Method::Post(_) => format!(
            "Content-Type: application/json\r\nContent-Length: {}\r\n",
            body.len()
        ),
    };
    let request = format!(
        "{word} {path} HTTP/1.1\r\nHost: {host}\r\n{token}{length}Connection: close\r\n\r\n{body}"
    );
    stream.write_all(request.as_bytes()).map_err(io)?;
    let mut answer = Vec::new();
    stream
        .take(MAX_ANSWER_BYTES)
        .read_to_end(&mut answer)
        .map_err(io)?;
    parse(&answer).ok_or(HttpError::NotHttp { host })
}

fn open(place: &Place, host: &str, patience: Duration) -> io::Result<Box<dyn Stream>> {
    match place {
        Place::Url(url, proofs) => {
            let stream = connect(host)?;
            stream.set_read_timeout(Some(patience))?;
            stream.set_write_timeout(Some(PATIENCE))?;
            match url.starts_with("https:") {
                true => Ok(Box::new(proofs.over(stream, host)?)),
                false => Ok(Box::new(stream)),
            }
        }
        Place::Socket(path) => {
            let stream = UnixStream::connect(path)?;
            stream.set_read_timeout(Some(patience))?;
            stream.set_write_timeout(Some(PATIENCE))?;
            Ok(Box::new(stream))
        }
    }
}

/// `HOST:PORT` of `http://HOST:PORT`, or of `https`.
pub(super) fn host(url: &str) -> Result<&str, HttpError> {
    let is_host = |text: &str| {
        let Some((name, port)) = text.rsplit_once(':') else {
            return false;
        };
        let bare = name.starts_with('[') || !name.contains(':');
        !name.is_empty()
            && bare
            && port.parse::<u16>().is_ok_and(|port| port != 0)
            && !name.contains(|c: char| "/@?#".contains(c) || c.is_whitespace() || c.is_control())
    };
    url.strip_prefix("http://")
        .or_else(|| url.strip_prefix("https://"))
        .map(|rest| rest.strip_suffix('/').unwrap_or(rest))
        .filter(|text| is_host(text))
        .ok_or_else(|| HttpError::Url {
            url: url.to_owned(),
        })
}

fn connect(host: &str) -> io::Result<TcpStream> {
    let mut last = io::Error::from(io::ErrorKind::NotFound);
    for address in host.to_socket_addrs()? {
        match TcpStream::connect_timeout(&address, PATIENCE) {
            Ok(stream) => return Ok(stream),
            Err(error) => last = error,
        }
    }
    Err(last)
}

fn parse(answer: &[u8]) -> Option<Answer> {
    let split = answer.windows(4).position(|four| four == b"\r\n\r\n")?;
    let head = std::str::from_utf8(&answer[..split]).ok()?;
    let mut lines = head.split("\r\n");
    let mut words = lines.next()?.split(' ');
    if !words.next()?.starts_with("HTTP/1.") {
        return None;
    }
    let status = words.next()?.parse().ok()?;
    let chunked = lines.any(|line| {
        let line = line.to_ascii_lowercase();
        line.starts_with("transfer-encoding:") && line.contains("chunked")
    });
    let body = &answer[split + 4..];
    let body = if chunked {
        unchunk(body)?
    } else {
        body.to_owned()
    };
    Some(Answer {
        status,
        body: String::from_utf8_lossy(&body).into_owned(),
    })
}

fn unchunk(mut rest: &[u8]) -> Option<Vec<u8>> {
    let mut body = Vec::new();
    loop {
        let end = rest.windows(2).position(|two| two == b"\r\n")?;
        let size = std::str::from_utf8(&rest[..end])
            .ok()?
            .split(';')
            .next()?
            .trim();
        let size = usize::from_str_radix(size, 16).ok()?;
        rest = rest.get(end + 2..)?;
        if size == 0 {
            return Some(body);
        }
        body.extend_from_slice(rest.get(..size)?);
        rest = rest.get(size.checked_add(2)?..)?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn answers_with_and_without_chunks_are_read() {
        let plain = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok";
        assert_eq!(
            parse(plain),
            Some(Answer {
                status: 200,
                body: "ok".into()
            })
        );
        let chunked = b"HTTP/1.1 503 X\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n1;x\r\nd\r\n0\r\n\r\n";
        assert_eq!(
            parse(chunked),
            Some(Answer {
                status: 503,
                body: "abcd".into()
            })
        );
    }

    #[test]
    fn what_is_no_answer_is_none() {
        for bytes in [
            &b""[..],
            b"SSH-2.0-x\r\n\r\n",
            b"HTTP/1.1 abc\r\n\r\n",
            b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\nffffffffffffffff\r\nab",
            b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nab\r\n",
        ] {
            assert_eq!(parse(bytes), None, "{}", String::from_utf8_lossy(bytes));
        }
    }

    #[test]
    fn only_plain_addresses_are_asked() {
        for url in [
            "ftp://a:1",
            "a:1",
            "http://",
            "http://a/b",
            "http://u@a",
            "http://a b",
        ] {
            assert!(
                matches!(
                    ask(
                        &Place::Url(url.to_owned(), Proofs::default()),
                        Method::Get,
                        "/",
                        None
                    ),
                    Err(HttpError::Url { .. })
                ),
                "{url}"
            );
        }
    }
}
