//! Lists in pages: `limit` at most 1000, and an opaque `cursor` for the next one. [gateway 4]

use axum::extract::{FromRequestParts, Query};
use axum::http::request::Parts;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::problem::Problem;

/// Most entries of one page.
const MAX: usize = 1000;
/// Entries of a page whose asker names no number.
const USUAL: usize = 100;

/// Pagination parameters.
#[derive(Clone, Debug, Default, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct Paging {
    /// Maximum number of items to return, from 1 to 1000. Default: 100.
    limit: Option<usize>,
    /// The `cursor` of the previous page.
    cursor: Option<String>,
}

/// One page of a list.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub(crate) struct Page<T> {
    /// Items on this page.
    pub(crate) items: Vec<T>,
    /// Cursor for the next page. Absent on the last page.
    pub(crate) cursor: Option<String>,
}

/// The query of a request; one that is not understood is a problem like any other.
#[derive(Clone, Debug)]
pub(crate) struct Asked<T>(pub(crate) T);

impl<S: Send + Sync, T: DeserializeOwned> FromRequestParts<S> for Asked<T> {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, Problem> {
        let query = Query::<T>::from_request_parts(parts, state).await;
        let Query(query) = query.map_err(|error| Problem::malformed(error.body_text()))?;
        Ok(Self(query))
    }
}

impl Paging {
    pub(crate) fn limit(&self) -> usize {
        self.limit.unwrap_or(USUAL).clamp(1, MAX)
    }

    pub(crate) fn cursor(&self) -> Option<&str> {
        self.cursor.as_deref()
    }

    /// The page of a list whose order stays; the cursor is the key of the last entry shown.
    pub(crate) fn page<T, K: ToString>(&self, all: Vec<T>, key: impl Fn(&T) -> K) -> Page<T> {
        let start = match self.cursor() {
            None => 0,
            // One that has gone meanwhile: from the beginning, so that nothing is left out.
            Some(last) => {
                let at = all.iter().position(|it| key(it).to_string() == last);
                at.map_or(0, |at| at + 1)
            }
        };
        let more = all.len() > start + self.limit();
        let items: Vec<T> = all.into_iter().skip(start).take(self.limit()).collect();
        let last = items.last().map(|it| key(it).to_string());
        Page {
            cursor: last.filter(|_| more),
            items,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gateway_4_a_list_is_read_page_by_page() {
        let (mut seen, mut cursor) = (Vec::new(), None);
        loop {
            let limit = Some(3);
            let page = Paging { limit, cursor }.page((0..8).collect(), |it| *it);
            seen.extend(page.items);
            cursor = page.cursor;
            if cursor.is_none() {
                break;
            }
        }
        assert_eq!(seen, (0..8).collect::<Vec<_>>());
        let limit = |limit| {
            Paging {
                limit,
                cursor: None,
            }
            .limit()
        };
        assert_eq!(
            [limit(None), limit(Some(0)), limit(Some(9999))],
            [100, 1, 1000]
        );
    }
}
