//! Helpers for parsing a backend's URL: `scheme://user:password@host,host?name=value&…`.
//!
//! Standard URL parsers accept only one host, so backends split the URL themselves. In all of them, values are
//! percent-encoded and `+` is a literal plus sign.

use std::str::FromStr;
use std::time::Duration;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

use crate::{Error, Result};

/// The characters to escape: all except `/` and the unreserved characters of RFC 3986.
const RESERVED: &AsciiSet =
    &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~').remove(b'/');

/// Splits a URL into the part before the `?` and the query.
///
/// # Errors
/// [`Kind::InvalidConfig`](crate::Kind::InvalidConfig) if the query contains an `@`. The `?` is then probably part of a
/// password, which would be mistaken for a host name and logged.
pub fn split_query(text: &str) -> Result<(&str, &str)> {
    let (authority, query) = text.split_once('?').unwrap_or((text, ""));
    if query.contains('@') {
        let why = "there is an '@' after the '?': write %3F for a question mark in a password, and %40 for an '@' in a parameter";
        return Err(Error::invalid_config(why));
    }
    Ok((authority, query))
}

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

/// Decodes the percent-encoded value of the parameter `name`.
///
/// # Errors
/// [`Kind::InvalidConfig`](crate::Kind::InvalidConfig). The message omits `text`, which may be a password.
pub fn decode(name: &str, text: &str) -> Result<String> {
    let two_digits = |rest: &str| rest.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
    let decoded = percent_decode_str(text).decode_utf8().ok();
    let decoded = decoded.filter(|_| text.split('%').skip(1).all(two_digits));
    decoded.map(Into::into).ok_or_else(|| {
        let why = format!("{name} is not percent-encoded UTF-8: write %25 for a percent sign");
        Error::invalid_config(why)
    })
}

/// Percent-encodes a value for use in a URL.
#[must_use]
pub fn encode(text: &str) -> String {
    utf8_percent_encode(text, RESERVED).to_string()
}

/// Parses a duration with a unit: `200ms`, `6s`, `1m 30s`.
///
/// # Errors
/// [`Kind::InvalidConfig`](crate::Kind::InvalidConfig), quoting `name` and `text`.
pub fn duration(name: &str, text: &str) -> Result<Duration> {
    humantime::parse_duration(text).map_err(|_| {
        Error::invalid_config(format!(
            "{name} is {text:?}: give a number and its unit, as in 200ms, 6s or 1m"
        ))
    })
}

/// Parses a number. `hint` describes the expected input in the error message.
///
/// # Errors
/// [`Kind::InvalidConfig`](crate::Kind::InvalidConfig), quoting `name`, `text` and `hint`.
pub fn number<T: FromStr>(name: &str, text: &str, hint: &str) -> Result<T> {
    text.parse().map_err(|_| Error::invalid_config(format!("{name} is {text:?}: {hint}")))
}

/// Parses a fraction, such as a drift. The range is not checked.
///
/// # Errors
/// As [`number`].
pub fn fraction(name: &str, text: &str) -> Result<f64> {
    number(name, text, "expected a fraction, such as 0.01 for one percent")
}
