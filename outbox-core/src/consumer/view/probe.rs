//! Finds out which JSON names a type reads. Only the contract tests run this code. It is here
//! because a `Deserializer` needs the type, which the handlers have erased by the time of a test.
//!
//! A derived `Deserialize` passes the names of a struct's fields to the deserialiser, with `rename`
//! and `rename_all` applied. To reach a nested struct, the probe poses as a payload that consists of
//! one path, such as `{"lines": [{"price": …`, and stops at its end. So it needs no valid values.

use std::collections::BTreeMap;
use std::mem;

use serde::de::{
    DeserializeSeed, Deserializer, EnumAccess, Error as _, MapAccess, SeqAccess, VariantAccess,
    Visitor,
};
use serde_json::{Error, Result, Value};

/// Deserialises a type from a probe, and discards the result.
pub(super) type Run = fn(Probe<'_>);

/// See [`View::fields_at`](super::View::fields_at).
pub(super) fn fields_at(run: Run, path: &[Value]) -> Vec<Vec<&'static str>> {
    let follow = |path: &[Value]| {
        let mut found = Found::default();
        run(Probe {
            path,
            found: &mut found,
        });
        found
    };
    let mut fields = BTreeMap::<_, Vec<_>>::new();
    for &name in follow(path).names {
        let field = follow(&[path, &[name.into()]].concat()).field;
        fields.entry(field).or_default().push(name);
    }
    fields.into_values().collect()
}

#[derive(Default)]
struct Found {
    /// The names of the struct at the end of the path. Aliases are among them, and are not marked.
    names: &'static [&'static str],
    /// Identifies the field that the last key has selected, and so tells which names are aliases.
    field: String,
}

pub(super) struct Probe<'a> {
    path: &'a [Value],
    found: &'a mut Found,
}

impl Probe<'_> {
    fn next_step(&mut self) -> Result<Value> {
        let (step, rest) = self.path.split_first().ok_or_else(stop)?;
        self.path = rest;
        Ok(step.clone())
    }

    fn reborrow(&mut self) -> Probe<'_> {
        Probe {
            path: mem::take(&mut self.path),
            found: self.found,
        }
    }
}

fn stop() -> Error {
    Error::custom("the probe ends here")
}

impl<'de> Deserializer<'de> for Probe<'_> {
    type Error = Error;

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        names: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value> {
        if self.path.is_empty() {
            self.found.names = names;
        }
        visitor.visit_map(self)
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        visitor.visit_map(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        visitor.visit_seq(self)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        visitor.visit_some(self)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value> {
        visitor.visit_enum(self)
    }

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value> {
        Err(stop())
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf unit
        unit_struct tuple tuple_struct identifier ignored_any
    }
}

impl<'de> MapAccess<'de> for Probe<'_> {
    type Error = Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>> {
        let key = seed.deserialize(self.next_step()?)?;
        // A derived struct parses a key into a private enum that has one variant for each field.
        self.found.field = format!("{:?}", mem::discriminant(&key));
        Ok(Some(key))
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value> {
        seed.deserialize(self.reborrow())
    }
}

impl<'de> SeqAccess<'de> for Probe<'_> {
    type Error = Error;

    fn next_element_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<Option<T::Value>> {
        self.next_step()?;
        seed.deserialize(self.reborrow()).map(Some)
    }
}

impl<'de> EnumAccess<'de> for Probe<'_> {
    type Error = Error;
    type Variant = Self;

    fn variant_seed<V: DeserializeSeed<'de>>(mut self, seed: V) -> Result<(V::Value, Self)> {
        Ok((seed.deserialize(self.next_step()?)?, self))
    }
}

impl<'de> VariantAccess<'de> for Probe<'_> {
    type Error = Error;

    fn unit_variant(self) -> Result<()> {
        Err(stop())
    }

    fn newtype_variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Result<T::Value> {
        seed.deserialize(self)
    }

    fn tuple_variant<V: Visitor<'de>>(self, _: usize, _: V) -> Result<V::Value> {
        Err(stop())
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        names: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value> {
        self.deserialize_struct("", names, visitor)
    }
}
