//! Which gateway a command asks, and what opens its pages: the Unix socket of the configuration first, then its address with a
//! token. `[gateway.md 3]`

use std::fmt::Display;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};

use clap::Args;
use serde_json::Value;
use zeroize::Zeroizing;

use super::http::{self, Answer, HttpError, Method, Place};
use super::proofs::Proofs;
use super::{Common, INVALID, UNREACHABLE, USAGE, terminal};
use crate::config::valid::Secret;
use crate::config::{Input, admin_place};

#[derive(Debug, Args)]
pub(super) struct At {
    /// Admin API URL: http://HOST:PORT or https://HOST:PORT. Default: the admin socket or address
    /// in the configuration.
    #[arg(long, value_name = "URL")]
    url: Option<String>,
    /// File that contains the admin token. Default: the token in the configuration.
    #[arg(long, value_name = "FILE", env = "WEIDA_GATEWAY_TOKEN_FILE")]
    token_file: Option<PathBuf>,
    #[command(flatten)]
    proofs: Proofs,
}

impl At {
    pub(super) fn new(url: &str, token_file: Option<&Path>) -> Self {
        Self {
            url: Some(url.to_owned()),
            token_file: token_file.map(Path::to_owned),
            proofs: Proofs::default(),
        }
    }
}

/// Which gateway, and what opens its pages.
pub(super) struct Asked {
    place: Place,
    pub(super) token: Option<Zeroizing<String>>,
}

impl Asked {
    pub(super) fn new(common: &Common, at: &At) -> Result<Self, u8> {
        let token = at.token_file.as_deref().map(token_in).transpose()?;
        let (place, own) = match &at.url {
            Some(url) => (Place::Url(url.clone(), at.proofs.clone()), None),
            None => configured(common, &at.proofs)?,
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
        let token = self.token.as_ref().map(|it| it.as_str());
        http::ask(&self.place, method, page, token)
    }

    /// The JSON of a page, or the exit code after saying why there is none.
    pub(super) fn json(&self, method: Method<'_>, page: &str) -> Result<Value, u8> {
        let answer = self.ask(method, page).map_err(|it| self.unreachable(&it))?;
        let json = serde_json::from_str::<Value>(&answer.body).ok();
        match (answer.status, json) {
            (200..300, Some(json)) => Ok(json),
            (_, Some(problem)) if problem["code"].is_string() => Err(said(&problem)),
            _ => Err(self.refused(&answer)),
        }
    }

    /// Why a page was not shown, and what to do.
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

/// Says what the gateway says.
fn said(problem: &Value) -> u8 {
    let (title, detail) = (plain(&problem["title"]), plain(&problem["detail"]));
    let code = match detail.is_empty() {
        true => terminal::fail_with(title),
        false => terminal::fail_with(format!("{title}: {detail}")),
    };
    for error in list(&problem["errors"]) {
        let line = error["line"].as_u64().unwrap_or_default();
        let (file, message) = (plain(&error["file"]), plain(&error["message"]));
        terminal::note(format!("{file}:{line}: {message}"));
    }
    code
}

pub(super) fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// A text without anything that a terminal would obey.
pub(super) fn plain(value: &Value) -> String {
    let text = value.as_str().unwrap_or_default();
    text.chars().filter(|it| !it.is_control()).collect()
}

/// The token in a file, without the newline at its end.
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

/// The socket of the configuration when somebody serves it, else its address; and its token where the file has the token itself. The
/// rest of the file may be wrong: the process that runs has another one. Where it listens everywhere, loopback reaches it. Never a
/// guess: another gateway may be there.
fn configured(common: &Common, proofs: &Proofs) -> Result<(Place, Option<Zeroizing<String>>), u8> {
    let place = admin_place(&Input::from_process(common.running_file()));
    // A digest of the token opens nothing, and neither do lines of them.
    let is_token = |token: &Secret| {
        let mut bytes = token.reveal().bytes();
        token.digest().is_none() && bytes.all(|it| it.is_ascii_graphic() && it != b':')
    };
    let token = place.token.filter(is_token);
    let token = token.map(|token| Zeroizing::new(token.reveal().to_owned()));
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
    Ok((Place::Url(url, proofs.clone()), token))
}
