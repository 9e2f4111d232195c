//! The client of the admin API. It finds the gateway and its token, and reports failures.
//!
//! A method that returns `Err(code)` has printed the error, and `code` is the exit code.

use std::fmt::Display;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};

use clap::Args;
use serde_json::Value;
use zeroize::Zeroizing;

use super::http::{self, Answer, HttpError, Method, Place, TlsFiles};
use super::{Common, INVALID, UNREACHABLE, USAGE, terminal};
use crate::config::{Input, Secret, admin_place, token_digest};
use crate::registry;

/// The arguments that select a gateway.
#[derive(Debug, Args)]
pub(super) struct At {
    /// Admin API URL: http://HOST:PORT or https://HOST:PORT. Default: the admin socket or address
    /// in the configuration.
    #[arg(long, global = true, value_name = "URL")]
    url: Option<String>,
    /// File that contains the admin token. Default: the token in the configuration.
    #[arg(
        long,
        global = true,
        value_name = "FILE",
        env = "WEIDA_GATEWAY_TOKEN_FILE"
    )]
    token_file: Option<PathBuf>,
    #[command(flatten)]
    tls: TlsFiles,
}

impl At {
    pub(super) fn new(url: &str, token_file: Option<&Path>) -> Self {
        Self {
            url: Some(url.to_owned()),
            token_file: token_file.map(Path::to_owned),
            tls: TlsFiles::default(),
        }
    }
}

/// A client for one gateway.
pub(super) struct Asked {
    place: Place,
    pub(super) token: Option<Zeroizing<String>>,
}

impl Asked {
    pub(super) fn new(common: &Common, at: &At) -> Result<Self, u8> {
        let token = at.token_file.as_deref().map(token_in).transpose()?;
        let (place, own) = match &at.url {
            Some(url) => (Place::Url(url.clone(), at.tls.clone()), None),
            None => configured(common, &at.tls)?,
        };
        if let Place::Url(url, _) = &place
            && let Err(error) = http::host(url)
        {
            terminal::fail(&error);
            return Err(USAGE);
        }
        Ok(Self {
            place,
            token: token.or(own),
        })
    }

    pub(super) const fn place(&self) -> &Place {
        &self.place
    }

    pub(super) fn get(&self, page: &str) -> Result<Answer, HttpError> {
        self.ask(Method::Get, page)
    }

    fn ask(&self, method: Method<'_>, page: &str) -> Result<Answer, HttpError> {
        let token = self.token.as_ref().map(|token| token.as_str());
        http::ask(&self.place, method, page, token)
    }

    /// Returns the JSON response to a request.
    pub(super) fn json(&self, method: Method<'_>, path: &str) -> Result<Value, u8> {
        let result = self.try_json(method, path)?;
        result.map_err(|problem| report_problem(&problem))
    }

    /// Returns the JSON response to a request, or the problem document, which it does not print.
    pub(super) fn try_json(
        &self,
        method: Method<'_>,
        path: &str,
    ) -> Result<Result<Value, Value>, u8> {
        let answer = self
            .ask(method, path)
            .map_err(|error| self.unreachable(&error))?;
        match (answer.status, serde_json::from_str::<Value>(&answer.body)) {
            (200..300, Ok(json)) => Ok(Ok(json)),
            (_, Ok(problem)) if problem["code"].is_string() => Ok(Err(problem)),
            _ => Err(self.refused(&answer)),
        }
    }

    /// Returns all items of a paginated list. `filter` is empty or starts with `&`.
    pub(super) fn all_pages(&self, path: &str, filter: &str) -> Result<Vec<Value>, u8> {
        let (mut items, mut cursor) = (Vec::new(), String::new());
        loop {
            let page = self.json(Method::Get, &format!("{path}?limit=1000{filter}{cursor}"))?;
            items.extend_from_slice(list(&page["items"]));
            match page["cursor"].as_str() {
                Some(next) => cursor = format!("&cursor={}", percent_encode(next)),
                None => return Ok(items),
            }
        }
    }

    /// Explains an error status, with advice.
    pub(super) fn why(&self, answer: &Answer) -> String {
        let place = &self.place;
        match (answer.status, &self.token) {
            (401, None) => format!(
                "{place} requires an admin token: pass its file with --token-file or WEIDA_GATEWAY_TOKEN_FILE"
            ),
            (401, Some(_)) => {
                format!(
                    "{place} rejected the token: it does not match the running gateway's `admin.token`"
                )
            }
            (429, _) => format!(
                "{place} blocked this address after 10 invalid tokens: try again in a minute"
            ),
            (status, _) => format!(
                "{place} returned HTTP {status}: check that it is the admin address of a weida-gateway of this version"
            ),
        }
    }

