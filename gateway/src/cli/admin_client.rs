//! The client of the admin API. It finds the gateway and its token, and reports failures.
//!
//! A method that returns `Err(code)` has printed the error, and `code` is the exit code.

use std::fmt::Display;
use std::net::TcpStream;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use weida_engine::adapter::members::GatewayRole;
use weida_engine::message::untrusted::escape;
use weida_net::percent_encode;
use zeroize::Zeroizing;

use super::http::{self, AdminEndpoint, Headers, HttpError, HttpResponse, Method, TlsFiles};
use super::ports::reachable;
use super::{CONNECTION_OPTIONS, Exit, GlobalArgs, config_input, serving, terminal};
use crate::admin::problem::Problem;
use crate::admin::{Page, Status, recipient};
use crate::config::{AdminLocation, admin_location};
use crate::hints;
use crate::monitor::ClusterView;

/// The arguments that select a gateway.
#[derive(Debug, Default, Args)]
pub(super) struct AdminArgs {
    /// Admin API URL: http://HOST:PORT or https://HOST:PORT. Default: the admin socket or address
    /// in the configuration.
    #[arg(long, global = true, value_name = "URL")]
    #[arg(help_heading = CONNECTION_OPTIONS)]
    pub(super) url: Option<String>,
    /// File that contains the admin token. Default: the token in the configuration.
    #[arg(
        long,
        global = true,
        help_heading = CONNECTION_OPTIONS,
        value_name = "FILE",
        env = "WEIDA_GATEWAY_TOKEN_FILE"
    )]
    token_file: Option<PathBuf>,
    #[command(flatten)]
    tls: TlsFiles,
}

impl AdminArgs {
    pub(super) fn new(url: &str, token_file: Option<&Path>) -> Self {
        Self {
            url: Some(url.to_owned()),
            token_file: token_file.map(Path::to_owned),
            ..Self::default()
        }
    }

    /// Returns the arguments as words of a shell, if they name a URL.
    fn to_words(&self) -> Option<String> {
        let mut words = format!("--url {}", hints::word(self.url.as_ref()?));
        let token = ("--token-file", &self.token_file);
        for (option, file) in [token].into_iter().chain(self.tls.options()) {
            if let Some(file) = file {
                words += &format!(" {option} {}", hints::word(&file.to_string_lossy()));
            }
        }
        Some(words)
    }

    /// Returns whether the arguments name a gateway, or the one of the configuration runs.
    pub(super) fn finds_gateway(&self, global: &GlobalArgs) -> bool {
        const TIMEOUT: Duration = Duration::from_secs(2);

        if self.url.is_some() {
            return true;
        }
        let admin = admin_location(&config_input(global.running_config_file()));
        let accepts_connection = admin
            .socket
            .is_some_and(|socket| std::os::unix::net::UnixStream::connect(socket).is_ok())
            || admin
                .bind
                .is_ok_and(|bind| TcpStream::connect_timeout(&reachable(bind), TIMEOUT).is_ok());
        let is_other = |client: AdminClient| {
            matches!(client.get("/livez"), Err(HttpError::OtherGateway { .. }))
        };
        accepts_connection && !AdminClient::new(global, self).is_ok_and(is_other)
    }
}

/// A client for one gateway.
pub(super) struct AdminClient {
    endpoint: AdminEndpoint,
    pub(super) token: Option<Zeroizing<String>>,
    /// The file in which the endpoint was found. `None` with `--url`.
    pub(super) file: Option<PathBuf>,
    /// The IDs of that file's gateway. Any other gateway rejects the requests.
    recipient: Option<String>,
}

impl AdminClient {
    pub(super) fn new(global: &GlobalArgs, args: &AdminArgs) -> Result<Self, Exit> {
        let token = args.token_file.as_deref().map(read_token).transpose()?;
        let mut client = match &args.url {
            Some(url) => Self::at(AdminEndpoint::Url(url.clone(), args.tls.clone())),
            None => Self::of_file(global.running_config_file(), &args.tls)?,
        };
        if let AdminEndpoint::Url(url, _) = &client.endpoint
            && let Err(error) = http::host(url)
        {
            terminal::fail(&error);
            return Err(Exit::Usage);
        }
        hints::configure(|invocation| invocation.connection = args.to_words());
        client.token = token.or(client.token);
        Ok(client)
    }

