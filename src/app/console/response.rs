//! HTTP responses: the page layout, JSON and errors.

use std::fmt::Display;

use axum::{
    http::{
        StatusCode,
        header::{
            CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, REFERRER_POLICY,
            X_CONTENT_TYPE_OPTIONS,
        },
    },
    response::{Html, IntoResponse, Response},
};
use maud::{DOCTYPE, Markup, html};
use serde_json::json;
use toa_outbox_core::error::Error;

use crate::app::privacy::Privacy;

/// Allows same-origin resources only, and forbids framing and inline scripts or styles.
const CSP: &str = "default-src 'none'; style-src 'self'; script-src 'self'; img-src 'self'; \
    connect-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'";

pub(super) fn json_response(value: &impl Display) -> Response {
    let headers = [
        (CONTENT_TYPE, "application/json"),
        (CACHE_CONTROL, "no-store"),
    ];
    (headers, format!("{value}\n")).into_response()
}

/// Wraps `body` in a full page, and adds the security headers.
pub(super) fn layout(title: &str, navigation: Option<Markup>, body: &Markup) -> Response {
    let page = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                title { (title) " · toa-outbox" }
                link rel="stylesheet" href="/style.css";
                link rel="icon" href="/icon.svg";
                script src="/script.js" defer {}
            }
            body {
                a.skip-link href="#main" { "Skip to content" }
                header {
                    a.brand href="/" { "toa-outbox" }
                    @if let Some(navigation) = navigation { (navigation) }
                }
                main id="main" { (body) }
            }
        }
    };

    let headers = [
        (CACHE_CONTROL, "no-store"),
        (CONTENT_SECURITY_POLICY, CSP),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (REFERRER_POLICY, "same-origin"),
    ];
    (headers, Html(page.into_string())).into_response()
}

pub(super) struct HttpError {
    pub(super) status: StatusCode,
    pub(super) reason: String,
}

impl HttpError {
    pub(super) fn new(status: StatusCode, reason: impl Into<String>) -> Self {
        Self {
            status,
            reason: reason.into(),
        }
    }

    /// Hides the text of a database error, since MongoDB can echo a query and the text behind a
    /// mask.
    pub(super) fn concealed(error: Error, privacy: Privacy) -> Self {
        let mut error = Self::from(error);
        if error.status == StatusCode::BAD_GATEWAY {
            error.reason = privacy.message(error.reason);
        }
        error
    }

    pub(super) fn into_json(self) -> Response {
        (self.status, json_response(&json!({ "error": self.reason }))).into_response()
    }
}

impl From<Error> for HttpError {
    fn from(error: Error) -> Self {
        let status = match &error {
            Error::Setting { .. } => StatusCode::BAD_REQUEST,
            Error::ActionFailed { .. } => StatusCode::CONFLICT,
            _ => StatusCode::BAD_GATEWAY,
        };
        Self::new(status, error.to_string())
    }
}

impl IntoResponse for HttpError {
    fn into_response(self) -> Response {
        let title = match self.status {
            StatusCode::BAD_GATEWAY => "Database error",
            StatusCode::FORBIDDEN => "Access denied",
            _ => "Request failed",
        };
        let body = html! {
            h1 { (title) }
            p.error role="alert" { (self.reason) }
            @if self.status == StatusCode::FORBIDDEN { p { a href="/login" { "Sign in" } } }
            p { a href="/" { "Back to overview" } }
        };

        (self.status, layout(title, None, &body)).into_response()
    }
}
