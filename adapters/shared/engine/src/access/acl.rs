//! Access control lists, shared by all listeners.
//!
//! A listener describes its pattern syntax by implementing [`Pattern`], and resolves the rules once
//! per connection into [`Permissions`]. A check then only compares a name with that client's
//! patterns. `docs/guides/access.md` describes the rules for operators.
//!
//! - Everything is denied unless a rule allows it.
//! - The permissions of all rules that match a client add up, and a deny pattern of any of them
//!   wins.
//! - A variable whose value is missing or unsafe removes an allow pattern, and widens a deny
//!   pattern.

mod client;
mod parsed;
mod paths;
mod pattern;
mod permissions;
mod rule;
mod stored;
#[cfg(test)]
mod tests;

pub use self::client::AclClient;
pub use parsed::ParsedAclRule;
pub use paths::{PathAccess, PathGrants};
pub use pattern::{AclPattern, ClientIdGlob, Coverage, Pattern, UNKNOWN, fill_variables};
pub use permissions::{Access, AccessDenied, Permissions};
pub use rule::{AclRule, OnExceed, PublishRate};
pub use stored::StoredPublish;
