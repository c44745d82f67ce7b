//! [`Proxy`]: the proxy through which `kubectl` would reach a server.
//!
//! This module follows Go's rules, as `kubectl` does. kube chooses a proxy only for a kubeconfig's server, and so
//! neither in a pod nor for the servers in our URL. hyper does not support ports in `NO_PROXY`.

use std::net::IpAddr;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use http::{HeaderValue, Uri};
use hyper_util::client::legacy::connect::proxy::{SocksV5, Tunnel};
use ipnet::IpNet;
use percent_encoding::percent_decode_str;
use tower::BoxError;

use crate::error::with_causes;

#[derive(Clone)]
pub(crate) struct Proxy {
    /// The proxy's URL without credentials, so that errors may quote it.
    pub(crate) url: Uri,
    user_and_password: Option<(String, String)>,
    /// The name of the setting that selected this proxy, for error messages.
    setting: &'static str,
}

impl Proxy {
    /// Returns the proxy for `server`, if any. `configured` is the kubeconfig's `proxy-url`, to which `NO_PROXY` does
    /// not apply.
    pub(crate) fn to(server: &Uri, configured: Option<&str>) -> Result<Option<Self>, String> {
        if let Some(url) = configured {
            return Self::parse("the kubeconfig's proxy-url", url).map(Some);
        }
        let (setting, default_port) =
            if server.scheme_str() == Some("http") { ("HTTP_PROXY", 80) } else { ("HTTPS_PROXY", 443) };
        let host = server.host().unwrap_or_default().trim_matches(['[', ']']);
        let port = server.port_u16().unwrap_or(default_port);
        if is_exempt(host, port, &variable("NO_PROXY").unwrap_or_default()) {
            return Ok(None);
        }
        variable(setting).map(|url| Self::parse(setting, &url)).transpose()
    }

    fn parse(setting: &'static str, url: &str) -> Result<Self, String> {
        let (scheme, rest) = url.trim().split_once("://").unwrap_or(("http", url.trim()));
        let (credentials, address) =
            rest.rsplit_once('@').map_or((None, rest), |(one, two)| (Some(one), two));
        let (scheme, default_port) = match scheme.to_ascii_lowercase().as_str() {
            "http" => ("http", 80),
            "https" => ("https", 443),
            "socks5" | "socks5h" => ("socks5", 1080),
            _ => return Err(format!("{setting} must begin with http://, https:// or socks5://")),
        };
        let url = format!("{scheme}://{address}").parse::<Uri>().ok().and_then(|url| {
            let host = url.host()?;
            let port = if url.authority()?.as_str() == host { default_port } else { url.port_u16()? };
            format!("{scheme}://{host}:{port}").parse().ok()
        });
        let url =
            url.ok_or_else(|| format!("{setting} is malformed: expected `http://USER:PASSWORD@HOST:PORT`"))?;
        let decode = |text| percent_decode_str(text).decode_utf8_lossy().into_owned();
        let user_and_password = credentials.map(|both| {
            let (user, password) = both.split_once(':').unwrap_or((both, ""));
            (decode(user), decode(password))
        });
        Ok(Self { url, user_and_password, setting })
    }

    /// Returns a connector that asks an HTTP proxy for a tunnel.
    pub(crate) fn tunnel<C>(&self, to_proxy: C) -> Tunnel<C> {
        let header = self.user_and_password.as_ref().and_then(|(user, password)| {
            HeaderValue::try_from(format!("Basic {}", BASE64_STANDARD.encode(format!("{user}:{password}"))))
                .ok()
        });
        header.into_iter().fold(Tunnel::new(self.url.clone(), to_proxy), Tunnel::with_auth)
    }

    pub(crate) fn socks<C>(&self, to_proxy: C) -> SocksV5<C> {
        let socks = SocksV5::new(self.url.clone(), to_proxy);
        match self.user_and_password.clone() {
            Some((user, password)) => socks.with_auth(user, password),
            None => socks,
        }
    }

    /// Adds the proxy's URL and setting to a connection error.
    pub(crate) fn blame(&self, cause: &BoxError) -> BoxError {
        let Self { url, setting, .. } = self;
        format!("cannot connect through the proxy {url}, set by {setting}: {}", with_causes(&**cause)).into()
    }
}

/// Reads an environment variable by its upper-case name, or else by its lower-case name.
fn variable(name: &str) -> Option<String> {
    let read = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
    read(name).or_else(|| read(&name.to_ascii_lowercase()))
}

/// Returns whether a server is reached directly, without a proxy. Invalid entries in `no_proxy` are ignored.
fn is_exempt(host: &str, port: u16, no_proxy: &str) -> bool {
    let host = host.to_ascii_lowercase();
    let address = host.parse::<IpAddr>().ok();
    let matches = |entry: &str| {
        if let Ok(network) = entry.parse::<IpNet>() {
            return address.is_some_and(|address| network.contains(&address));
        }
        let is_address =
            |name: &str| address.is_some() && name.trim_matches(['[', ']']).parse().ok() == address;
        // Strip the port if it is the server's. An entry with a different port keeps it, and so matches nothing.
        let name = entry.strip_suffix(&format!(":{port}")).unwrap_or(entry);
        let is_name = match name.strip_prefix("*.").or_else(|| name.strip_prefix('.')) {
            Some(domain) => host.ends_with(&format!(".{domain}")),
            None => host == name || !name.is_empty() && host.ends_with(&format!(".{name}")),
        };
        entry == "*" || is_address(entry) || is_address(name) || address.is_none() && is_name
    };
    host == "localhost"
        || address.is_some_and(|address| address.is_loopback())
        || no_proxy.to_ascii_lowercase().split(',').map(str::trim).any(matches)
}
