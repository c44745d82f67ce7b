//! The test with which an HTTP server on loopback prevents DNS rebinding.
//!
//! A web page can point its own host name at 127.0.0.1, and the browser then lets the page read the server's responses.
//! Such a request still names the page's host in its `Host` header.

use std::net::IpAddr;

/// Returns whether `host` is an IP address, `localhost` or one of the `allowed` names, so that it cannot be the name of
/// a foreign web page.
#[must_use]
pub fn is_trusted_host(host: &str, allowed: &[String]) -> bool {
    let mut names = allowed.iter().map(String::as_str).chain(["localhost"]);
    host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
        || names.any(|name| name.trim_end_matches('.').eq_ignore_ascii_case(host.trim_end_matches('.')))
}
