//! `/console`: one page, which loads nothing but snapshots.

use axum::http::StatusCode;
use axum::response::{Html, IntoResponse, Response};

const PAGE: &str = include_str!("console/page.html");
const STYLE: &str = include_str!("console/style.css");
const SCRIPT: &str = include_str!("console/script.js");

/// Takes the guard's verdict. The page holds no data, and a browser sends no key, so one that is refused gets the
/// page too, which then asks for a key.
pub(super) async fn page(verdict: Response) -> Response {
    let (status, Ok(nonce)) = (verdict.status(), common::entropy::<16>().map(u128::from_le_bytes))
    else {
        return StatusCode::INTERNAL_SERVER_ERROR.into_response();
    };
    let policy = format!(
        "default-src 'none'; script-src 'nonce-{nonce:x}'; style-src 'nonce-{nonce:x}'; img-src data:; connect-src 'self'; \
         base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    );
    let page = format!(
        "{PAGE}<style nonce=\"{nonce:x}\">{STYLE}</style><script nonce=\"{nonce:x}\">{SCRIPT}</script>"
    );
    (status, [("content-security-policy", &*policy), ("cache-control", "no-store")], Html(page))
        .into_response()
}
