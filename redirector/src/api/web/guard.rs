//! Protects the HTTP listener from other websites in a browser: checks `Host` and method, and adds security headers.
//!
//! Browsers let a page read only from its own host name. An attacker can point that name at 127.0.0.1: DNS rebinding.
//! Such a request still carries the attacker's name, so the listener responds only under names that it knows.

use std::net::IpAddr;
use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::uri::Authority;
use axum::http::{HeaderName, HeaderValue, Method, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use redirector_config::NodeConfig;

use crate::api::Problem;

/// Headers of all responses. The console loads nothing from other hosts, and runs no script that data could contain.
const HEADERS: [(HeaderName, &str); 4] = [
    (
        header::CONTENT_SECURITY_POLICY,
        "default-src 'self'; img-src 'self' data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
    ),
    (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    (header::REFERRER_POLICY, "no-referrer"),
    (header::CACHE_CONTROL, "no-store"),
];

/// The names under which the listener responds.
#[derive(Clone)]
pub(super) struct HostNames(Arc<[String]>);

impl HostNames {
    pub(super) fn of(node: &NodeConfig) -> Self {
        Self(["localhost".to_owned(), node.name.clone()].into_iter().chain(node.http_names.clone()).collect())
    }

    /// Returns whether the value of a `Host` header names this node. The port is ignored, since tunnels change it.
    fn allow(&self, value: &[u8]) -> bool {
        let Ok(authority) = Authority::try_from(value) else { return false };
        let host = authority.host().trim_end_matches('.');
        host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
            || self.0.iter().any(|name| name.eq_ignore_ascii_case(host))
    }
}

/// Passes on requests that only read, and that name this node.
pub(super) async fn check(State(names): State<HostNames>, request: Request, next: Next) -> Response {
    // A request without `Host` is allowed: browsers always send it, but simple probes may not.
    let is_allowed = request.headers().get(header::HOST).is_none_or(|host| names.allow(host.as_bytes()));
    let mut response = if !is_allowed {
        let error = "the listener does not know this host name: use its address, or add it to `http_names` in [node]";
        Problem::new(StatusCode::MISDIRECTED_REQUEST, error).into_response()
    } else if ![Method::GET, Method::HEAD].contains(request.method()) {
        let error = "the listener changes nothing: use the control socket";
        ([(header::ALLOW, "GET, HEAD")], Problem::new(StatusCode::METHOD_NOT_ALLOWED, error)).into_response()
    } else {
        next.run(request).await
    };
    response.headers_mut().extend(HEADERS.map(|(name, value)| (name, HeaderValue::from_static(value))));
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_addresses_and_known_names_are_allowed() {
        let names = HostNames(["localhost".to_owned(), "lb1.example.com".to_owned()].into());
        for host in ["127.0.0.1:4202", "[::1]:8080", "10.0.0.1", "localhost:4202", "LB1.example.com.:4202"] {
            assert!(names.allow(host.as_bytes()), "{host}");
        }
        for host in ["evil.example:4202", "localhost.evil.example", "127.0.0.1.evil.example", "lb1", ""] {
            assert!(!names.allow(host.as_bytes()), "{host}");
        }
    }
}
