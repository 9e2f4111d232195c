//! Decides who may connect to a converted listener: its TLS settings and login methods.

use std::path::PathBuf;

use weida_engine::adapter::import::{ImportError, Note, Origin, Table};

use super::plugins::AccessFiles;
use crate::import::acl::Login;
use crate::import::conf::{MosquittoConf, Scope};

/// Where the ACL rules of a listener come from.
#[derive(Debug, Clone)]
pub(super) struct RuleSource {
    /// The ACL file and the line that names it. Without one, everything is allowed.
    pub(super) file: Option<(PathBuf, Origin)>,
    /// Whether Mosquitto replaces the client ID with the user name.
    pub(super) id_is_user: bool,
}

impl PartialEq for RuleSource {
    fn eq(&self, other: &Self) -> bool {
        match (&self.file, &other.file) {
            (Some((one, _)), Some((two, _))) => one == two && self.id_is_user == other.id_is_user,
            (one, two) => one.is_none() && two.is_none(),
        }
    }
}

#[derive(Debug)]
pub(super) struct ListenerAccess {
    pub(super) logins: Vec<Login>,
    pub(super) password_file: Option<PathBuf>,
    pub(super) rules: RuleSource,
    /// The keys of `tls` with their values.
    tls: Vec<(&'static str, String)>,
}

impl ListenerAccess {
    /// Returns `None`, with a note, if the gateway cannot protect the listener as Mosquitto does.
    pub(super) fn read(
        conf: &MosquittoConf,
        scope: &Scope,
        notes: &mut Vec<Note>,
    ) -> Result<Option<Self>, ImportError> {
        let security = conf.security(scope);
        let path = |scope: &Scope, key| scope.get(key).map(|setting| conf.path(&setting.value));
        let mut leave_out = |origin: &Origin, reason: &str| {
            let line = scope.origin.line;
            notes.push(origin.note(format!("the listener of line {line} is left out: {reason}")));
            Ok(None)
        };
        if let Some(setting) = scope.get("protocol").filter(|s| s.word() == "http_api") {
            let reason = "the gateway has its own dashboard and HTTP API; see `[admin]`";
            return leave_out(&setting.origin, reason);
        }
        let unsupported = scope.any(&["psk_hint", "mount_point", "tls_engine"]);
        let unsupported = unsupported.or(scope.enabled("use_subject_as_username")?);
        let files = match (AccessFiles::find(conf, scope), unsupported) {
            (Ok(files), None) => files,
            (Err(setting), _) | (Ok(_), Some(setting)) => {
                let reason = format!("the gateway has no equivalent of this `{}`", setting.key);
                return leave_out(&setting.origin, &reason);
            }
        };

        let mut tls = Vec::new();
        let mut add_file = |new, old| {
            let file = path(scope, old).map(|file| (new, file.display().to_string()));
            tls.extend(file.clone());
            file.is_some()
        };
        let has_tls = add_file("tls.cert_file", "certfile") & add_file("tls.key_file", "keyfile");
        // Without `require_certificate`, Mosquitto does not ask for a client certificate.
        scope.accept(&["cafile", "capath", "crlfile"]);
        let required = scope.enabled("require_certificate")?;
        if let Some(setting) = required {
            if !has_tls || !add_file("tls.client_ca_file", "cafile") {
                let reason = "client certificates need `certfile`, `keyfile` and a `cafile`";
                return leave_out(&setting.origin, reason);
            }
            add_file("tls.client_crl_file", "crlfile");
            tls.push(("tls.client_auth", "required".to_owned()));
        }

        let id_is_user = scope.enabled("use_username_as_clientid")?;
        let allow_anonymous = scope.flag("listener_allow_anonymous")?;
        let allow_anonymous = allow_anonymous.or(security.flag("allow_anonymous")?);
        let allow_anonymous = allow_anonymous.unwrap_or_else(|| conf.is_local_only());
        let mut password_file = files.passwords.map(|setting| conf.path(&setting.value));
        let mut logins = Vec::new();
        if let Some(setting) = scope.enabled("use_identity_as_username")? {
            if required.is_none() {
                return leave_out(&setting.origin, "it needs `require_certificate true`");
            }
            password_file = None;
            logins.push(Login::Certificate);
        } else {
            logins.extend(password_file.as_ref().map(|_| Login::Password));
            logins.extend((allow_anonymous && id_is_user.is_none()).then_some(Login::Anonymous));
        }
        if logins.is_empty() {
            let reason = "no client can log in; add `password_file` or `allow_anonymous true`";
            return leave_out(&scope.origin, reason);
        }

        if let Some(setting) = id_is_user {
            notes.push(setting.origin.note(
                "clients keep their own client IDs, so one user can have several connections; \
                 `%c` in the ACL file stands for the user name",
            ));
        }
        if let Some(setting) = scope.get("tls_version").filter(|s| s.word() != "tlsv1.2") {
            let message = "`tls_version` is not converted; the listener accepts TLS 1.2 and 1.3";
            notes.push(setting.origin.note(message));
        }
        let file = files.rules;
        let rules = RuleSource {
            file: file.map(|setting| (conf.path(&setting.value), setting.origin.clone())),
            id_is_user: id_is_user.is_some(),
        };
        Ok(Some(Self {
            logins,
            password_file,
            rules,
            tls,
        }))
    }

    /// Returns whether one set of users and ACL rules can serve both listeners.
    pub(super) fn agrees_with(&self, other: &Self) -> bool {
        let shares_login = self.logins.iter().any(|login| other.logins.contains(login));
        !shares_login || self.rules == other.rules
    }

    /// Adds `auth` and `tls` to the listener's table. `is_local` is whether only this machine can
    /// reach it.
    pub(super) fn write(&self, is_local: bool, table: &mut Table) {
        let methods = self.logins.iter().map(|login| match login {
            Login::Certificate => "client-cert",
            Login::Password => "password",
            Login::Anonymous => "anonymous",
        });
        table.list("auth", &methods.collect::<Vec<_>>());
        for (key, value) in &self.tls {
            table.text(key, value);
        }
        if self.password_file.is_some() && self.tls.is_empty() && !is_local {
            table.set("allow_plaintext_password", true);
        }
    }
}
