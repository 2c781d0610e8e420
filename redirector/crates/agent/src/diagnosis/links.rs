//! Links that lose frames, or do not lead to the clients or the backends.

use std::collections::BTreeSet;

use redirector_base::event_log::Kind;
use redirector_node::diagnosis::problem::{ClusterProblem, ProblemKind};
use redirector_node::eligibility::Reach;
use redirector_types::node::name;

use crate::Agent;

impl Agent {
    fn has_link_fault(&self) -> bool {
        self.cluster.node.record().verdict.is_link_fault()
    }

    pub(super) fn nodes_with_faulty_links(&self) -> BTreeSet<String> {
        let peers = self.cluster.node.controller().faulty_peers().keys().copied().map(name);
        peers.chain(self.has_link_fault().then(|| self.config.running.node.name.clone())).collect()
    }

    pub(super) fn link_problem(&self) -> Option<ClusterProblem> {
        let is_out = self.has_link_fault();
        let watch = &self.host.link_watch;
        let finding = watch.findings().into_iter().find(|finding| finding.is_certain || is_out);
        let (fault, command) = match finding {
            // Without a handover, `interface-down` says all.
            _ if watch.reading().reach == Reach::NoCarrier => {
                is_out.then(|| ("it has no carrier towards the clients".to_owned(), "ip link".to_owned()))?
            }
            Some(finding) => (finding.cause, format!("ping -c 100 -i 0.04 {}", finding.address)),
            None if is_out && self.cluster.node.backends().checks.is_isolated => {
                ("it reaches no backend, but other nodes do".to_owned(), "redirector get backends".to_owned())
            }
            None if is_out => ("its link was faulty a moment ago".to_owned(), "redirector get events".to_owned()),
            None => return None,
        };
        let effect = if is_out { "other nodes have its traffic" } else { "it still serves" };
        Some(self.own_problem(ProblemKind::LinkFaulty, format!("{fault}: {effect}"), &command))
    }

    /// Logs when this node gives its traffic up because of its links, and when that ends.
    pub(crate) fn log_link_fault(&mut self) {
        let is_out = self.has_link_fault();
        if std::mem::replace(&mut self.events.has_link_fault, is_out) == is_out {
            return;
        }
        let what = match self.link_problem().filter(|_| is_out) {
            Some(problem) => format!("this node has a faulty link: {}", problem.cause),
            None => "this node accepts traffic again: no peer has a better link".to_owned(),
        };
        tracing::warn!("{what}");
        self.events.event_log.note(Kind::Own, None, what);
    }
}
