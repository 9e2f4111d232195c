//! Pagination of lists with a `limit` of at most 1000 and an opaque `cursor`.

use axum::extract::{FromRequestParts, Query};
use axum::http::request::Parts;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::problem::Problem;

/// Maximum page size.
const MAX_LIMIT: usize = 1000;
/// Page size if the request has no `limit`.
const DEFAULT_LIMIT: usize = 100;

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
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub(crate) struct Page<T> {
    /// Items on this page.
    pub(crate) items: Vec<T>,
    /// Cursor for the next page. Absent on the last page.
    pub(crate) cursor: Option<String>,
}

/// A query string extractor that rejects invalid input with a [`Problem`].
#[derive(Clone, Debug)]
pub(crate) struct ApiQuery<T>(pub(crate) T);

impl<S: Send + Sync, T: DeserializeOwned> FromRequestParts<S> for ApiQuery<T> {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, Problem> {
        let query = Query::<T>::from_request_parts(parts, state).await;
        let Query(query) = query.map_err(|error| Problem::malformed(error.body_text()))?;
        Ok(Self(query))
    }
}

impl Paging {
    pub(crate) fn limit(&self) -> usize {
        self.limit.unwrap_or(DEFAULT_LIMIT).clamp(1, MAX_LIMIT)
    }

    pub(crate) fn cursor(&self) -> Option<&str> {
        self.cursor.as_deref()
    }

    /// Returns one page of a list with a stable order. The cursor is the key of the last item
    /// returned.
    pub(crate) fn page<T, K: ToString>(&self, all: Vec<T>, key: impl Fn(&T) -> K) -> Page<T> {
        let start = match self.cursor() {
            None => 0,
            // If the cursor's item was removed, restart from the beginning so that nothing is
            // skipped.
            Some(last) => {
                let index = all.iter().position(|item| key(item).to_string() == last);
                index.map_or(0, |index| index + 1)
            }
        };
        let has_more = all.len() > start + self.limit();
        let items: Vec<T> = all.into_iter().skip(start).take(self.limit()).collect();
        let cursor = match items.last() {
            Some(last) if has_more => Some(key(last).to_string()),
            _ => None,
        };
        Page { items, cursor }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cursor_walks_the_whole_list() {
        let mut seen = Vec::new();
        let mut cursor = None;
        loop {
            let limit = Some(3);
            let page = Paging { limit, cursor }.page((0..8).collect(), |item| *item);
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
