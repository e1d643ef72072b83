//! Fills serde structs from a parsed document, with errors that name the file, line and key.
//!
//! The type that reads a scalar decides what it means, so a `String` gets `1.10` or `007` as
//! written. In a struct, a key without a value counts as absent, and an unknown key is an error.
//! Reading stops at the first value of the wrong shape.
//!
//! serde's `flatten` and `untagged` copy a value before they read it, which loses its position. Use
//! [`super::MapReader::fields`] or a `Visitor` instead. A struct that a visitor reads needs
//! `deny_unknown_fields`.

use std::fmt;

use serde::de::value::{BorrowedStrDeserializer, Error as PlainError};
use serde::de::{self, DeserializeSeed, Expected, MapAccess, SeqAccess, Unexpected, Visitor};
use serde::{Deserialize, Deserializer, forward_to_deserialize_any};

use super::advice;
use super::cursor::Cursor;
use super::error::PolicyError;
use super::values::{boolean, whole_number};
use super::yaml::{Entry, Value, nearest};
use crate::duration::shorten;

/// An error of deserialization. serde creates it without a position, and it gets the position of
/// the innermost value that it passes on its way out.
#[derive(Debug)]
pub(crate) enum ShapeError {
    Invalid {
        message: String,
        suggestion: Option<&'static str>,
    },
    /// The value is not of this kind, such as "a list".
    Expected(String),
    MissingKey(&'static str),
    Located(Box<PolicyError>),
}

impl ShapeError {
    /// Places the error at `cursor`, unless it has a position already.
    pub(super) fn at(self, cursor: &Cursor<'_, '_>) -> PolicyError {
        let mut error = PolicyError {
            place: cursor.problems.place(cursor.node.pos),
            key: cursor.path.clone(),
            message: String::new(),
            suggestion: None,
        };
        match self {
            ShapeError::Located(located) => return *located,
            ShapeError::Invalid {
                message,
                suggestion,
            } => {
                error.message = message;
                error.suggestion = suggestion.map(str::to_owned);
            }
            ShapeError::Expected(kind) => {
                error.message = advice::wrong_shape(&cursor.path, cursor.node, &kind);
            }
            ShapeError::MissingKey(key) => {
                error.key = cursor.path_of(key);
                error.message = advice::missing_key(&cursor.path);
            }
        }
        error
    }

    fn located(self, cursor: &Cursor<'_, '_>) -> ShapeError {
        ShapeError::Located(Box::new(self.at(cursor)))
    }
}

impl fmt::Display for ShapeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ShapeError::Invalid { message, .. } => f.write_str(message),
            ShapeError::Expected(kind) => write!(f, "expected {kind}"),
            ShapeError::MissingKey(key) => write!(f, "{key} is required"),
            ShapeError::Located(error) => error.fmt(f),
        }
    }
}

impl std::error::Error for ShapeError {}

impl de::Error for ShapeError {
    fn custom<T: fmt::Display>(message: T) -> Self {
        ShapeError::Invalid {
            message: message.to_string(),
            suggestion: None,
        }
    }

    fn invalid_type(_: Unexpected<'_>, expected: &dyn Expected) -> Self {
        ShapeError::Expected(expected.to_string())
    }

    fn unknown_variant(word: &str, words: &'static [&'static str]) -> Self {
        ShapeError::Invalid {
            message: format!("{} is not one of: {}", shorten(word), words.join(", ")),
            suggestion: nearest(word, words.iter().copied()),
        }
    }

    fn unknown_field(key: &str, keys: &'static [&'static str]) -> Self {
        let suggestion = nearest(key, keys.iter().copied());
        let message = match suggestion {
            Some(_) => "unknown key".to_owned(),
            None => format!("unknown key; expected one of: {}", keys.join(", ")),
        };
        ShapeError::Invalid {
            message,
            suggestion,
        }
    }

    fn missing_field(key: &'static str) -> Self {
        ShapeError::MissingKey(key)
    }
}

