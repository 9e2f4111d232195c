//! Authentication and admission, shared by all listeners.
//!
//! A listener takes these steps for each connection, the first four through the `Entrance` of
//! `weida-net`:
//!
//! | Step | Call | Defends against |
//! | --- | --- | --- |
//! | Accept | [`Admission::admit`] | Silent connections that use up the listener's slots |
//! | Wait | [`Permit::wait_for_turn`] | More handshakes than can finish |
//! | TLS or CURVE | [`Permit::exchange_keys`] | Handshakes that delay connected clients |
//! | Check a password or token | [`Security::login`] in [`Permit::check`] | Guessing, and floods of logins |
//! | Accept the [`Identity`] | [`Security::register`] | Clients that outlast their credentials |
//! | Look up its [ACL rules](crate::access::acl) | [`Permit::logged_in`] | Clients without any permission |

mod admission;
mod guess;
mod identity;
mod limit;
mod login;
mod pacer;
mod principal;
pub mod scram;
mod security;
mod selector;
#[cfg(any(test, feature = "test-util"))]
pub mod testing;
#[cfg(test)]
mod tests;
mod throttle;

pub use self::admission::{Admission, AdmitError, InputMeter, Permit};
pub use self::guess::Guess;
pub use self::identity::Identity;
pub use self::limit::{DEFAULT_MAX_SESSIONS, LimitReached, default_share};
pub use self::login::{Authenticator, ClientInfo, Login, LoginError, address_group};
pub use self::pacer::Pacer;
pub use self::principal::{InvalidPrincipal, PrincipalKind, PrincipalPattern};
pub use self::security::{Registration, Revocation, Security};
pub use self::selector::{Ban, ClientSelector, InvalidSelector};
