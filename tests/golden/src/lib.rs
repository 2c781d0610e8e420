//! Test support: compares what a build stores, sends and computes with the samples in this folder.
#![forbid(unsafe_code)]

pub mod samples;

use std::fmt::{Debug, Display, Write as _};
use std::fs;
use std::path::Path;

use redirector_policy::codec::{self, CHECKSUM, HEADER, Kind};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Id of the cluster in all samples.
pub const CLUSTER: u32 = 7;

/// The text of a golden file.
#[derive(Default)]
pub struct Golden(String);

impl Golden {
    pub fn line(&mut self, line: impl Display) {
        writeln!(self.0, "{line}").unwrap();
    }

    /// Adds a frame: header, payload and checksum. All are in hex, except a payload of JSON.
    pub fn frame(&mut self, name: impl Display, frame: &[u8]) {
        let (header, rest) = frame.split_at(HEADER);
        let (payload, checksum) = rest.split_at(rest.len() - CHECKSUM);
        let json = std::str::from_utf8(payload).ok().filter(|text| text.starts_with(['{', '"']));
        let payload = json.map_or_else(|| hex(payload), str::to_owned);
        self.line(format_args!("{name} {} {payload} {}", hex(header), hex(checksum)));
    }

    /// Adds a message between nodes, and checks that it is read back.
    pub fn message<T: Serialize + DeserializeOwned + Debug>(&mut self, kind: Kind, message: &T) {
        let frame = codec::seal(kind, CLUSTER.into(), message);
        let read: T = codec::open(kind, CLUSTER.into(), &frame).unwrap();
        assert_eq!(format!("{read:?}"), format!("{message:?}"));
        self.frame(format_args!("{kind:?}"), &frame);
    }

    /// As [`Self::message`], for a kind without field names.
    pub fn packed_message<T: Serialize + DeserializeOwned + Debug>(&mut self, kind: Kind, message: &T) {
        let frame = codec::seal_packed(kind, CLUSTER.into(), message);
        let read: T = codec::open_packed(kind, CLUSTER.into(), &frame).unwrap();
        assert_eq!(format!("{read:?}"), format!("{message:?}"));
        self.frame(format_args!("{kind:?}"), &frame);
    }

    /// Compares the text with a file. With `REWRITE_GOLDEN` in the environment, it writes the file first.
    pub fn check(self, file: &str) {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(file);
        if std::env::var_os("REWRITE_GOLDEN").is_some() {
            fs::write(&path, &self.0).unwrap();
        }
        let expected = fs::read_to_string(&path).unwrap();
        let why =
            format!("the format in golden/{file} has changed: see \"Golden files\" in docs/developers/development.md");
        for (line, expected) in self.0.lines().zip(expected.lines()) {
            assert_eq!(line, expected, "{why}");
        }
        assert_eq!(self.0.lines().count(), expected.lines().count(), "{why}");
    }
}

/// Returns bytes in hex.
pub fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