    /// Creates a client without a token for whichever gateway is at `endpoint`.
    const fn at(endpoint: AdminEndpoint) -> Self {
        Self {
            endpoint,
            token: None,
            file: None,
            recipient: None,
        }
    }

    /// Creates a client for the admin socket at `path`, which needs no token.
    pub(super) const fn at_socket(path: PathBuf) -> Self {
        Self::at(AdminEndpoint::Socket(path))
    }

    /// Creates a client for the gateway of `file`. Only `[admin]` and `[gateway]` must be valid.
    fn of_file(file: PathBuf, tls: &TlsFiles) -> Result<Self, Exit> {
        let admin = admin_location(&config_input(file.clone()));
        let token = admin.token.as_ref().and_then(serving::client_token);
        let own_file = if admin.overrides_data_dir {
            None
        } else {
            Some(&*file)
        };
        let ids = recipient::ids(own_file, &admin.gateway.name, &admin.gateway.data_dir);
        Ok(Self {
            endpoint: find_endpoint(&file, admin, tls)?,
            token,
            file: Some(file),
            recipient: Some(ids.join(" ")),
        })
    }

    /// Returns whether the gateway reports that it was started with another file than the client's.
    pub(super) fn runs_another_file(&self) -> bool {
        let Some(id) = self.file.as_deref().and_then(recipient::file_id) else {
            return false;
        };
        let headers = Headers {
            recipient: Some(&id),
            ..self.headers()
        };
        let response = http::request(&self.endpoint, Method::Get, "/api/v1/config", headers);
        matches!(response, Err(HttpError::OtherGateway { .. }))
    }

    pub(super) const fn endpoint(&self) -> &AdminEndpoint {
        &self.endpoint
    }

    pub(super) fn get(&self, path: &str) -> Result<HttpResponse, HttpError> {
        self.request(Method::Get, path)
    }

    fn request(&self, method: Method<'_>, path: &str) -> Result<HttpResponse, HttpError> {
        http::request(&self.endpoint, method, path, self.headers())
    }

