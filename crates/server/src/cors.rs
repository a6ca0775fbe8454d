//! CORS policy: localhost and the configured origins are allowed.

use axum::http::{HeaderValue, Method, Uri, header};
use tower_http::cors::{AllowHeaders, AllowOrigin, CorsLayer};

use super::access_log::REQUEST_ID;
use super::messages::ANTHROPIC_REQUEST_ID;

/// Builds the CORS layer. `origins` holds entries such as `https://chat.example`, or `*` for all.
pub(super) fn layer(origins: Vec<String>) -> CorsLayer {
    let allowed = move |origin: &HeaderValue, _: &axum::http::request::Parts| {
        origin.to_str().is_ok_and(|origin| is_local(origin) || origins.iter().any(|name| name == "*" || name == origin))
    };
    CorsLayer::new()
        .allow_origin(AllowOrigin::predicate(allowed))
        .allow_methods([Method::GET, Method::POST, Method::DELETE])
        .allow_headers(AllowHeaders::mirror_request())
        .expose_headers([header::RETRY_AFTER, REQUEST_ID, ANTHROPIC_REQUEST_ID])
        .max_age(std::time::Duration::from_secs(600))
}

/// Whether `origin` is localhost or a loopback address.
fn is_local(origin: &str) -> bool {
    let Ok(uri) = origin.parse::<Uri>() else { return false };
    let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
    host == "localhost"
        || host.ends_with(".localhost")
        || host.parse::<std::net::IpAddr>().is_ok_and(|address| address.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::is_local;

    #[test]
    fn only_loopback_is_local() {
        for origin in ["http://localhost:3000", "https://app.localhost", "http://127.0.0.1", "http://[::1]:8000"] {
            assert!(is_local(origin), "{origin}");
        }
        for origin in ["null", "https://localhost.example", "http://10.0.0.1", "http://127.0.0.1.example", "file://"] {
            assert!(!is_local(origin), "{origin}");
        }
    }
}
