//! Addresses of the local transports: in-process, Unix socket and named pipe.

use std::{fmt, str::FromStr};

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

use super::{SCHEME_INPROC, SCHEME_PIPE, SCHEME_UNIX, has_control, invalid, split_local};
use crate::error::Error;

/// All but the unreserved characters (RFC 3986 §2.3).
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');

/// Maximum length of an in-process bus name, in bytes.
pub const MAX_BUS_BYTES: usize = 256;
/// Maximum length of a pipe name without the namespace, in bytes.
pub const MAX_PIPE_NAME_BYTES: usize = 256;
/// Maximum length of a decoded socket path, in bytes: `sun_path` without its terminating NUL.
pub const MAX_SOCKET_PATH_BYTES: usize = if cfg!(target_os = "macos") { 103 } else { 107 };
/// Namespace of local pipes. An address cannot refer to a pipe on another machine.
pub const PIPE_NAMESPACE: &str = r"\\.\pipe\";

/// An in-process address: `weida+inproc://bus/path`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct InprocAddr {
    /// Bus name, unique in the process, 1 to [`MAX_BUS_BYTES`] bytes.
    pub bus: String,
    /// Opaque endpoint path, starting with `/`.
    pub path: String,
}

/// A Unix socket address: `weida+unix://percent-encoded-socket/path`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct UnixAddr {
    /// Socket path, decoded, 1 to [`MAX_SOCKET_PATH_BYTES`] bytes; may be relative.
    pub socket: String,
    /// Opaque endpoint path, starting with `/`.
    pub path: String,
}

/// A Windows named-pipe address: `weida+pipe://name/path`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct PipeAddr {
    /// Pipe name without [`PIPE_NAMESPACE`], 1 to [`MAX_PIPE_NAME_BYTES`] bytes.
    pub name: String,
    /// Opaque endpoint path, starting with `/`.
    pub path: String,
}

// === impl InprocAddr ===

impl InprocAddr {
    /// Parses `weida+inproc://bus/path`.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidAddress`], or [`Error::InvalidEndpointPath`] when only the path is wrong.
    pub fn parse(input: &str) -> Result<Self, Error> {
        let (bus, path) = split_local(input, SCHEME_INPROC)?;
        if bus.is_empty() || bus.len() > MAX_BUS_BYTES || has_control(bus) {
            return Err(invalid("invalid bus name", input));
        }
        Ok(Self {
            bus: bus.to_owned(),
            path: path.to_owned(),
        })
    }
}

impl FromStr for InprocAddr {
    type Err = Error;

    fn from_str(input: &str) -> Result<Self, Error> {
        Self::parse(input)
    }
}

impl fmt::Display for InprocAddr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{SCHEME_INPROC}://{}{}", self.bus, self.path)
    }
}

// === impl UnixAddr ===

impl UnixAddr {
    /// Parses `weida+unix://percent-encoded-socket/path`; the length limit applies after decoding.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidAddress`], or [`Error::InvalidEndpointPath`] when only the path is wrong.
    pub fn parse(input: &str) -> Result<Self, Error> {
        let (encoded, path) = split_local(input, SCHEME_UNIX)?;
        let socket = percent_decode(encoded)
            .filter(|socket| !socket.is_empty() && !socket.contains('\0'))
            .ok_or_else(|| invalid("invalid socket path", input))?;
        if socket.len() > MAX_SOCKET_PATH_BYTES {
            return Err(invalid("socket path is too long", input));
        }
        Ok(Self {
            socket,
            path: path.to_owned(),
        })
    }
}

impl FromStr for UnixAddr {
    type Err = Error;

    fn from_str(input: &str) -> Result<Self, Error> {
        Self::parse(input)
    }
}

impl fmt::Display for UnixAddr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let socket = utf8_percent_encode(&self.socket, ESCAPED);
        write!(f, "{SCHEME_UNIX}://{socket}{}", self.path)
    }
}

// === impl PipeAddr ===

impl PipeAddr {
    /// Parses `weida+pipe://name/path`. The name is not percent-decoded.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidAddress`], or [`Error::InvalidEndpointPath`] when only the path is wrong.
    pub fn parse(input: &str) -> Result<Self, Error> {
        let (name, path) = split_local(input, SCHEME_PIPE)?;
        let fits = (1..=MAX_PIPE_NAME_BYTES).contains(&name.len());
        if !fits || has_control(name) || name.contains('\\') {
            return Err(invalid("invalid pipe name", input));
        }
        Ok(Self {
            name: name.to_owned(),
            path: path.to_owned(),
        })
    }

    /// Returns the pipe's full name, including the namespace.
    pub fn os_path(&self) -> String {
        format!("{PIPE_NAMESPACE}{}", self.name)
    }
}

impl FromStr for PipeAddr {
    type Err = Error;

    fn from_str(input: &str) -> Result<Self, Error> {
        Self::parse(input)
    }
}

impl fmt::Display for PipeAddr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{SCHEME_PIPE}://{}{}", self.name, self.path)
    }
}

/// Decodes `%XX` escapes. Returns `None` if an escape is malformed or the result is not UTF-8.
fn percent_decode(text: &str) -> Option<String> {
    let decoded = percent_decode_str(text).decode_utf8().ok()?;
    // The decoder keeps a `%` that starts no escape, whereas each escape shortens the text by two.
    let is_well_formed = decoded.len() + 2 * text.matches('%').count() == text.len();
    is_well_formed.then(|| decoded.into_owned())
}
