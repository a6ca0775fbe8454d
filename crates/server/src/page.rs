//! The dashboard at `/`: a live view of `/cluster` and `/metrics`, and a chat. It is one self-contained document whose
//! content security policy allows only its own script and style, by hash. The page itself holds nothing private and
//! needs no API key; the API calls it makes do.

use std::sync::LazyLock;

use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use sha2::{Digest, Sha256};

const STYLE: &str = include_str!("page/page.css");
/// Concatenated into one module; each file may use definitions from the earlier ones.
const SCRIPT: &str = concat!(
    include_str!("page/basics.js"),
    include_str!("page/ring.js"),
    include_str!("page/cluster.js"),
    include_str!("page/latency.js"),
    include_str!("page/chat.js"),
    include_str!("page/poll.js"),
);
const BODY: &str = include_str!("page/page.html");

struct Page {
    html: String,
    policy: String,
    etag: String,
}

static PAGE: LazyLock<Page> = LazyLock::new(|| {
    let html = format!(
        "<!doctype html>\n<html lang=\"en\">\n<head>\n<meta charset=\"utf-8\">\n\
         <meta name=\"viewport\" content=\"width=device-width, initial-scale=1\">\n<title>DistKV</title>\n\
         <link rel=\"icon\" href=\"data:,\">\n<style>{STYLE}</style>\n</head>\n<body>\n{BODY}\
         <script type=\"module\">{SCRIPT}</script>\n</body>\n</html>\n"
    );
    let hash = |text: &str| BASE64_STANDARD.encode(Sha256::digest(text));
    let policy = format!(
        "default-src 'none'; script-src 'sha256-{}'; style-src 'sha256-{}'; img-src data:; connect-src 'self'; \
         base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
        hash(SCRIPT),
        hash(STYLE)
    );
    Page { etag: format!("\"{}\"", &blake3::hash(html.as_bytes()).to_hex()[..16]), html, policy }
});

pub(super) async fn page(headers: HeaderMap) -> Response {
    let page = &*PAGE;
    let common = [
        // Browsers revalidate on every load (usually a 304), so an upgraded server's page appears immediately.
        (header::CACHE_CONTROL, "no-cache"),
        (header::ETAG, &page.etag),
        (header::CONTENT_SECURITY_POLICY, &page.policy),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "no-referrer"),
    ];
    let known = headers.get(header::IF_NONE_MATCH).and_then(|tags| tags.to_str().ok());
    if known.is_some_and(|tags| tags.contains(&page.etag)) {
        return (StatusCode::NOT_MODIFIED, common).into_response();
    }
    (common, [(header::CONTENT_TYPE, "text/html; charset=utf-8")], page.html.as_str()).into_response()
}
