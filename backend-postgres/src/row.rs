//! [`Row`]: a row of a response, and the literals of a request.

use std::str::FromStr;

use election_core::{Error, Kind, Operation, Result};

/// A row of a response.
pub(crate) struct Row(Vec<Option<String>>);

impl Row {
    /// Parses rows in the server's text form for composite values, such as `(7,t,)(8,f,"a b")`. An empty field is NULL. In
    /// quotes, a quote and a backslash are doubled.
    pub(crate) fn parse(mut rest: &str) -> Result<Vec<Self>> {
        let mut rows = Vec::new();
        while !rest.is_empty() {
            let (mut fields, mut before) = (Vec::new(), '(');
            while let Some(text) = rest.strip_prefix(before) {
                let field;
                (field, rest) = split_field(text).ok_or_else(malformed)?;
                fields.push(field);
                before = ',';
            }
            rest = rest.strip_prefix(')').filter(|_| !fields.is_empty()).ok_or_else(malformed)?;
            rows.push(Self(fields));
        }
        Ok(rows)
    }

    /// Returns the only row of a response.
    pub(crate) fn only(rows: Vec<Self>) -> Result<Self> {
        <[Self; 1]>::try_from(rows).map(|[row]| row).map_err(|_| malformed())
    }

    pub(crate) fn optional<T: FromStr>(&self, column: usize) -> Result<Option<T>> {
        let text = self.0.get(column).ok_or_else(malformed)?;
        text.as_ref().map(|text| text.parse().map_err(|_| malformed())).transpose()
    }

    pub(crate) fn get<T: FromStr>(&self, column: usize) -> Result<T> {
        self.optional(column)?.ok_or_else(malformed)
    }

    pub(crate) fn flag(&self, column: usize) -> Result<bool> {
        Ok(self.get::<char>(column)? == 't')
    }

    pub(crate) fn bytes(&self, column: usize) -> Result<Vec<u8>> {
        hex::decode(self.get::<String>(column)?).map_err(|_| malformed())
    }
}

/// Returns the first field, and what follows it. A response can have megabytes, and is parsed on the thread that renews:
/// so this searches, which is fast also in a debug build.
fn split_field(text: &str) -> Option<(Option<String>, &str)> {
    let Some(quoted) = text.strip_prefix('"') else {
        let last = text.find(')')?;
        let (field, rest) = text.split_at(text[..last].find(',').unwrap_or(last));
        return Some(((!field.is_empty()).then(|| field.into()), rest));
    };
    let mut end = quoted.find('"')?;
    while let Some(after) = quoted[end..].strip_prefix(r#""""#) {
        end += 2 + after.find('"')?;
    }
    Some((Some(quoted[..end].replace(r#""""#, "\"").replace(r"\\", "\\")), &quoted[end + 1..]))
}

/// Returns an SQL expression for a `bytea`.
pub(crate) fn bytea(value: &[u8]) -> String {
    format!("decode('{}', 'hex')", hex::encode(value))
}

/// Returns an SQL literal for a number that may be NULL.
pub(crate) fn literal(number: Option<impl ToString>) -> String {
    number.map_or_else(|| "NULL".to_owned(), |number| number.to_string())
}

fn malformed() -> Error {
    Error::new(Kind::Unexpected, Operation::Observe)
        .with_message("a function of the schema returned an unexpected result: to restore the functions, drop the one named \
         prepare, and start a process with create=yes as the schema's owner")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_are_parsed_as_the_server_prints_them() {
        let rows = Row::parse(r#"(7,,"")("a (b), ""c"" \\","""")()"#).unwrap();
        let rows: Vec<Vec<_>> = rows.iter().map(|row| row.0.iter().map(Option::as_deref).collect()).collect();
        let expected =
            [vec![Some("7"), None, Some("")], vec![Some(r#"a (b), "c" \"#), Some("\"")], vec![None]];
        assert_eq!(rows, expected);
        for text in ["7", "(7", "(\"7)", "(7)8"] {
            assert!(Row::parse(text).is_err(), "{text}");
        }
    }
}
