//! Reads the event log for a [`NodeHistory`] on a dedicated thread, so that a hanging disk blocks only that thread.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crossbeam::channel::{Sender, bounded};
use redirector_base::worker;
use redirector_policy::event::{Event, EventKind, LoggedEvent};
use redirector_status::history::NodeHistory;

use super::incident_log::SharedLog;
use crate::event_log::{self, Entry};
use crate::request::{Rejection, StatusReply, StatusResponse};

/// Most requests that wait. Each node of a large cluster may ask at once.
const REQUESTS_MAX: usize = 64;

/// Passes requests to the thread.
pub(super) struct EventReader(Sender<(NodeHistory, StatusReply)>);

impl EventReader {
    pub(super) fn start(data: PathBuf, incident_log: SharedLog) -> io::Result<Self> {
        let (requests, waiting) = bounded::<(NodeHistory, StatusReply)>(REQUESTS_MAX);
        worker::spawn("history", move || {
            for (history, reply) in waiting.iter().filter(|(_, reply)| !reply.is_closed()) {
                let incident_log = Arc::clone(&incident_log.borrow());
                // The client may have disconnected.
                let _ = reply.send(match read_events(&data) {
                    Ok(events) => {
                        NodeHistory { events, incident_log: Arc::unwrap_or_clone(incident_log), ..history }.into()
                    }
                    Err(error) => {
                        let reason = format!("cannot read the event log in {}: {error}", data.display());
                        StatusResponse::Rejected(Rejection::temporary(reason))
                    }
                });
            }
        })?;
        Ok(Self(requests))
    }

    /// Responds with a history, the incident log, and the events on the disk. Never blocks.
    pub(super) fn respond(&self, history: NodeHistory, reply: StatusReply) {
        // If the queue is full, the client learns that the agent is busy.
        let _ = self.0.try_send((history, reply));
    }
}

fn read_events(data: &Path) -> io::Result<Vec<LoggedEvent>> {
    let mut events = Vec::new();
    for entry in event_log::read(data)? {
        if let Entry::Event(mut logged) = entry
            && is_for_incidents(&logged)
        {
            logged.redact();
            events.push(logged);
        }
    }
    Ok(events)
}

/// Returns whether an event is about a fault, or may explain one.
fn is_for_incidents(logged: &LoggedEvent) -> bool {
    use EventKind::*;
    match logged.kind {
        Agent | Peer | Own | Role | Consensus | DetectionPaused | Disk | Takeover | Backend | Service => true,
        // Other changes name users, and the HTTP listener shows incidents without a login.
        Change => matches!(logged.event, Some(Event::VersionApplied { .. })),
        Mismatch | Repair | Damage | InvalidInput | Conflict | Hook | Lost => false,
    }
}
