//! `passwd`: edits a password file. Passwords come from a terminal or stdin, never from arguments.

use std::io::{BufRead as _, IsTerminal as _, Read as _, Write as _};
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use weida_engine::config::files::{LockedFile, text_file};
use weida_login::passwd::{HashScheme, MAX_PASSWORD_BYTES, PasswordFile};
use zeroize::Zeroizing;

use super::{Exit, GlobalArgs, config_input, terminal};
use crate::config::credential_files;

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// Password file. Default: the one in the configuration's `[[credential]]`.
    #[arg(long, global = true, value_name = "FILE")]
    file: Option<PathBuf>,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Add a user or change a password. Prompts for the password, or reads one line from stdin.
    Set {
        /// User name.
        user: String,
        /// Store a SCRAM-SHA-256 verifier, so that clients can log in without sending the password.
        #[cfg(feature = "scram")]
        #[arg(long)]
        scram: bool,
    },
    /// Give devices new random passwords, which are fast to check. Prints each once, as
    /// NAME:PASSWORD.
    Generate {
        /// User names. Default: one per line from stdin.
        users: Vec<String>,
    },
    /// Remove a user.
    Delete {
        /// User name.
        user: String,
    },
    /// List all users.
    List,
    /// Check a password. Exits with 0 if it is correct, 1 otherwise.
    Verify {
        /// User name.
        user: String,
    },
}

pub(super) fn run(global: &GlobalArgs, arguments: &Arguments) -> Result<Exit, Exit> {
    let path = arguments
        .file
        .clone()
        .map_or_else(|| only_file(global), Ok)?;
    match &arguments.command {
        Command::List => {
            let file = existing(&path)?;
            let names: String = file.names().map(|name| format!("{name}\n")).collect();
            Ok(terminal::out_bytes(names.as_bytes()))
        }
        Command::Generate { users } if users.is_empty() => generate(&path, &read_names()?),
        Command::Generate { users } => generate(&path, users),
        Command::Delete { user } => edit(&path, |file| {
            if file.delete(user) {
                Ok(())
            } else {
                Err(terminal::fail_with(format!("user {user:?} not found")))
            }
        }),
        #[cfg(feature = "scram")]
        Command::Set { user, scram: true } => set(&path, user, HashScheme::Scram),
        Command::Set { user, .. } => set(&path, user, HashScheme::Argon2id),
        Command::Verify { user } => {
            if existing(&path)?.verify(user, &read_password(false)?) {
                Ok(Exit::Success)
            } else {
                Err(terminal::fail_with("wrong user name or password"))
            }
        }
    }
}

/// Reads the password first, so that the file is not locked while the user types.
fn set(path: &Path, user: &str, scheme: HashScheme) -> Result<Exit, Exit> {
    let password = read_password(true)?;
    edit(path, |file| {
        let result = file.set(user, &password, scheme);
        result.map_err(|error| terminal::fail(&error))
    })
}

/// Prints before saving, so that a failed output does not replace passwords with unknown ones.
fn generate(path: &Path, users: &[String]) -> Result<Exit, Exit> {
    edit(path, |file| {
        let passwords = file
            .generate(users)
            .map_err(|error| terminal::fail(&error))?;
        let mut stdout = std::io::stdout().lock();
        for (user, password) in users.iter().zip(&passwords) {
            writeln!(stdout, "{user}:{}", password.as_str()).map_err(|error| {
                terminal::fail_with(format!(
                    "failed to print the passwords, so none was saved: {error}"
                ))
            })?;
        }
        Ok(())
    })
}

/// Reads one user name per line from stdin, unless that is a terminal.
fn read_names() -> Result<Vec<String>, Exit> {
    let fail = |error: &dyn std::fmt::Display| {
        terminal::fail_with(format!("failed to read the names: {error}"))
    };
    let mut bytes = Vec::new();
    if !std::io::stdin().is_terminal() {
        let read = std::io::stdin().read_to_end(&mut bytes);
        read.map_err(|error| fail(&error))?;
    }
    let text = text_file::decode(&bytes).map_err(|error| fail(&error))?;
    let names = text.lines().map(str::trim).filter(|name| !name.is_empty());
    let names = Vec::from_iter(names.map(str::to_owned));
    if names.is_empty() {
        return Err(terminal::fail_with(
            "no user names; pass them as arguments, or one per line on stdin",
        ));
    }
    Ok(names)
}

/// Reads a password file that must exist.
fn existing(path: &Path) -> Result<PasswordFile, Exit> {
    if !path.exists() {
        return Err(terminal::fail_with(format!(
            "{}: no such file",
            path.display()
        )));
    }
    PasswordFile::read(path).map_err(|error| fail_at(path, &error))
}

fn fail_at(path: &Path, error: &dyn std::fmt::Display) -> Exit {
    terminal::fail_with(format!("{}: {error}", path.display()))
}

/// Reads, changes and saves the file under a lock.
fn edit(
    path: &Path,
    change: impl FnOnce(&mut PasswordFile) -> Result<(), Exit>,
) -> Result<Exit, Exit> {
    let locked = LockedFile::open(path).map_err(|error| fail_at(path, &error))?;
    let mut file = PasswordFile::parse(locked.content()).map_err(|error| fail_at(path, &error))?;
    change(&mut file)?;
    file.save_locked(locked)
        .map_err(|error| terminal::fail(&error))?;
    Ok(Exit::Success)
}

/// Returns the configuration's only password file, which need not exist yet.
fn only_file(global: &GlobalArgs) -> Result<PathBuf, Exit> {
    let files = credential_files(&config_input(global.file_or_demo()))
        .map_err(|errors| terminal::invalid(&errors))?;
    match &files[..] {
        [file] => Ok(file.clone()),
        [] => Err(terminal::fail_with(
            "the configuration has no [[credential]]; pass --file",
        )),
        _ => Err(terminal::fail_with(
            "the configuration has more than one [[credential]]; pass --file",
        )),
    }
}

/// Reads a password from the terminal, twice if it is new, or else from the first line of stdin.
fn read_password(new: bool) -> Result<Zeroizing<String>, Exit> {
    let io = |error: std::io::Error| {
        terminal::fail_with(format!("failed to read the password: {error}"))
    };
    if std::io::stdin().is_terminal() {
        let first = Zeroizing::new(rpassword::prompt_password("Password: ").map_err(io)?);
        if new {
            let second =
                Zeroizing::new(rpassword::prompt_password("Repeat password: ").map_err(io)?);
            if first != second {
                return Err(terminal::fail_with("the passwords do not match"));
            }
        }
        return Ok(first);
    }
    let mut line = Zeroizing::new(Vec::new());
    // Five extra bytes for a byte order mark and CRLF. A longer password is still over the limit
    // when it is cut off here, so it is rejected later.
    let bound = MAX_PASSWORD_BYTES as u64 + 5;
    std::io::stdin()
        .lock()
        .take(bound)
        .read_until(b'\n', &mut line)
        .map_err(io)?;
    let password = text_file::decode_secret(&line).map_err(|error| io(error.into()))?;
    Ok(Zeroizing::new(password))
}