impl<'d> Cursor<'d, '_> {
    fn text(&self) -> Result<&'d str, ShapeError> {
        self.node
            .as_text()
            .ok_or_else(|| expected("a single value"))
    }

    fn mapping(&self) -> Result<&'d [Entry], ShapeError> {
        self.node.as_map().ok_or_else(|| expected("a mapping"))
    }

    fn number(&self, max: u64) -> Result<u64, ShapeError> {
        whole_number(self.text()?, 0..=max).map_err(de::Error::custom)
    }

    /// Reports each key of this mapping that is not among `known`, with the key that was probably
    /// meant.
    pub(super) fn report_unknown_keys(&self, known: &[&'static str]) {
        for entry in self.node.as_map().unwrap_or_default() {
            if known.contains(&entry.key.as_str()) {
                continue;
            }
            let (message, near) = advice::unknown_key(&self.path, &entry.key, known);
            let path = self.path_of(&entry.key);
            self.problems.at_near(entry.pos, &path, message, near);
        }
    }
}

fn expected(kind: &str) -> ShapeError {
    ShapeError::Expected(kind.to_owned())
}

impl<'d> Deserializer<'d> for &Cursor<'d, '_> {
    type Error = ShapeError;

    fn deserialize_any<V: Visitor<'d>>(self, visitor: V) -> Result<V::Value, ShapeError> {
        match &self.node.value {
            Value::Null => visitor.visit_unit(),
            Value::Text(text) => visitor.visit_borrowed_str(text),
            Value::List(_) => self.deserialize_seq(visitor),
            Value::Map(_) => self.deserialize_map(visitor),
        }
    }

    fn deserialize_str<V: Visitor<'d>>(self, visitor: V) -> Result<V::Value, ShapeError> {
        visitor.visit_borrowed_str(self.text()?)
    }

    fn deserialize_string<V: Visitor<'d>>(self, visitor: V) -> Result<V::Value, ShapeError> {
        self.deserialize_str(visitor)
    }

    fn deserialize_bool<V: Visitor<'d>>(self, visitor: V) -> Result<V::Value, ShapeError> {
        visitor.visit_bool(boolean(self.text()?).map_err(de::Error::custom)?)
    }

    fn deserialize_u8<V: Visitor<'d>>(self, visitor: V) -> Result<V::Value, ShapeError> {
        visitor.visit_u64(self.number(u8::MAX.into())?)
    }

    fn deserialize_u16<V: Visitor<'d>>(self, visitor: V) -> Result<V::Value, ShapeError> {
        visitor.visit_u64(self.number(u16::MAX.into())?)
    }

    fn deserialize_u32<V: Visitor<'d>>(self, visitor: V) -> Result<V::Value, ShapeError> {
        visitor.visit_u64(self.number(u32::MAX.into())?)
    }

    fn deserialize_u64<V: Visitor<'d>>(self, visitor: V) -> Result<V::Value, ShapeError> {
        visitor.visit_u64(self.number(u64::MAX)?)
    }

    fn deserialize_option<V: Visitor<'d>>(self, visitor: V) -> Result<V::Value, ShapeError> {
        if self.node.is_null() {
            visitor.visit_none()
        } else {
            visitor.visit_some(self)
        }
    }

    fn deserialize_newtype_struct<V: Visitor<'d>>(
        self,
        _name: &'static str,
        visitor: V,
    ) -> Result<V::Value, ShapeError> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_enum<V: Visitor<'d>>(
        self,
        _name: &'static str,
        _words: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, ShapeError> {
        visitor.visit_enum(BorrowedStrDeserializer::new(self.text()?))
    }

    fn deserialize_seq<V: Visitor<'d>>(self, visitor: V) -> Result<V::Value, ShapeError> {
        let items = self.node.as_list().ok_or_else(|| expected("a list"))?;
        visitor.visit_seq(Items {
            list: self,
            indexes: 0..items.len(),
        })
    }

    fn deserialize_map<V: Visitor<'d>>(self, visitor: V) -> Result<V::Value, ShapeError> {
        visitor.visit_map(Keys::new(self, self.mapping()?.iter().collect()))
    }

    fn deserialize_struct<V: Visitor<'d>>(
        self,
        _name: &'static str,
        keys: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, ShapeError> {
        let entries = self.mapping()?.iter();
        if !self.is_shared {
            self.report_unknown_keys(keys);
        }
        let given = entries.filter(|entry| keys.contains(&&*entry.key) && !entry.value.is_null());
        visitor.visit_map(Keys::new(self, given.collect()))
    }

    forward_to_deserialize_any! {
        <W: Visitor<'d>>
        i8 i16 i32 i64 f32 f64 char bytes byte_buf unit unit_struct tuple tuple_struct identifier
        ignored_any
    }
}

