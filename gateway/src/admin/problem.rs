//! Error responses in the `application/problem+json` format, with stable error codes.

use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde::{Deserialize, Serialize};
use tokio::task::JoinError;
use utoipa::ToSchema;
use weida_engine::config::Diagnostic;

use crate::monitor::DiagnosticSchema;

/// An error response (`application/problem+json`).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub(crate) struct Problem {
    /// Short summary of the error.
    pub(crate) title: String,
    /// HTTP status code.
    pub(crate) status: u16,
    /// Machine-readable error code.
    pub(crate) code: String,
    /// Details of this occurrence.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) detail: Option<String>,
    /// Configuration errors, if a configuration was rejected.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) errors: Vec<DiagnosticSchema>,
}

impl Problem {
    pub(crate) fn new(status: StatusCode, code: &str, title: &str) -> Self {
        Self {
            title: title.to_owned(),
            status: status.as_u16(),
            code: code.to_owned(),
            detail: None,
            errors: Vec::new(),
        }
    }

    pub(crate) fn with_detail(mut self, detail: impl Into<String>) -> Self {
        self.detail = Some(detail.into());
        self
    }

    pub(crate) fn with_errors(mut self, errors: Vec<Diagnostic>) -> Self {
        self.errors = errors.into_iter().map(Into::into).collect();
        self
    }

    /// Returns a 404 response for an unknown resource.
    pub(crate) fn unknown(resource: &str, name: &str) -> Self {
        Self::new(StatusCode::NOT_FOUND, "not_found", "not found")
            .with_detail(format!("unknown {resource} {name:?}"))
    }

    /// Returns a 403 response.
    pub(crate) fn forbidden(detail: impl Into<String>) -> Self {
        Self::new(StatusCode::FORBIDDEN, "forbidden", "forbidden").with_detail(detail)
    }

    /// Returns a 503 response for a request that can be retried.
    pub(crate) fn busy(detail: impl Into<String>) -> Self {
        let status = StatusCode::SERVICE_UNAVAILABLE;
        Self::new(status, "busy", "temporarily unavailable").with_detail(detail)
    }

    /// Returns a 500 response for a task that panicked.
    pub(crate) fn internal(error: &JoinError) -> Self {
        let status = StatusCode::INTERNAL_SERVER_ERROR;
        Self::new(status, "internal", "internal error").with_detail(error.to_string())
    }

    /// Returns a 400 response for an invalid request.
    pub(crate) fn malformed(detail: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, "malformed", "invalid request").with_detail(detail)
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        let status = StatusCode::from_u16(self.status).unwrap_or(StatusCode::BAD_REQUEST);
        let mut response = (status, axum::Json(&self)).into_response();
        let headers = response.headers_mut();
        let kind = HeaderValue::from_static("application/problem+json");
        headers.insert(header::CONTENT_TYPE, kind);
        match status {
            StatusCode::UNAUTHORIZED => {
                headers.insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
            }
            StatusCode::TOO_MANY_REQUESTS => {
                headers.insert(header::RETRY_AFTER, HeaderValue::from_static("60"));
            }
            _ => {}
        }
        response
    }
}
