//! The key and the password that `init` creates for the gateway's clients.
//!
//! The routes act with the gateway's login at a broker. A listener that admitted everyone would
//! lend that login to every user of the machine.

use weida::{Fingerprint, Identity};
use weida_login::passwd::PasswordFile;
use zeroize::Zeroizing;

use super::GeneratedConfig;
use crate::cli::{Exit, terminal};

/// The user name of the generated password.
pub(super) const CLIENT_USER: &str = "client";

/// The logins that have been created. The names of their files are relative to the configuration.
#[derive(Debug, Default)]
pub(super) struct ClientLogins {
    /// The file of the weida key.
    pub(super) key_file: Option<String>,
    secrets: Vec<(String, Zeroizing<String>)>,
    /// The password file with which the listener checks the password.
    users: Option<(String, PasswordFile)>,
    /// One line per login, stating where it is needed.
    pub(super) notes: Vec<String>,
}

/// The files of a generated password.
#[derive(Debug)]
pub(super) struct PasswordFiles {
    /// Holds the password, for clients.
    pub(super) password: String,
    /// Holds its hash, for the gateway.
    pub(super) users: String,
}

impl GeneratedConfig {
    /// Returns whether the gateway logs in at one of its brokers.
    pub(super) fn has_broker_login(&self) -> bool {
        let mut brokers = self.draft.brokers.iter();
        brokers.any(|broker| !broker.is_listener && broker.user.is_some())
    }

    /// Creates a key for weida peers, and returns its fingerprint and the name of its file.
    pub(super) fn create_client_key(&mut self) -> Result<(Fingerprint, String), Exit> {
        let fail = |error: weida::Error| terminal::fail(&error);
        let identity = Identity::generate().map_err(fail)?;
        let pem = Zeroizing::new(identity.to_pem().map_err(fail)?);
        let file = self.unused_file(CLIENT_USER, "pem");
        self.logins.secrets.push((file.clone(), pem));
        self.logins.key_file = Some(file.clone());
        Ok((identity.fingerprint().map_err(fail)?, file))
    }

    /// Creates a password for [`CLIENT_USER`].
    pub(super) fn create_client_password(&mut self) -> Result<PasswordFiles, Exit> {
        let mut users = PasswordFile::default();
        let passwords = users.generate(&[CLIENT_USER.to_owned()]);
        let passwords = passwords.map_err(|error| terminal::fail(&error))?;
        let files = PasswordFiles {
            password: self.unused_file(CLIENT_USER, "password"),
            users: self.unused_file("users", "passwd"),
        };
        for password in passwords {
            self.logins.secrets.push((files.password.clone(), password));
        }
        self.logins.users = Some((files.users.clone(), users));
        Ok(files)
    }

    pub(super) fn write_logins(&self) -> Result<(), Exit> {
        for (file, secret) in &self.logins.secrets {
            self.write_file(&self.path.with_file_name(file), secret, 0o600)?;
        }
        if let Some((file, users)) = &self.logins.users {
            let path = self.path.with_file_name(file);
            users.save(&path).map_err(|error| terminal::fail(&error))?;
            terminal::note(format!("wrote {}", path.display()));
        }
        Ok(())
    }
}