/// The items of a list that are still to be read.
struct Items<'c, 'd, 'p> {
    list: &'c Cursor<'d, 'p>,
    indexes: std::ops::Range<usize>,
}

impl<'d> SeqAccess<'d> for Items<'_, 'd, '_> {
    type Error = ShapeError;

    fn next_element_seed<S: DeserializeSeed<'d>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, ShapeError> {
        let Some(index) = self.indexes.next() else {
            return Ok(None);
        };
        let item = self.list.item(index);
        let value = seed.deserialize(&item);
        value.map(Some).map_err(|error| error.located(&item))
    }
}

/// The entries of a mapping that are still to be read.
struct Keys<'c, 'd, 'p> {
    mapping: &'c Cursor<'d, 'p>,
    entries: std::vec::IntoIter<&'d Entry>,
    /// The value of the key that was read last.
    value: Option<Cursor<'d, 'p>>,
}

impl<'c, 'd, 'p> Keys<'c, 'd, 'p> {
    fn new(mapping: &'c Cursor<'d, 'p>, entries: Vec<&'d Entry>) -> Self {
        Keys {
            mapping,
            entries: entries.into_iter(),
            value: None,
        }
    }
}

impl<'d> MapAccess<'d> for Keys<'_, 'd, '_> {
    type Error = ShapeError;

    fn next_key_seed<S: DeserializeSeed<'d>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, ShapeError> {
        let Some(entry) = self.entries.next() else {
            return Ok(None);
        };
        let value = self
            .value
            .insert(self.mapping.entry(&entry.key, &entry.value));
        let key = seed.deserialize(BorrowedStrDeserializer::<ShapeError>::new(&entry.key));
        key.map(Some).map_err(|error| {
            let mut error = error.at(value);
            error.place = value.problems.place(entry.pos);
            ShapeError::Located(Box::new(error))
        })
    }

    // A copy for each key of each struct would enlarge the modules.
    #[inline(never)]
    fn next_value_seed<S: DeserializeSeed<'d>>(&mut self, seed: S) -> Result<S::Value, ShapeError> {
        let Some(value) = self.value.take() else {
            return Err(de::Error::custom("a value was read before its key"));
        };
        seed.deserialize(&value)
            .map_err(|error| error.located(&value))
    }
}

/// The keys of a struct that derives `Deserialize`, in the order of its fields.
pub fn keys_of<'d, T: Deserialize<'d>>() -> &'static [&'static str] {
    let mut keys: &'static [&'static str] = &[];
    // The derived code names its keys to the deserializer, which has no value to give and fails.
    let _ = T::deserialize(KeyProbe(&mut keys));
    keys
}

struct KeyProbe<'k>(&'k mut &'static [&'static str]);

