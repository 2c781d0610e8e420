//! Reads the control channel: stores the peers' [flow reports](redirector_node::flow_report), and passes requests on.

use std::sync::Arc;

use parking_lot::Mutex;
use redirector_base::clock::TimeExt as _;
use redirector_node::flow_report::PeerFlowReports;
use redirector_policy::access::Permission;
use redirector_policy::codec::{self, Kind};
use redirector_transport::quic::Incoming;
use redirector_types::node::{NodeId, name};
use redirector_types::time::Time;
use tokio::sync::mpsc;

/// Most requests of other agents that wait.
const REQUESTS_MAX: usize = 16;

/// The reports that have arrived.
pub(crate) type ReceivedReports = Arc<Mutex<PeerFlowReports>>;

/// Starts the task that receives the reports. Also returns the inbox for requests, which it passes on.
pub(crate) fn start(cluster: u32, mut inbox: mpsc::Receiver<Incoming>) -> (ReceivedReports, mpsc::Receiver<Incoming>) {
    let reports = ReceivedReports::default();
    let received = reports.clone();
    let (requests, waiting) = mpsc::channel(REQUESTS_MAX);
    tokio::spawn(async move {
        while let Some(incoming) = inbox.recv().await {
            match incoming.reply {
                None if !incoming.role.has(Permission::SyncFlows) => {}
                None => receive(&mut received.lock(), cluster, incoming.from, &incoming.payload, Time::now()),
                // If the queue is full, the peer learns that there is no response.
                Some(_) => drop(requests.try_send(incoming)),
            }
        }
    });
    (reports, waiting)
}

fn receive(reports: &mut PeerFlowReports, cluster: u32, from: NodeId, payload: &[u8], now: Time) {
    match codec::open(Kind::Tally, cluster.into(), payload) {
        Ok(report) => reports.insert(from, report, now),
        // A newer version may send more fields.
        Err(error) => tracing::debug!(from = name(from), %error, "cannot read a peer's flow report"),
    }
}

#[cfg(test)]
mod tests {
    use redirector_golden::Golden;
    use redirector_node::flow_report::{Ejection, FlowReport};
    use redirector_policy::backend::catalog::BackendName;
    use redirector_policy::state::LogIndex;

    use super::*;

    fn report() -> FlowReport {
        FlowReport {
            draining: [("web".to_owned(), [("a".to_owned(), 300)].into())].into(),
            ejections: vec![Ejection { pool: "web".into(), backend: "b".into(), service: "http".into() }],
            ..FlowReport::default()
        }
    }

    #[test]
    fn report_matches_its_golden_file() {
        let mut golden = Golden::default();
        golden.message(Kind::Tally, &report());
        golden.check("flow-report.txt");
    }

    #[test]
    fn only_recent_reports_of_this_cluster_are_used() {
        let [a, b] = ["a", "b"].map(|backend| BackendName { pool: "web".into(), backend: backend.into() });
        let [start, last, late] = [0, 5000, 5001].map(Time::from_millis);
        let [empty, foreign] = [3, 4].map(|cluster| codec::seal(Kind::Tally, cluster, &FlowReport::default()));
        let mut reports = PeerFlowReports::default();
        for payload in [codec::seal(Kind::Tally, 3, &report()), foreign, empty[1..].to_vec(), vec![], vec![11; 4000]] {
            receive(&mut reports, 3, NodeId(2), &payload, start);
        }
        for (peer, backend, now, flows) in
            [(2, &a, last, Some(300)), (2, &a, late, None), (2, &b, start, None), (4, &a, start, None)]
        {
            assert_eq!(reports.draining_flows(NodeId(peer), backend, LogIndex::NONE, now).map(|it| it.own), flows);
        }
        assert_eq!(reports.draining_flows(NodeId(2), &a, LogIndex(7), last), None, "it is older than the drain");
        receive(&mut reports, 3, NodeId(2), &empty, last);
        assert_eq!(
            reports.draining_flows(NodeId(2), &a, LogIndex::NONE, last),
            None,
            "the backend does not drain there"
        );
    }
}
