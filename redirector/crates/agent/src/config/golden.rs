//! Samples of the saved configuration, and of the requests between nodes about it.

use std::fs;

use redirector_config::ConfigVersion;
use redirector_golden::{Golden, samples};
use redirector_policy::access::KeyHash;
use redirector_policy::change::SavedConfig;
use redirector_policy::codec::Kind;
use redirector_policy::state::{Content, ContentChange};
use redirector_status::redundancy::MemberReport;
use redirector_types::node::NodeId;

use super::store;
use crate::event_log::EventLog;
use crate::request::config::{ConfigRequest, ConfigResponse};
use crate::request::drill::DrillOptions;
use crate::request::peer::{CaKeyRequest, DrillRequest, MemberKeysRequest, PeerReply, PeerRequest, SigningRequest};

#[test]
fn saved_configuration_keeps_its_format() {
    let state = samples::state();
    let saved = SavedConfig {
        version: state.config.version,
        content: state.config.content,
        resolved: state.resolved,
        managed: state.managed,
        is_committed: true,
        history: state.history,
        heartbeat_keys: state.heartbeat_keys,
        returned_to: Some(ConfigVersion(2)),
    };
    let data = tempfile::tempdir().unwrap();
    assert_eq!(store::read(data.path(), &EventLog::none()).unwrap(), None);
    store::write(data.path(), &saved).unwrap();
    assert_eq!(store::read(data.path(), &EventLog::none()).unwrap(), Some(saved));
    let mut files: Vec<_> = fs::read_dir(data.path()).unwrap().map(|file| file.unwrap().file_name()).collect();
    files.sort();
    let mut golden = Golden::default();
    for file in files {
        let bytes = fs::read(data.path().join(&file)).unwrap();
        if file.as_encoded_bytes().ends_with(b".json") {
            golden.line(format_args!("{} {}", file.display(), String::from_utf8(bytes).unwrap()))
        } else {
            golden.frame(file.display(), &bytes)
        }
    }
    golden.check("saved-configuration.txt");
}

#[test]
fn requests_keep_their_format() {
    let mut golden = Golden::default();
    let change = ContentChange::between(&samples::state().config.content, &Content::default());
    let options = DrillOptions { duration_ms: 2000, force: true, only_check: false };
    for request in [
        PeerRequest::Config(ConfigRequest::Check { base: ConfigVersion(3), change }),
        PeerRequest::Config(ConfigRequest::Version),
        PeerRequest::Drill(DrillRequest { options, by: "root on n1".to_owned() }),
        PeerRequest::Signing(SigningRequest("request".to_owned())),
        PeerRequest::CaKey(CaKeyRequest(KeyHash([1; 32]))),
        PeerRequest::MemberKeys(MemberKeysRequest),
    ] {
        golden.message(Kind::PeerRequest, &request);
    }
    golden.message(Kind::PeerReply, &PeerReply::<()>::Denied);
    golden.message(Kind::PeerReply, &PeerReply::Done(Ok::<String, String>("certificate".to_owned())));
    let response = ConfigResponse {
        clients: [].into(),
        report: MemberReport {
            version: ConfigVersion(3),
            problem: Some("a problem".to_owned()),
            cannot_vote: true,
            suspects: [NodeId(2)].into(),
            partial_failures: vec!["has a fault".to_owned()],
            has_unsynced_flows: true,
        },
        macs: [[2, 0, 0, 0, 0, 1]].into(),
        addresses: [[192, 0, 2, 1].into()].into(),
        rates: Vec::new(),
        history: Default::default(),
    };
    golden.message(Kind::PeerReply, &PeerReply::Done(response));
    golden.check("requests.txt");
}
