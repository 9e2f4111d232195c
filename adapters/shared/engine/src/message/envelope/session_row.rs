//! The stored form of a message's sender.

use std::borrow::Cow;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{ClaimsRow, Principal, SessionRef};
use crate::message::names::syntax::STORED_ADAPTERS;

/// The parts of a [`SessionRef`] that a store keeps, because destinations and expressions use them.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub struct SessionRow<'a> {
    #[serde(rename = "a")]
    adapter: Cow<'a, str>,
    #[serde(rename = "l")]
    listener: Cow<'a, str>,
    /// Empty for an anonymous client.
    #[serde(rename = "p")]
    principal: Option<Cow<'a, str>>,
}

impl<'a> SessionRow<'a> {
    /// Borrows the parts of `session`.
    #[must_use]
    pub fn new(session: &'a SessionRef) -> Self {
        let principal = session.principal.as_ref();
        Self {
            adapter: session.adapter.into(),
            listener: Cow::Borrowed(&session.listener),
            principal: principal.map(|principal| {
                if principal.is_anonymous() {
                    "".into()
                } else {
                    principal.as_str().into()
                }
            }),
        }
    }

    /// Copies the borrowed parts.
    #[must_use]
    pub fn into_owned(self) -> SessionRow<'static> {
        let owned = |text: Cow<'_, str>| Cow::Owned(text.into_owned());
        SessionRow {
            adapter: owned(self.adapter),
            listener: owned(self.listener),
            principal: self.principal.map(owned),
        }
    }

    /// Rebuilds the session reference, with the `claims` that were stored beside it.
    #[must_use]
    pub fn into_session(self, claims: Option<ClaimsRow>) -> SessionRef {
        let adapter = STORED_ADAPTERS
            .into_iter()
            .find(|name| *name == self.adapter);
        SessionRef {
            adapter: adapter.unwrap_or("store"),
            listener: self.listener.into(),
            principal: self.principal.as_deref().and_then(principal),
            claims: claims.map(|row| Arc::new(row.into())),
            client_id: Arc::default(),
            address: None,
        }
    }
}

fn principal(text: &str) -> Option<Principal> {
    let Some((class, name)) = text.split_once(':') else {
        return matches!(text, "" | "anonymous").then(Principal::anonymous);
    };
    let known = ["user", "cert", "cert-subject", "uid", "curve-key", "nkey"];
    let class = known.into_iter().find(|known| *known == class)?;
    Some(Principal::key(class, name))
}