    fn headers(&self) -> Headers<'_> {
        Headers {
            token: self.token.as_ref().map(|token| token.as_str()),
            recipient: self.recipient.as_deref(),
        }
    }

    /// Returns the response to a request, as one of the API's types. Only a command that prints the
    /// response unchanged reads it as a [`Value`].
    pub(super) fn call<T: DeserializeOwned>(
        &self,
        method: Method<'_>,
        path: &str,
    ) -> Result<T, Exit> {
        let result = self.try_call(method, path)?;
        result.map_err(|problem| report_problem(&problem))
    }

    /// Returns the response to a request, or the problem document, which it does not print.
    pub(super) fn try_call<T: DeserializeOwned>(
        &self,
        method: Method<'_>,
        path: &str,
    ) -> Result<Result<T, Problem>, Exit> {
        let response = self
            .request(method, path)
            .map_err(|error| self.report_unreachable(&error))?;
        if (200..300).contains(&response.status) {
            return self.parse(&response).map(Ok);
        }
        let problem = serde_json::from_str(&response.body);
        problem.map(Err).map_err(|_| self.report_status(&response))
    }

    /// Parses the body of a response.
    pub(super) fn parse<T: DeserializeOwned>(&self, response: &HttpResponse) -> Result<T, Exit> {
        serde_json::from_str(&response.body).map_err(|error| {
            terminal::fail_with(format!(
                "cannot read the response of {} ({}): check that it is the admin address of a \
                 weida-gateway of this version",
                self.endpoint,
                escape(&error.to_string())
            ))
        })
    }

    /// Passes each line of a stream of JSON lines to `on_line`, until that breaks. It skips lines of an
    /// unknown kind.
    pub(super) fn json_lines<L: DeserializeOwned, T>(
        &self,
        path: &str,
        mut on_line: impl FnMut(L) -> ControlFlow<T>,
    ) -> Result<T, Exit> {
        let parse = |line: &[u8]| match serde_json::from_slice(line) {
            Ok(line) => on_line(line),
            Err(_) => ControlFlow::Continue(()),
        };
        let result = http::read_lines(&self.endpoint, path, self.headers(), parse)
            .map_err(|error| self.report_unreachable(&error))?;
        result.map_err(|response| match serde_json::from_str(&response.body) {
            Ok(problem) => report_problem(&problem),
            Err(_) => self.report_status(&response),
        })
    }

    /// Returns all items of a paginated list. `filter` is empty or starts with `&`.
    pub(super) fn all_pages<T: DeserializeOwned>(
        &self,
        path: &str,
        filter: &str,
    ) -> Result<Vec<T>, Exit> {
        let mut items = Vec::new();
        self.for_each_page(path, filter, |page: Vec<T>| items.extend(page))?;
        Ok(items)
    }

    /// Prints a paginated list as the field `name` of a JSON object, with every field of its items.
    pub(super) fn print_json_list(&self, name: &str, path: &str) -> Result<Exit, Exit> {
        let items: Vec<Value> = self.all_pages(path, "")?;
        Ok(terminal::out(json!({ "schema": 1, name: items })))
    }

    /// Like [`all_pages`](Self::all_pages), for a list that may not fit into memory. Only the page of
    /// an empty list is empty.
    pub(super) fn for_each_page<T: DeserializeOwned>(
        &self,
        path: &str,
        filter: &str,
        mut visit: impl FnMut(Vec<T>),
    ) -> Result<(), Exit> {
        let mut cursor = String::new();
        let mut is_empty = true;
        loop {
            let path = format!("{path}?limit=1000{filter}{cursor}");
            let page: Page<T> = self.call(Method::Get, &path)?;
            if !page.items.is_empty() {
                is_empty = false;
                visit(page.items);
            }
            match page.cursor {
                Some(next) => cursor = format!("&cursor={}", percent_encode(&next)),
                None if is_empty => return self.reject_standby().map(|()| visit(Vec::new())),
                None => return Ok(()),
            }
        }
    }

    /// Returns the resource at `path`, or `None` if the request fails. It prints nothing.
    pub(super) fn try_get<T: DeserializeOwned>(&self, path: &str) -> Option<T> {
        let response = self.get(path).ok()?;
        if response.status != 200 {
            return None;
        }
        serde_json::from_str(&response.body).ok()
    }

    /// Returns the gateway's cluster if it is a standby there.
    fn cluster_of_standby(&self) -> Option<ClusterView> {
        let cluster = self.try_get::<Status>("/api/v1/status")?.cluster;
        cluster.filter(|cluster| cluster.role == GatewayRole::Standby)
    }

    pub(super) fn is_standby(&self) -> bool {
        self.cluster_of_standby().is_some()
    }

    /// Fails if the gateway is running as a standby, whose lists are empty.
    fn reject_standby(&self) -> Result<(), Exit> {
        let Some(cluster) = self.cluster_of_standby() else {
            return Ok(());
        };
        let advice = match cluster.active {
            None => format!("see `{}`", hints::command("cluster status")),
            Some(active) => format!("run the command on the active gateway, {}", escape(&active)),
        };
        Err(terminal::fail_with(format!(
            "this gateway is a standby; {advice}"
        )))
    }

    /// Explains an error status, with advice.
    pub(super) fn explain(&self, response: &HttpResponse) -> String {
        let endpoint = &self.endpoint;
        match (response.status, &self.token) {
            (401, None) => format!(
                "{endpoint} requires an admin token: pass its file with --token-file or \
                 WEIDA_GATEWAY_TOKEN_FILE"
            ),
            (401, Some(_)) => {
                format!(
                    "{endpoint} rejected the token: it does not match the running gateway's \
                     `admin.token`"
                )
            }
            (429, _) => format!(
                "{endpoint} has rejected several invalid tokens from this address: check the token"
            ),
            (status, _) => format!(
                "{endpoint} returned HTTP {status}: check that it is the admin address of a \
                 weida-gateway of this version"
            ),
        }
    }

    pub(super) fn report_status(&self, response: &HttpResponse) -> Exit {
        terminal::fail_with(self.explain(response))
    }

    pub(super) fn report_unreachable(&self, error: &HttpError) -> Exit {
        terminal::fail(error);
        if let (HttpError::OtherGateway { .. }, Some(file)) = (error, &self.file) {
            terminal::note(format!(
                "it does not belong to {}, so nothing was done: start the gateway of that file, or \
                 select the other one with --config or --url",
                file.display()
            ));
            return Exit::Unreachable;
        }
        terminal::note(format!(
            "no gateway is reachable at {}: check that it is running, and compare the address \
             with `admin.bind` and its startup log",
            self.endpoint
        ));
        Exit::Unreachable
    }
}

