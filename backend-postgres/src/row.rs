//! [`Row`]: a row of a response, and the literals of a request.

use std::collections::VecDeque;

use election_core::{Error, ErrorKind, Operation, Result};

/// The columns of a row that have not been decoded yet.
pub(crate) struct Row(VecDeque<Option<String>>);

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
            rows.push(Self(fields.into()));
        }
        Ok(rows)
    }

    /// Decodes the only row of a response.
    pub(crate) fn only<T: Decode>(rows: Vec<Self>) -> Result<T> {
        let [mut row] = <[Self; 1]>::try_from(rows).map_err(|_| malformed())?;
        T::decode(&mut row)
    }

    pub(crate) fn all<T: Decode>(rows: Vec<Self>) -> Result<Vec<T>> {
        rows.into_iter().map(|mut row| T::decode(&mut row)).collect()
    }
}

/// A value that is decoded from the next columns of a row.
pub(crate) trait Decode: Sized {
    fn decode(row: &mut Row) -> Result<Self>;
}

macro_rules! decode_from_str {
    ($($type:ty),*) => {$(
        impl Decode for $type {
            fn decode(row: &mut Row) -> Result<Self> {
                required(row.0.pop_front().flatten())?.parse().map_err(|_| malformed())
            }
        }
    )*};
}
decode_from_str!(char, f64, i64, u64, usize, String);

impl Decode for bool {
    fn decode(row: &mut Row) -> Result<Self> {
        Ok(char::decode(row)? == 't')
    }
}

/// A NULL consumes only one column, even if `T` has several. So an optional struct must be the last field.
impl<T: Decode> Decode for Option<T> {
    fn decode(row: &mut Row) -> Result<Self> {
        if required(row.0.front())?.is_some() {
            return T::decode(row).map(Some);
        }
        row.0.pop_front();
        Ok(None)
    }
}

/// Declares a struct whose fields are the columns of a result, in the same order.
macro_rules! columns {
    ($(#[$doc:meta])* $vis:vis struct $name:ident { $($(#[$about:meta])* $field:ident: $type:ty),* $(,)? }) => {
        $(#[$doc])* $vis struct $name { $($(#[$about])* $vis $field: $type),* }

        impl $crate::row::Decode for $name {
            fn decode(row: &mut $crate::row::Row) -> election_core::Result<Self> {
                Ok(Self { $($field: $crate::row::Decode::decode(row)?),* })
            }
        }
    };
}
pub(crate) use columns;

/// Unwraps a nullable column that cannot be NULL in this row.
pub(crate) fn required<T>(column: Option<T>) -> Result<T> {
    column.ok_or_else(malformed)
}

pub(crate) fn from_hex(column: &str) -> Result<Vec<u8>> {
    hex::decode(column).map_err(|_| malformed())
}

/// Returns the first field and the remaining text.
///
/// A response can be several megabytes long, and is parsed on the thread that renews the session. So this function
/// uses `str::find`, which is fast even in a debug build.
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
    Error::new(ErrorKind::Unexpected, Operation::Observe).with_message(
        "a function in the election schema returned an unexpected result: to restore the functions, drop the \
         function `prepare`, then start a process with `create=yes` as the schema's owner",
    )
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

    #[test]
    fn columns_are_decoded_in_the_order_of_the_fields() {
        columns! { struct Example { number: u64, text: Option<String>, flag: Option<bool> } }
        let decode = |text: &str| Row::only::<Example>(Row::parse(text).unwrap());
        let Example { number, text, flag } = decode("(7,,t)").unwrap();
        assert_eq!((number, text, flag), (7, None, Some(true)));
        for text in ["", "(7,a)", "(,a,t)", "(x,a,t)", "(7,a,t)(8,b,f)"] {
            assert!(decode(text).is_err(), "{text}");
        }
    }
}
