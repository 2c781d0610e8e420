//! Runs a trace on the other nodes, through their agents.

use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender};
use std::time::Duration;

use redirector_types::node::NodeId;

use crate::api::inspect::{Inspected, Inspection, MissingNodes};
use crate::api::trace::{TraceAction, TraceOptions, TraceRequest, Traced};
use crate::api::view::Source;
use crate::api::view::names::Names;

/// Pause between two polls. The lines of other nodes are printed up to this much later than those of this node.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The trace of one command on the other nodes.
pub(super) struct Peers<'a> {
    pub(super) source: &'a dyn Source,
    pub(super) names: &'a Names,
    pub(super) nodes: Vec<NodeId>,
    pub(super) id: u64,
}

impl Peers<'_> {
    /// Sends what the nodes record to `traced`, until the sender of `stop` is dropped. Warns about each node that is not
    /// traced, and keeps trying it.
    pub(super) fn follow(mut self, mut options: TraceOptions, traced: &Sender<Traced>, stop: &Receiver<()>) {
        let mut missing_nodes = MissingNodes::new();
        loop {
            let missing_now = self.request(TraceAction::Poll(options), traced);
            report_changes(&missing_nodes, &missing_now);
            missing_nodes = missing_now;
            // Otherwise two commands with `--force` would keep replacing each other.
            options.force = false;
            if stop.recv_timeout(POLL_INTERVAL) != Err(RecvTimeoutError::Timeout) {
                break;
            }
        }

        // The command must not wait for these nodes again. Their traces end by themselves.
        self.nodes.retain(|node| !missing_nodes.contains_key(&self.names.node(*node)));
        report_changes(&MissingNodes::new(), &self.request(TraceAction::Stop, traced));
    }

    fn request(&self, action: TraceAction, traced: &Sender<Traced>) -> MissingNodes {
        let inspection = Inspection::Trace(TraceRequest { id: self.id, action });
        let Inspected { responses, missing_nodes } = inspection.ask(self.source, self.names, &self.nodes);
        for response in responses.into_values() {
            // The receiver is gone only if the command has failed.
            let _ = traced.send(response);
        }
        missing_nodes
    }
}

fn report_changes(before: &MissingNodes, now: &MissingNodes) {
    for (node, reason) in now.iter().filter(|(node, _)| !before.contains_key(*node)) {
        eprintln!("warning: the packets of {node} are missing: {reason}");
    }
    for node in before.keys().filter(|node| !now.contains_key(*node)) {
        eprintln!("{node} is traced from now on");
    }
}
