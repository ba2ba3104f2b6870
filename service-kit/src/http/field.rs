//! A field of a request body that may be missing or wrong.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;

/// A JSON scalar or object that never fails to deserialise, so that one response can name every
/// invalid field.
///
/// Give the struct `#[serde(default)]`. For an array, use a `Vec` of fields.
#[derive(Debug, Default)]
pub enum Field<T> {
    /// It is absent or null.
    #[default]
    Missing,
    /// It has another type, or does not fit `T`.
    Invalid,
    /// It is a `T`.
    Present(T),
}

impl<T> Field<T> {
    /// Returns what `parse` makes of the value. The error is "is missing", or else `rule`.
    pub fn required<U>(self, rule: &str, parse: impl FnOnce(T) -> Option<U>) -> Result<U, String> {
        self.optional(rule, parse)?
            .ok_or_else(|| "is missing".to_owned())
    }

    /// Like [`required`](Self::required), but the field may be missing.
    pub fn optional<U>(
        self,
        rule: &str,
        parse: impl FnOnce(T) -> Option<U>,
    ) -> Result<Option<U>, String> {
        match self {
            Self::Missing => Ok(None),
            Self::Invalid => Err(rule.to_owned()),
            Self::Present(value) => parse(value).map(Some).ok_or_else(|| rule.to_owned()),
        }
    }

    /// For a struct of fields: if it is no object, all its fields are missing.
    pub fn unwrap_or_default(self) -> T
    where
        T: Default,
    {
        match self {
            Self::Present(value) => value,
            Self::Missing | Self::Invalid => T::default(),
        }
    }
}

impl<T: DeserializeOwned> From<&RawValue> for Field<T> {
    fn from(json: &RawValue) -> Self {
        match json.get() {
            "null" => Self::Missing,
            // serde would also read a struct from an array of its values.
            text if text.starts_with('[') => Self::Invalid,
            text => serde_json::from_str(text).map_or(Self::Invalid, Self::Present),
        }
    }
}

impl<'de, T: DeserializeOwned> Deserialize<'de> for Field<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        // As text, because a number such as 1e400 fits no Rust type, and would fail the whole body.
        Ok(Self::from(&*Box::<RawValue>::deserialize(deserializer)?))
    }
}
