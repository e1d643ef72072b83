//! Converts replies to and from JSON. The library does without serde's derive macro.

use std::collections::BTreeMap;

use serde_json::Value;
use thiserror::Error;

/// A part of a reply that is missing, or has another type.
#[derive(Debug, Default, PartialEq, Eq, Error)]
#[error("`{}` is missing or has the wrong type", path.join("."))]
pub struct Malformed {
    /// The names of the fields that lead to it, outermost first.
    path: Vec<&'static str>,
}

impl Malformed {
    fn within(mut self, field: &'static str) -> Self {
        self.path.insert(0, field);
        self
    }
}

/// A reply, or a part of one.
pub trait Json: Sized {
    /// The fields of an object are sorted by name.
    fn into_json(self) -> Value;

    /// Ignores unknown fields, and takes an absent one for null.
    ///
    /// # Errors
    /// A field that is no `Option` is absent, or a field has another type.
    fn from_json(json: &Value) -> Result<Self, Malformed>;
}

/// Reads one field of an object.
///
/// # Errors
/// As [`Json::from_json`].
pub fn field<T: Json>(object: &Value, name: &'static str) -> Result<T, Malformed> {
    T::from_json(&object[name]).map_err(|error| error.within(name))
}

/// Reads a field that may be absent.
pub(super) fn omitted_field<T: Json>(
    object: &Value,
    name: &'static str,
) -> Result<Option<T>, Malformed> {
    match object.get(name) {
        Some(_) => field(object, name).map(Some),
        None => Ok(None),
    }
}

/// The fields of `reply`, together with those of the object `others`.
pub(crate) fn merged(reply: impl Json, mut others: Value) -> Value {
    if let (Value::Object(all), Value::Object(own)) = (&mut others, reply.into_json()) {
        all.extend(own);
    }
    others
}

/// Declares structs that implement [`Json`] as objects. `None` is written as null, unless its field
/// is marked `=> omit_none`.
macro_rules! json_objects {
    ($(
        $(#[$doc:meta])*
        pub struct $name:ident {
            $($(#[$field_doc:meta])* pub $field:ident: $type:ty $(=> $omit:ident)?,)*
        }
    )*) => {$(
        $(#[$doc])*
        #[derive(Clone, Debug, PartialEq)]
        pub struct $name {
            $($(#[$field_doc])* pub $field: $type,)*
        }

        impl Json for $name {
            fn into_json(self) -> Value {
                let fields = [$((
                    json_objects!(@name $field),
                    json_objects!(@write self.$field $(, $omit)?),
                ),)*];
                let present = fields.into_iter().filter_map(|(name, json)| Some((name, json?)));
                present.collect()
            }

            fn from_json(json: &Value) -> Result<Self, Malformed> {
                Ok(Self {
                    $($field: json_objects!(@read $($omit)?)(json, json_objects!(@name $field))?,)*
                })
            }
        }
    )*};
    (@name $field:ident) => { stringify!($field).trim_start_matches("r#") };
    (@write $value:expr) => { Some($value.into_json()) };
    (@write $value:expr, omit_none) => { $value.map(Json::into_json) };
    (@read) => { json::field };
    (@read omit_none) => { json::omitted_field };
}
pub(super) use json_objects;

impl Json for Value {
    fn into_json(self) -> Value {
        self
    }

    fn from_json(json: &Value) -> Result<Self, Malformed> {
        Ok(json.clone())
    }
}

impl Json for bool {
    fn into_json(self) -> Value {
        self.into()
    }

    fn from_json(json: &Value) -> Result<Self, Malformed> {
        json.as_bool().ok_or_else(Malformed::default)
    }
}

impl Json for u64 {
    fn into_json(self) -> Value {
        self.into()
    }

    fn from_json(json: &Value) -> Result<Self, Malformed> {
        json.as_u64().ok_or_else(Malformed::default)
    }
}

impl Json for String {
    fn into_json(self) -> Value {
        self.into()
    }

    fn from_json(json: &Value) -> Result<Self, Malformed> {
        let text = json.as_str().ok_or_else(Malformed::default)?;
        Ok(text.to_owned())
    }
}

impl<T: Json> Json for Option<T> {
    fn into_json(self) -> Value {
        self.map_or(Value::Null, T::into_json)
    }

    fn from_json(json: &Value) -> Result<Self, Malformed> {
        if json.is_null() {
            return Ok(None);
        }
        T::from_json(json).map(Some)
    }
}

impl<T: Json> Json for Vec<T> {
    fn into_json(self) -> Value {
        self.into_iter().map(T::into_json).collect()
    }

    fn from_json(json: &Value) -> Result<Self, Malformed> {
        let items = json.as_array().ok_or_else(Malformed::default)?;
        items.iter().map(T::from_json).collect()
    }
}

impl<T: Json> Json for BTreeMap<String, T> {
    fn into_json(self) -> Value {
        self.into_iter()
            .map(|(name, value)| (name, value.into_json()))
            .collect()
    }

    fn from_json(json: &Value) -> Result<Self, Malformed> {
        let fields = json.as_object().ok_or_else(Malformed::default)?;
        fields
            .iter()
            .map(|(name, value)| Ok((name.clone(), T::from_json(value)?)))
            .collect()
    }
}
