//! Protects a server on loopback from DNS rebinding.

use std::sync::Arc;

use axum::{
    extract::{Request, State},
    http::{StatusCode, header, uri::Authority},
    middleware::Next,
    response::{IntoResponse, Response},
};
use election_core::backend::is_trusted_host;

/// Refuses a request whose `Host` header is neither an IP address, `localhost`, nor one of the `allowed` names. Browsers
/// always send the header, so a request without it is accepted.
pub(super) async fn check(State(allowed): State<Arc<[String]>>, request: Request, next: Next) -> Response {
    let mut hosts = request.headers().get_all(header::HOST).iter();
    if hosts
        .all(|host| Authority::try_from(host.as_bytes()).is_ok_and(|it| is_trusted_host(it.host(), &allowed)))
    {
        return next.run(request).await;
    }
    let why = "this server does not answer to that host name: use `localhost` or an IP address, or pass `--allow-host NAME`\n";
    (StatusCode::FORBIDDEN, why).into_response()
}

/// Parses a host name, and discards any port.
pub(super) fn name(text: &str) -> Result<String, &'static str> {
    let authority: Authority = text.parse().map_err(|_| "expected a host name, such as elect.example.org")?;
    Ok(authority.host().to_owned())
}
