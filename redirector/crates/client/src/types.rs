//! The JSON messages between an application and its supervisor.

use serde::{Deserialize, Serialize};

/// When a commit returns.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Mode {
    /// When every standby that could be promoted has this commit, and all commits before it.
    #[default]
    Sync,
    /// At once. Changes are sent every 100 ms, so a failover may lose the last commits. It never keeps only part of a
    /// commit.
    Timed,
}

/// A section, or its deletion.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Change {
    /// Name of the section: 1 to 255 bytes.
    pub name: String,
    /// At most 1 MiB; Base64 in JSON. `None` deletes the section.
    #[serde(with = "base64_text")]
    pub data: Option<Vec<u8>>,
    /// CRC-32C of the data. If it is missing, the supervisor computes it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub crc32c: Option<u32>,
}

impl Change {
    /// Creates or replaces a section.
    pub fn put(name: &str, data: &[u8]) -> Self {
        Self { name: name.to_owned(), crc32c: Some(crc32c::crc32c(data)), data: Some(data.to_vec()) }
    }

    /// Deletes a section, if it exists.
    pub fn delete(name: &str) -> Self {
        Self { name: name.to_owned(), data: None, crc32c: None }
    }

    /// Returns whether the data matches the checksum. `true` if either is missing.
    pub fn is_intact(&self) -> bool {
        self.data.as_ref().zip(self.crc32c).is_none_or(|(data, checksum)| crc32c::crc32c(data) == checksum)
    }
}

/// An event from [`Client::watch`](crate::Client::watch). The last changes of the old active instance come before
/// [`Event::Promote`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "lowercase")]
pub enum Event {
    /// These sections replace all others.
    State {
        /// All sections.
        sections: Vec<Change>,
    },
    /// One or more whole commits.
    Changes {
        /// The sections that they have changed.
        changes: Vec<Change>,
    },
    /// Begin to serve, and then call [`Client::confirm`](crate::Client::confirm). The service gets traffic after that.
    Promote {
        /// The fencing token. It is greater than that of all earlier active instances.
        token: u64,
    },
    /// Stop serving, and then confirm. Otherwise the application is killed.
    Demote,
}

mod base64_text {
    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD;
    use serde::de::Error as _;
    use serde::{Deserialize as _, Deserializer, Serialize as _, Serializer};

    pub(super) fn serialize<S: Serializer>(data: &Option<Vec<u8>>, serializer: S) -> Result<S::Ok, S::Error> {
        data.as_ref().map(|data| STANDARD.encode(data)).serialize(serializer)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Vec<u8>>, D::Error> {
        let text = Option::<String>::deserialize(deserializer)?;
        text.map(|text| STANDARD.decode(text).map_err(D::Error::custom)).transpose()
    }
}
