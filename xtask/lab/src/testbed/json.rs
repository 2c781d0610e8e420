//! JSON that is read strictly, so that a test fails if the product renames a field.
//!
//! serde_json reads a missing field as `null` or `None`. A test that expects no value, or sums up values, then passes.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Index;

use serde::de::value::{MapDeserializer, SeqDeserializer};
use serde::de::{DeserializeOwned, Error as _, IntoDeserializer, Visitor};
use serde::{Deserialize, Deserializer, Serialize, forward_to_deserialize_any};
use serde_json::{Error, Value};

/// A JSON value. All fields of `null` are `null`, and the `as_` methods return `None` only for `null`.
///
/// # Panics
/// Indexing panics if the field is missing. The `as_` methods panic if the value has another type.
#[derive(Clone, PartialEq, Deserialize, Serialize)]
#[serde(untagged)]
pub enum Json {
    List(Vec<Self>),
    Object(BTreeMap<String, Self>),
    Scalar(Value),
}

impl Json {
    /// Converts it to a type.
    pub fn parse<T: DeserializeOwned>(&self) -> Result<T, Error> {
        T::deserialize(self)
    }

    pub fn is_null(&self) -> bool {
        matches!(self, Self::Scalar(Value::Null))
    }

    #[track_caller]
    pub fn as_u64(&self) -> Option<u64> {
        self.checked(self.scalar().and_then(Value::as_u64))
    }

    #[track_caller]
    pub fn as_f64(&self) -> Option<f64> {
        self.checked(self.scalar().and_then(Value::as_f64))
    }

    #[track_caller]
    pub fn as_str(&self) -> Option<&str> {
        self.checked(self.scalar().and_then(Value::as_str))
    }

    #[track_caller]
    pub fn as_array(&self) -> Option<&[Self]> {
        match self {
            Self::List(list) => Some(list),
            _ => self.checked(None),
        }
    }

    fn scalar(&self) -> Option<&Value> {
        match self {
            Self::Scalar(value) => Some(value),
            _ => None,
        }
    }

    #[track_caller]
    fn checked<T>(&self, value: Option<T>) -> Option<T> {
        assert!(value.is_some() || self.is_null(), "{self} has another type");
        value
    }
}

impl Index<&str> for Json {
    type Output = Self;

    #[track_caller]
    fn index(&self, field: &str) -> &Self {
        match self {
            Self::Object(fields) if fields.contains_key(field) => &fields[field],
            Self::Scalar(Value::Null) => self,
            _ => panic!("no field `{field}` in {self}"),
        }
    }
}

macro_rules! compare_with {
    ($($scalar:ty),*) => {$(
        impl PartialEq<$scalar> for Json {
            fn eq(&self, other: &$scalar) -> bool {
                self.scalar().is_some_and(|value| value == other)
            }
        }
    )*};
}
compare_with!(bool, u8, i32, f64, str, &str, String);

impl fmt::Display for Json {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&serde_json::to_value(self).map_err(|_| fmt::Error)?, formatter)
    }
}

impl fmt::Debug for Json {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, formatter)
    }
}

impl<'de> Deserializer<'de> for &'de Json {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self {
            Json::List(list) => visitor.visit_seq(SeqDeserializer::new(list.iter())),
            Json::Object(fields) => {
                visitor.visit_map(MapDeserializer::new(fields.iter().map(|(name, value)| (name.as_str(), value))))
            }
            Json::Scalar(value) => value.deserialize_any(visitor),
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.is_null() { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        wanted: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        if let Json::Object(fields) = self
            && let Some(missing) = wanted.iter().find(|field| !fields.contains_key(**field))
        {
            return Err(Error::missing_field(missing));
        }
        self.deserialize_any(visitor)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _name: &'static str, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        match self {
            Json::Scalar(value) => value.deserialize_enum(name, variants, visitor),
            _ => self.deserialize_any(visitor),
        }
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf unit unit_struct seq tuple tuple_struct
        map identifier ignored_any
    }
}

impl<'de> IntoDeserializer<'de, Error> for &'de Json {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn json(text: &str) -> Json {
        serde_json::from_str(text).unwrap()
    }

    #[test]
    fn optional_field_may_be_null_but_not_missing() {
        #[derive(Debug, PartialEq, Deserialize)]
        struct Node {
            load: Option<u8>,
        }
        let parse = |text| json(text).parse::<Vec<Node>>().map_err(|error| error.to_string());
        assert_eq!(
            parse(r#"[{"load": 3, "id": 1}, {"load": null}]"#),
            Ok(vec![Node { load: Some(3) }, Node { load: None }])
        );
        assert_eq!(parse(r#"[{"load_pct": 3}]"#), Err("missing field `load`".to_owned()));
    }

    #[test]
    #[should_panic(expected = "no field `load`")]
    fn missing_field_panics() {
        json(r#"{"health": {"load_pct": 3}}"#)["health"]["load"].as_u64();
    }

    #[test]
    #[should_panic(expected = "another type")]
    fn value_of_another_type_panics() {
        json(r#"{"load": "3"}"#)["load"].as_u64();
    }
}
