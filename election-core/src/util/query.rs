//! Parsing and percent-encoding of URL query strings.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

use crate::error::{Error, ErrorExt, Result};

/// The characters to escape: all except `/` and the unreserved characters of RFC 3986.
const RESERVED: &AsciiSet =
    &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~').remove(b'/');

/// Iterates over the parameters of a query, in order. Values are decoded, names are not.
///
/// # Errors
/// As [`decode`].
pub fn parameters(query: &str) -> impl Iterator<Item = Result<(&str, String)>> {
    query.split('&').filter(|pair| !pair.is_empty()).map(|pair| {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        Ok((name, decode(name, value)?))
    })
}

/// Returns the URL without the parameter `name`.
#[must_use]
pub fn without(url: &str, name: &str) -> String {
    let (start, query) = url.split_once('?').unwrap_or((url, ""));
    let is_kept = |pair: &&str| !pair.is_empty() && pair.split('=').next() != Some(name);
    let kept: Vec<&str> = query.split('&').filter(is_kept).collect();
    if kept.is_empty() { start.to_owned() } else { format!("{start}?{}", kept.join("&")) }
}

/// Decodes the percent-encoded value of the parameter `name`. As in a browser, a `%` that is not followed by
/// two hexadecimal digits is kept unchanged.
///
/// # Errors
/// [`ErrorKind::InvalidConfig`](crate::ErrorKind::InvalidConfig) if the decoded value is not UTF-8. The
/// message omits `text`, which may be a password.
pub fn decode(name: &str, text: &str) -> Result<String> {
    let decoded = percent_decode_str(text).decode_utf8().ok();
    decoded.map(Into::into).ok_or_else(|| {
        let why = format!("{name} is not percent-encoded UTF-8: write `%25` for a percent sign");
        Error::invalid_config(why)
    })
}

/// Percent-encodes a value for use in a URL.
#[must_use]
pub fn encode(text: &str) -> String {
    utf8_percent_encode(text, RESERVED).to_string()
}
