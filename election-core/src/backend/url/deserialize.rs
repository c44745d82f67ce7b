//! Deserialises settings with serde. They are converted to a URL and then parsed, so that both forms have the
//! same names, values and errors.

use std::fmt;
use std::str::FromStr;

use serde::de::{self, Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};

use super::{Syntax, encode};
use crate::error::{Error, ErrorExt};

impl Syntax {
    /// Implements `Deserialize` for a `Config`. Accepts a URL, or a map whose keys are the URL's parameters,
    /// `servers` and `url`. The other keys override the settings in `url`. Without `url`, setting `ca`
    /// enables TLS.
    ///
    /// # Errors
    /// Fails if the URL is invalid, or if the format is not self-describing. JSON, TOML and YAML are.
    pub fn deserialize<'de, C, D>(&self, deserializer: D) -> Result<C, D::Error>
    where
        C: FromStr<Err = Error>,
        D: Deserializer<'de>,
    {
        let url = deserializer.deserialize_any(UrlVisitor(self))?;
        url.parse().map_err(|error: Error| de::Error::custom(error.reason()))
    }
}

struct UrlVisitor<'a>(&'a Syntax);

impl<'de> Visitor<'de> for UrlVisitor<'_> {
    type Value = String;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a URL that begins with {}://, or a map of its parameters", self.0.schemes[0])
    }

    fn visit_str<E>(self, url: &str) -> Result<String, E> {
        Ok(url.into())
    }

    fn visit_map<M: MapAccess<'de>>(self, mut map: M) -> Result<String, M::Error> {
        let mut url = None;
        let mut scheme = self.0.schemes[0];
        let mut query = Vec::new();
        while let Some((name, value)) = map.next_entry::<String, Option<Text>>()? {
            let Some(Text(value)) = value else { continue };
            if name == "url" {
                url = Some(value);
                continue;
            }
            if ["ca", "cert", "key"].contains(&name.as_str()) {
                scheme = self.0.tls_scheme.unwrap_or(scheme);
            }
            query.push(format!("{}={}", encode(&name), encode(&value)));
        }
        let url = url.unwrap_or_else(|| format!("{scheme}://"));
        let separator = if url.contains('?') { '&' } else { '?' };
        Ok(format!("{url}{separator}{}", query.join("&")))
    }
}

/// A string, number or boolean, converted to the text of a URL parameter. A list is joined with commas.
struct Text(String);

impl<'de> Deserialize<'de> for Text {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(TextVisitor).map(Self)
    }
}

struct TextVisitor;

macro_rules! visit_scalars {
    ($($method:ident: $type:ty),*) => {
        $(fn $method<E>(self, value: $type) -> Result<String, E> {
            Ok(value.to_string())
        })*
    };
}

impl<'de> Visitor<'de> for TextVisitor {
    type Value = String;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a string, a number, a boolean or a list of servers")
    }

    visit_scalars!(visit_str: &str, visit_bool: bool, visit_u64: u64, visit_i64: i64, visit_f64: f64);

    fn visit_seq<S: SeqAccess<'de>>(self, mut list: S) -> Result<String, S::Error> {
        let mut items = Vec::new();
        while let Some(Text(item)) = list.next_element()? {
            items.push(item);
        }
        Ok(items.join(","))
    }
}
