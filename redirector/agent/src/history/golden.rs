//! Samples of the outage log on disk, and of the history that nodes send each other.

use std::fs;

use redirector_base::event_log::{EventLog, Fact, FactKind, Kind as EventKind};
use redirector_base::moment::Moment;
use redirector_golden::Golden;
use redirector_policy::codec::Kind;

use super::{Ledger, NodeHistory, PastEvent, store};
use crate::request::peer::{PeerReply, PeerRequest};
use crate::{Answer, Status};

#[test]
fn ledger_and_history_keep_their_format() {
    let now = Moment { at_ms: 1_800_000_000_000, uptime_ms: 9000, boot: 5 };
    let mut ledger = Ledger::default();
    ledger.begin_span(now.at_uptime(1000));
    ledger.set_services([&"web".to_owned()].into_iter(), now.at_uptime(1000));
    ledger.open([("web".to_owned(), 7000)], now.at_uptime(8000));
    ledger.advance(now);
    let data = tempfile::tempdir().unwrap();
    store::write(data.path(), &ledger).unwrap();
    assert_eq!(store::read(data.path(), &EventLog::none()), ledger);
    let (mut golden, file) = (Golden::default(), data.path().join(store::FILE));
    let text = fs::read_to_string(&file).unwrap();
    golden.line(text.trim_end());
    fs::write(&file, text.replace("7000", "7001")).unwrap();
    assert_eq!(store::read(data.path(), &EventLog::none()), Ledger::default(), "a damaged file is not used");

    let fact = Some(Fact::new(FactKind::ServiceDown, ["web".to_owned()]));
    let events = vec![PastEvent { at: now, kind: EventKind::Service, message: "text".to_owned(), fact }];
    let failing = ["web".to_owned()].into();
    let history = NodeHistory { node: "n1".to_owned(), now, events, failing, has_majority: true, ledger };
    golden.message(Kind::PeerRequest, &PeerRequest::Status(Status::History));
    golden.message(Kind::PeerReply, &PeerReply::Done(Answer::History { history: Box::new(history) }));
    golden.message(Kind::PeerReply, &PeerReply::Done(Answer::Clock { now }));
    golden.check("history.txt");
}
