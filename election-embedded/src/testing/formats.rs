//! Golden files for the wire and disk formats.
//!
//! postcard encodes no names, so another version silently misreads a variant or field that has moved. Therefore the
//! bytes of every message, variant and disk record are kept in `tests/fixtures/formats`, in one file per version.

use std::fmt::Write;
use std::path::Path;

use serde::de::value::Error;
use serde::de::{DeserializeOwned, Error as _, Visitor};
use serde::{Deserializer, Serialize, forward_to_deserialize_any};

use super::frames;

/// A type's name, and its variants in order.
type Shape = (&'static str, &'static [&'static str]);

/// A deserializer that only records the shape that the type requests.
struct ShapeProbe<'a>(&'a mut Shape);

impl<'de> Deserializer<'de> for ShapeProbe<'_> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Error> {
        Err(Error::custom("only the shape was requested"))
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        *self.0 = (name, variants);
        self.deserialize_any(visitor)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        _: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        *self.0 = (name, &[]);
        self.deserialize_any(visitor)
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf option unit unit_struct
        newtype_struct seq tuple tuple_struct map identifier ignored_any
    }
}

/// The encodings of one version.
#[derive(Default)]
pub struct Format(Vec<(String, Vec<u8>)>);

impl Format {
    /// Adds samples of one type. For an enum they must cover all variants.
    pub fn messages<T: Serialize + DeserializeOwned>(&mut self, samples: &[T]) {
        let mut shape: Shape = ("", &[]);
        T::deserialize(ShapeProbe(&mut shape)).err();
        let (name, variants) = shape;
        let mut missing = variants.to_vec();
        for sample in samples {
            let bytes = postcard::to_vec(sample).unwrap();
            let again: T = frames::decode(&bytes).unwrap();
            assert_eq!(postcard::to_vec(&again).unwrap(), bytes, "{name}");
            // An encoding starts with the variant's index, which fits in one byte for all our types.
            let variant = bytes.first().and_then(|index| variants.get(usize::from(*index)));
            missing.retain(|other| Some(other) != variant);
            self.0.push((variant.map_or(name.into(), |variant| format!("{name}::{variant}")), bytes));
        }
        assert!(missing.is_empty(), "the samples have none of {name}::{{{}}}", missing.join(", "));
    }

    /// Adds raw bytes.
    pub fn add(&mut self, name: &str, bytes: Vec<u8>) {
        self.0.push((name.into(), bytes));
    }

    fn lines(&self) -> Vec<String> {
        let hex = |bytes: &[u8]| {
            bytes.iter().fold(String::new(), |mut hex, byte| {
                write!(hex, "{byte:02x}").unwrap();
                hex
            })
        };
        self.0.iter().map(|(name, bytes)| format!("{name} {}", hex(bytes))).collect()
    }

    /// Compares the encodings with the golden file for this `version` of `what`, in the crate at `dir`.
    /// `constant` names the constant that defines the version, for the failure message.
    pub fn compare(&self, dir: &str, what: &str, version: u32, constant: &str) {
        let file = Path::new(dir).join(format!("tests/fixtures/formats/{what}-{version}.txt"));
        let again = format!(
            "write {} with\n  WRITE_FORMATS=1 cargo test --lib format\nin that crate, and commit it",
            file.display()
        );
        if std::env::var_os("WRITE_FORMATS").is_some() && !file.exists() {
            std::fs::write(&file, self.lines().join("\n") + "\n").unwrap();
        }
        let golden = std::fs::read_to_string(&file)
            .unwrap_or_else(|error| panic!("{what} version {version} has no bytes yet ({error}): {again}"));
        let ours = self.lines();
        let golden = golden.lines().map(str::to_owned).collect::<Vec<_>>();
        let all = ours.len().max(golden.len());
        let differs = (0..all).map(|at| (ours.get(at), golden.get(at))).find(|(ours, golden)| ours != golden);
        let Some((ours, golden)) = differs else { return };
        let line = |line: Option<&String>| line.map_or_else(|| "nothing".to_owned(), String::clone);
        let ours = line(ours);
        let golden = line(golden);
        panic!(
            "the format of {what} version {version} has changed.\n  it was {golden}\n  it is  {ours}\nProcesses from before \
             this change would fail to read the new format, or misread it without noticing. Either revert the change, or \
             raise {constant}, say so in CHANGELOG.md, and {again}. (If only names or samples have changed, or no \
             version with this number was ever released: just delete that file and regenerate it.)"
        );
    }
}