impl<'d> Deserializer<'d> for KeyProbe<'_> {
    type Error = PlainError;

    fn deserialize_any<V: Visitor<'d>>(self, _: V) -> Result<V::Value, PlainError> {
        Err(de::Error::custom("there is no value"))
    }

    fn deserialize_struct<V: Visitor<'d>>(
        self,
        _name: &'static str,
        keys: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, PlainError> {
        *self.0 = keys;
        self.deserialize_any(visitor)
    }

    forward_to_deserialize_any! {
        <W: Visitor<'d>>
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf option unit
        unit_struct newtype_struct seq tuple tuple_struct map enum identifier ignored_any
    }
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    use super::keys_of;
    use crate::policy::values::{Entries, Nanos, Number, OneOrMany, Size};
    use crate::policy::{MapReader, Problems, yaml};

    #[derive(Debug, Default, PartialEq, Deserialize)]
    #[serde(default)]
    struct Settings {
        id: u16,
        verbose: bool,
        workers: Option<Number<1, 8>>,
        tick: Option<Nanos<1, 1_000_000_000>>,
        memory: Option<Size<0, { u64::MAX }>>,
        versions: OneOrMany<String>,
        labels: Entries<String>,
        colour: Option<Colour>,
        peers: Vec<Peer>,
    }

    #[derive(Debug, PartialEq, Deserialize)]
    #[serde(rename_all = "snake_case")]
    enum Colour {
        Red,
        Blue,
    }

    #[derive(Debug, PartialEq, Deserialize)]
    struct Peer {
        host: String,
    }

    /// Reads `Settings` and a `Peer` from one mapping.
    fn read(text: &str) -> Result<Settings, Vec<String>> {
        let root = yaml::parse("c", &format!("{text}\nhost: h")).unwrap();
        let problems = Problems::new("c");
        let mut map = MapReader::new(&root, "", &problems).unwrap();
        let settings = map.fields();
        assert_eq!(map.fields::<Peer>().unwrap().host, "h");
        map.finish();
        match settings {
            Some(settings) if problems.is_empty() => Ok(settings),
            _ => Err(Vec::from_iter(
                problems.into_errors().iter().map(ToString::to_string),
            )),
        }
    }

    #[test]
    fn a_field_decides_what_its_text_means() {
        let text = "id: 0xFF_ff\nverbose: yes\nworkers:\ntick: 10ms\nmemory: 64m\n\
                    versions: 1.10\nlabels: {7: on, 007: 0x1}\ncolour: blue";
        let labels = [("7", "on"), ("007", "0x1")].map(|(key, value)| (key.into(), value.into()));
        let expected = Settings {
            id: 0xffff,
            verbose: true,
            tick: Some(Nanos(10_000_000)),
            memory: Some(Size(64 << 20)),
            versions: OneOrMany(vec!["1.10".into()]),
            labels: Entries(labels.into()),
            colour: Some(Colour::Blue),
            ..Settings::default()
        };
        assert_eq!(read(text), Ok(expected));
        assert_eq!(keys_of::<Peer>(), ["host"]);
    }

    #[test]
    fn an_error_has_its_position_its_key_and_a_suggestion() {
        for (text, error) in [
            ("id: 65536", "1:5: id: 65536 is outside 0 to 65535"),
            ("id: -1", "1:5: id: -1 is not a whole number"),
            ("workers: 0", "1:10: workers: 0 is outside 1 to 8"),
            ("tick: 2h", "1:7: tick: 2h is outside 1ns to 1s"),
            (
                "tick: 2",
                "1:7: tick: 2: a unit is missing (w d h m s ms); write a duration like 500ms, 30s \
                 or 2h30m",
            ),
            (
                "memory: x",
                "1:9: memory: x is not a size like 4096, 64k, 512m or 2g",
            ),
            (
                "verbose: nah",
                "1:10: verbose: nah is neither true nor false",
            ),
            (
                "verbos: on",
                "1:1: verbos: unknown key; did you mean verbose?",
            ),
            (
                "colour: bleu",
                "1:9: colour: bleu is not one of: red, blue; did you mean blue?",
            ),
            (
                "versions: [a, [b]]",
                "1:15: versions[1]: expected a single value, found a list",
            ),
            (
                "labels: [a]",
                "1:9: labels: expected a mapping, found a list",
            ),
            ("peers: [{}]", "1:9: peers[0].host: this key is required"),
            (
                "peers: [{host: a, hots: b}]",
                "1:19: peers[0].hots: unknown key; did you mean host?",
            ),
        ] {
            assert_eq!(read(text), Err(vec![format!("c:{error}")]));
        }
    }
}
