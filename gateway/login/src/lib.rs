//! Password files, JSON Web Tokens and HTTP callouts for the listeners of the weida gateway.
//!
//! [`Credentials`] implements the [`Authenticator`](weida_engine::access::auth::Authenticator) that all
//! listeners share. It checks a login against one of the [`CredentialConfig`]s:
//!
//! | Method | Used if the listener has it, and | Principal |
//! | --- | --- | --- |
//! | `jwt` | the password has the form of a token | `user:` and the `sub` claim |
//! | `password` | the user is in a password file | `user:` and the user name |
//! | `http` | neither applies | `user:` and the user name, unless the server returns another |
//!
//! A login that fails one method is not tried with another.

mod cache;
mod callout;
mod claims;
mod config;
mod credentials;
mod error;
mod fair_semaphore;
#[doc(hidden)]
pub mod fuzzing;
mod http;
mod jwt;
mod keys;
pub mod passwd;
mod request_window;
#[cfg(test)]
mod storm_tests;

pub use self::config::{CalloutConfig, CredentialConfig, JwtConfig};
pub use self::credentials::{Credentials, PreparedCredentials};
pub use self::error::LoadError;
