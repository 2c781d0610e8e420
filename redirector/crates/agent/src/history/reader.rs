//! Reads the event log for a [`NodeHistory`]. One thread does it, so a disk that hangs holds up no more than that.

use std::io;
use std::path::{Path, PathBuf};

use crossbeam::channel::{Sender, bounded};
use redirector_base::event_log::{self, Entry, Kind, LoggedEvent};
use redirector_base::worker;
use redirector_types::node::name;

use super::{NodeHistory, PastEvent};
use crate::request::{Rejection, StatusReply, StatusResponse};

/// Most requests that wait. Each node of a large cluster may ask at once.
const REQUESTS_MAX: usize = 64;

/// Kinds of events that may explain a fault.
const CONTEXT: [Kind; 7] =
    [Kind::Agent, Kind::Peer, Kind::Own, Kind::Role, Kind::Consensus, Kind::DetectionPaused, Kind::Disk];

/// Passes requests to the thread.
pub(super) struct EventReader(Sender<(NodeHistory, StatusReply)>);

impl EventReader {
    pub(super) fn start(data: PathBuf) -> io::Result<Self> {
        let (requests, waiting) = bounded::<(NodeHistory, StatusReply)>(REQUESTS_MAX);
        worker::spawn("history", move || {
            for (history, reply) in waiting.iter().filter(|(_, reply)| !reply.is_closed()) {
                // The client may have disconnected.
                let _ = reply.send(match read_events(&data) {
                    Ok(events) => StatusResponse::History { history: Box::new(NodeHistory { events, ..history }) },
                    Err(error) => {
                        let reason = format!("cannot read the event log in {}: {error}", data.display());
                        StatusResponse::Rejected(Rejection::temporary(reason))
                    }
                });
            }
        })?;
        Ok(Self(requests))
    }

    /// Has the events added to a history. Never blocks.
    pub(super) fn respond(&self, history: NodeHistory, reply: StatusReply) {
        // If the queue is full, the client learns that the agent is busy.
        let _ = self.0.try_send((history, reply));
    }
}

fn read_events(data: &Path) -> io::Result<Vec<PastEvent>> {
    let events = event_log::read(data)?.into_iter().filter_map(|entry| match entry {
        Entry::Event(event) if is_wanted(&event) => Some(past(event)),
        _ => None,
    });
    Ok(events.collect())
}

fn is_wanted(event: &LoggedEvent) -> bool {
    // Other changes name users, and the HTTP listener shows incidents to anybody.
    let is_new_version = event.kind == Kind::Change && event.message.starts_with("version ");
    event.fact.is_some() || is_new_version || CONTEXT.contains(&event.kind)
}

fn past(event: LoggedEvent) -> PastEvent {
    let text = event.public_message();
    let message = event.node.map_or_else(|| text.to_owned(), |node| format!("{}: {text}", name(node)));
    PastEvent { at: event.moment(), kind: event.kind, message, fact: event.fact }
}