/// Prints a problem document with its diagnostics, and returns the exit code.
pub(super) fn report_problem(problem: &Problem) -> Exit {
    for error in &problem.errors {
        let position = match (&*error.file, error.line) {
            ("", _) => String::new(),
            (file, 0) => format!("{file}: "),
            (file, line) => format!("{file}:{line}:{}: ", error.col),
        };
        terminal::note(escape(&format!(
            "{position}{}[{}]: {}",
            error.severity, error.code, error.message
        )));
        if !error.help.is_empty() {
            let help = escape(&error.help);
            terminal::note(format!("   = help: {}", hints::complete(&help)));
        }
    }
    let title = &problem.title;
    terminal::fail_with(match problem.detail.as_deref() {
        None | Some("") => escape(title),
        Some(detail) => escape(&format!("{title}: {detail}")),
    })
}

/// Returns an optional text of a response, with escapes for the characters that a terminal would
/// interpret.
pub(super) fn escape_optional(text: Option<&String>) -> String {
    text.map(|text| escape(text)).unwrap_or_default()
}

/// Returns the name that a variant of an enum has in the API.
pub(super) fn variant_name(variant: impl Serialize) -> String {
    json!(variant).as_str().unwrap_or_default().to_owned()
}

/// Returns the principal of a session or ban, with the name of its `site` in place of the key.
pub(super) fn principal(principal: &str, site: Option<&String>) -> String {
    match site {
        None => escape(principal),
        Some(site) => format!("peer:{}", escape(site)),
    }
}

/// Reads the token from a file, without the trailing newline.
fn read_token(file: &Path) -> Result<Zeroizing<String>, Exit> {
    let fail = |reason: &dyn Display| {
        terminal::fail_with(format!("--token-file {}: {reason}", file.display()))
    };
    let token = weida_engine::config::files::read_secret(file).map_err(|error| fail(&error))?;
    let is_token = !token.is_empty() && token.bytes().all(|byte| byte.is_ascii_graphic());
    if is_token {
        Ok(token)
    } else {
        Err(fail(
            &"the token must be one line of printable ASCII characters without spaces",
        ))
    }
}

/// Returns the admin socket if it accepts a connection, and otherwise the admin address.
fn find_endpoint(file: &Path, admin: AdminLocation, tls: &TlsFiles) -> Result<AdminEndpoint, Exit> {
    if let Some(socket) = admin.socket
        && std::os::unix::net::UnixStream::connect(&socket).is_ok()
    {
        return Ok(AdminEndpoint::Socket(socket));
    }
    let bind = admin.bind.map_err(|report| {
        terminal::report(&report);
        terminal::note(
            "use `--url http://HOST:PORT` to reach a gateway without a configuration file",
        );
        Exit::InvalidConfig
    })?;
    let bind = if bind.port() == 0 {
        serving::announced_admin(file).ok_or_else(|| {
            terminal::usage(
                "`admin.bind` has port 0, so the port is unknown: pass --url with the address \
                 from the gateway's startup log",
            )
        })?
    } else {
        bind
    };

    let scheme = if admin.uses_tls { "https" } else { "http" };
    let url = format!("{scheme}://{}", reachable(bind));
    Ok(AdminEndpoint::Url(url, tls.clone()))
}
