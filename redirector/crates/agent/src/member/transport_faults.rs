//! Reports the transport's problems to `redirector status`: an expiring or invalid certificate, and unreachable peers.

use std::collections::BTreeMap;
use std::time::UNIX_EPOCH;

use redirector_node::heartbeats::detector::Peer;
use redirector_status::problem::{ClusterProblem, ProblemKind};
use redirector_status::snapshot::{NodeSnapshot, PeerFault};
use redirector_transport::quic::{CertificateState, Transport};
use redirector_types::node::NodeId;

/// Adds what the transport and the heartbeats of member `me` show. `unit` is its systemd unit.
pub(crate) fn add_transport(
    snapshot: &mut NodeSnapshot,
    me: &str,
    unit: &str,
    transport: &Transport,
    heartbeats: &BTreeMap<NodeId, Peer>,
) {
    for (id, peer) in transport.counters().peers {
        snapshot.peers.extend(PeerFault::of(
            id,
            heartbeats.get(&id),
            peer.connected,
            peer.dial_failure,
            transport.port(),
        ));
    }
    snapshot.certificate_expires_at_s = transport.validity().1.duration_since(UNIX_EPOCH).ok().map(|end| end.as_secs());
    snapshot.problems.extend(certificate_problem(me, unit, transport));
}

fn certificate_problem(me: &str, unit: &str, transport: &Transport) -> Option<ClusterProblem> {
    let validity = transport.validity();
    let [from, until] = [validity.0, validity.1].map(humantime::format_rfc3339_seconds);
    let (renew, afterwards) = if transport.is_renewed_by_agent() {
        (format!("redirector get events   # on {me}: says why the renewal fails"), String::new())
    } else {
        let afterwards = format!(". Copy a new one to {me}, and run `systemctl reload {unit}` there");
        (format!("redirector pki issue --dir /root/pki --node {me}   # on the host with ca.key"), afterwards)
    };
    let (kind, cause, next) = match transport.certificate_state() {
        CertificateState::Valid => return None,
        CertificateState::Expiring => {
            (ProblemKind::CertificateExpiring, format!("its certificate expires at {until}{afterwards}"), renew)
        }
        CertificateState::Expired => {
            let cause = format!(
                "its certificate expired at {until}: open connections stay, but no new one succeeds{afterwards}"
            );
            (ProblemKind::CertificateExpired, cause, renew)
        }
        CertificateState::NotYetValid => {
            let cause = format!("its certificate is not valid before {from}: its clock is probably wrong");
            (ProblemKind::CertificateExpired, cause, format!("date -u   # on {me}"))
        }
    };
    Some(ClusterProblem::new(kind, me, cause, next))
}
