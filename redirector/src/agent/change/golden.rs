//! Samples of the saved configuration, and of the questions between nodes about it.

use std::fs;

use redirector_base::event_log::EventLog;
use redirector_base::node::NodeId;

use super::preflight::{ConfigAnswer, ConfigRequest};
use super::store::{self, SavedConfig};
use crate::cluster::codec::Kind;
use crate::cluster::golden::{self, Golden};
use crate::config::ConfigVersion;

#[test]
fn saved_configuration_keeps_its_format() {
    let state = golden::state();
    let saved = SavedConfig {
        version: state.config.version,
        file: 4,
        text: state.config.text,
        is_committed: true,
        history: state.history,
        heartbeat_keys: state.heartbeat_keys,
        returned_to: Some(ConfigVersion(2)),
    };
    let data = tempfile::tempdir().unwrap();
    store::write(data.path(), &saved).unwrap();
    assert_eq!(store::read(data.path(), &EventLog::none()).unwrap(), Some(saved));
    let mut files: Vec<_> = fs::read_dir(data.path()).unwrap().map(|file| file.unwrap().file_name()).collect();
    files.sort();
    let mut golden = Golden::default();
    for file in files {
        let text = fs::read_to_string(data.path().join(&file)).unwrap();
        golden.line(format_args!("{} {}", file.display(), text.trim_end()));
    }
    golden.check("saved-configuration.txt");
}

#[test]
fn questions_keep_their_format() {
    let mut golden = Golden::default();
    golden.message(Kind::ConfigRequest, &ConfigRequest::Check { text: "# one\n".to_owned(), force: true });
    golden.message(Kind::ConfigRequest, &ConfigRequest::Version);
    let answer = ConfigAnswer {
        version: ConfigVersion(3),
        problem: Some("a problem".to_owned()),
        cannot_vote: true,
        suspects: [NodeId(2)].into(),
        half_failures: vec!["has a fault".to_owned()],
        has_unsynced_flows: true,
    };
    golden.message(Kind::ConfigAnswer, &answer);
    golden.check("questions.txt");
}
