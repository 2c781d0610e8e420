//! An entry of a map, for output.

use serde::Serialize;
use serde_json::Value;

use crate::cli::output::Row;

/// An entry of a map.
#[derive(Debug, PartialEq, Serialize)]
pub(super) struct Entry {
    pub(super) key: String,
    pub(super) value: Value,
}

impl Row for Entry {
    const HEADER: &'static str = "KEY VALUE";
    const IS_LOG: bool = true;

    fn cells(&self) -> Vec<String> {
        vec![self.key.clone(), fields(&self.value)]
    }
}

/// Formats a value on one line as `field=value`, without null fields.
pub(super) fn fields(value: &Value) -> String {
    match value {
        Value::Object(fields) => {
            let one = |(name, value): (&String, &Value)| format!("{name}={}", self::fields(value));
            fields.iter().filter(|(_, value)| !value.is_null()).map(one).collect::<Vec<_>>().join(" ")
        }
        Value::Array(values) => values.iter().map(fields).collect::<Vec<_>>().join(","),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

/// Creates an entry.
pub(super) fn entry(key: impl ToString, value: Value) -> Entry {
    Entry { key: key.to_string(), value }
}