    pub(super) fn refused(&self, answer: &Answer) -> u8 {
        terminal::fail_with(self.why(answer))
    }

    pub(super) fn unreachable(&self, error: &HttpError) -> u8 {
        terminal::fail(error);
        terminal::note(format!(
            "no gateway is reachable at {}: check that it is running, and compare the address with `admin.bind` and its startup log",
            self.place
        ));
        UNREACHABLE
    }
}

/// Prints a problem document with its diagnostics, and returns the exit code.
pub(super) fn report_problem(problem: &Value) -> u8 {
    for diagnostic in list(&problem["errors"]) {
        let [file, severity, code, message, help] =
            ["file", "severity", "code", "message", "help"].map(|key| plain(&diagnostic[key]));
        let position = match diagnostic["line"].as_u64() {
            _ if file.is_empty() => file,
            None | Some(0) => format!("{file}: "),
            Some(line) => format!("{file}:{line}:{}: ", diagnostic["col"]),
        };
        terminal::note(format!("{position}{severity}[{code}]: {message}"));
        if !help.is_empty() {
            terminal::note(format!("   = help: {help}"));
        }
    }
    match (plain(&problem["title"]), plain(&problem["detail"])) {
        (title, detail) if detail.is_empty() => terminal::fail_with(title),
        (title, detail) => terminal::fail_with(format!("{title}: {detail}")),
    }
}

/// Encodes text for use in a path segment or a query value.
pub(super) fn percent_encode(text: &str) -> String {
    let encode = |byte: u8| match byte {
        b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'_' | b'.' => char::from(byte).into(),
        _ => format!("%{byte:02X}"),
    };
    text.bytes().map(encode).collect()
}

/// Returns the items of a JSON array, or none for any other value.
pub(super) fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// Returns a JSON string without control characters, which a terminal would interpret.
pub(super) fn plain(value: &Value) -> String {
    let text = value.as_str().unwrap_or_default();
    text.chars().filter(|symbol| !symbol.is_control()).collect()
}

/// Reads the token from a file, without the trailing newline.
fn token_in(file: &Path) -> Result<Zeroizing<String>, u8> {
    let fail =
        |why: &dyn Display| terminal::fail_with(format!("--token-file {}: {why}", file.display()));
    let text = std::fs::read_to_string(file).map_err(|error| fail(&error))?;
    let token = Zeroizing::new(text.trim_end_matches(['\r', '\n']).to_owned());
    let is_token = !token.is_empty() && token.bytes().all(|byte| byte.is_ascii_graphic());
    if is_token {
        Ok(token)
    } else {
        Err(fail(
            &"the token must be one line of printable ASCII characters without spaces",
        ))
    }
}

/// Returns `admin.token` unless it holds digests of tokens, which are of no use to a client.
pub(super) fn client_token(token: &Secret) -> Option<Zeroizing<String>> {
    let mut bytes = token.expose().bytes();
    let is_token =
        token_digest(token).is_none() && bytes.all(|byte| byte.is_ascii_graphic() && byte != b':');
    is_token.then(|| Zeroizing::new(token.expose().to_owned()))
}

/// Finds the gateway and its token in the configuration: the admin socket if it accepts a
/// connection, otherwise the admin address. The rest of the file may be invalid.
fn configured(common: &Common, tls: &TlsFiles) -> Result<(Place, Option<Zeroizing<String>>), u8> {
    let place = admin_place(&Input::from_process(
        common.running_file(),
        registry::adapters(),
    ));
    let token = place.token.as_ref().and_then(client_token);
    if let Some(socket) = place.socket
        && std::os::unix::net::UnixStream::connect(&socket).is_ok()
    {
        return Ok((Place::Socket(socket), token));
    }
    let mut bind = place.bind.map_err(|report| {
        terminal::report(&report);
        terminal::note(
            "use `--url http://HOST:PORT` to reach a gateway without a configuration file",
        );
        INVALID
    })?;
    if bind.port() == 0 {
        terminal::fail_with(
            "`admin.bind` has port 0, so the port is unknown: pass --url with the address from the gateway's startup log",
        );
        return Err(USAGE);
    }
    if bind.ip().is_unspecified() {
        bind.set_ip(match bind {
            SocketAddr::V4(_) => IpAddr::V4(Ipv4Addr::LOCALHOST),
            SocketAddr::V6(_) => IpAddr::V6(Ipv6Addr::LOCALHOST),
        });
    }
    let scheme = match place.speaks_tls {
        true => "https",
        false => "http",
    };
    let url = format!("{scheme}://{bind}");
    Ok((Place::Url(url, tls.clone()), token))
}
