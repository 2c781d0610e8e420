//! Values that are serialised as the text that the file has for them, such as `30s`. So a dry run shows what an
//! operator has written, and the file's parsers read them back.

use serde::de::Error as _;
use serde::{Deserialize as _, Deserializer};

use super::heartbeat_timing::HeartbeatTiming;
use super::port_range::PortRange;
use super::prefix::Prefix;
use crate::parse::values::{self, InvalidValue};

/// Implements `Serialize` by `Display`, and `Deserialize` by a parser.
macro_rules! text_form {
    ($type:ty, $parse:expr) => {
        impl serde::Serialize for $type {
            fn serialize<S: serde::Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
                to.collect_str(self)
            }
        }

        impl<'de> serde::Deserialize<'de> for $type {
            fn deserialize<D: serde::Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
                $crate::model::text_form::parse(from, $parse)
            }
        }
    };
}
pub(super) use text_form as implement;

text_form!(HeartbeatTiming, values::heartbeats);
text_form!(PortRange, values::ports);
text_form!(Prefix, values::prefix);

pub(super) fn parse<'de, D: Deserializer<'de>, T>(
    from: D,
    parser: impl FnOnce(&str) -> Result<T, InvalidValue>,
) -> Result<T, D::Error> {
    parser(&String::deserialize(from)?).map_err(|invalid| D::Error::custom(invalid.message))
}

/// For `#[serde(with)]` on a `Duration`.
pub(super) mod duration {
    use std::time::Duration;

    use serde::{Deserializer, Serializer};

    use crate::parse::values;

    pub(crate) fn serialize<S: Serializer>(value: &Duration, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(&humantime::format_duration(*value))
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Duration, D::Error> {
        super::parse(from, values::duration)
    }
}

/// For `#[serde(with)]` on an `Option<Duration>`.
pub(super) mod optional_duration {
    use std::time::Duration;

    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    #[derive(Serialize, Deserialize)]
    struct Text(#[serde(with = "super::duration")] Duration);

    pub(crate) fn serialize<S: Serializer>(value: &Option<Duration>, to: S) -> Result<S::Ok, S::Error> {
        value.map(Text).serialize(to)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Duration>, D::Error> {
        Ok(Option::<Text>::deserialize(from)?.map(|text| text.0))
    }
}
