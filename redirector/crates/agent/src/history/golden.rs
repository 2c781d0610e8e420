//! Samples of the outage log and the incident log on disk, and of the history that nodes send each other.

use std::fs;

use redirector_golden::Golden;
use redirector_policy::codec::Kind;
use redirector_policy::event::{Event, LoggedEvent, Moment};
use redirector_status::history::incidents::IncidentLog;
use redirector_status::history::{NodeHistory, OutageLog};

use super::{cluster_history, store};
use crate::event_log::EventLog;
use crate::request::peer::{PeerReply, PeerRequest};
use crate::request::{Status, StatusResponse};

#[test]
fn logs_and_history_keep_their_format() {
    let now = Moment { at_ms: 1_800_000_000_000, uptime_ms: 9000, boot: 5 };
    let mut outage_log = OutageLog::default();
    outage_log.begin_span(now.at_uptime(1000));
    outage_log.set_services([&"web".to_owned()].into_iter(), now.at_uptime(1000));
    outage_log.open([("web".to_owned(), 7000)], now.at_uptime(8000));
    outage_log.advance(now);
    let data = tempfile::tempdir().unwrap();
    store::write(data.path(), &outage_log).unwrap();
    assert_eq!(store::read(data.path(), &EventLog::none()).as_ref(), Ok(&outage_log));
    let mut golden = Golden::default();
    let file = data.path().join(store::FILE);
    let text = fs::read_to_string(&file).unwrap();
    golden.line(text.trim_end());
    fs::write(&file, text.replace("7000", "7001")).unwrap();
    assert_eq!(store::read(data.path(), &EventLog::none()), Ok(OutageLog::default()), "a damaged file is not used");

    let event = Event::ServicesDown { services: [("web".to_owned(), 7000)].into(), is_local: false };
    let events = vec![LoggedEvent::new(event, now).unwrap()];
    let failing = ["web".to_owned()].into();
    let incident_log = IncidentLog::default();
    let history =
        NodeHistory { node: "n1".to_owned(), now, events, failing, has_quorum: true, outage_log, incident_log };
    let cluster = cluster_history(history.clone(), &[], Vec::new());
    let mut incident_log = IncidentLog::newest(&cluster);
    incident_log.update(&cluster);
    store::write_incidents(data.path(), &incident_log).unwrap();
    assert_eq!(format!("{:?}", store::read_incidents(data.path()).unwrap()), format!("{incident_log:?}"));
    golden.line(fs::read_to_string(data.path().join(store::INCIDENTS_FILE)).unwrap().trim_end());

    golden.message(Kind::PeerRequest, &PeerRequest::Status(Status::History));
    golden.message(Kind::PeerReply, &PeerReply::Done(StatusResponse::from(history)));
    golden.message(Kind::PeerReply, &PeerReply::Done(StatusResponse::from(now)));
    golden.check("history.txt");
}
