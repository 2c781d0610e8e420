//! The trace that an agent runs for a command on another node.
//!
//! The command polls for what was recorded. A trace slows the node down, so it ends by itself when the polls stop.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{mem, thread};

use anyhow::{Context as _, Result};
use parking_lot::Mutex;
use redirector_base::clock::TimeExt as _;
use redirector_base::worker;
use redirector_types::time::Time;
use serde::{Deserialize, Serialize};

use super::{READ_INTERVAL, READ_MAX, TraceOptions, Traced, Tracer};

/// How long a trace runs without a poll. The command may first have to wait for another node that does not respond.
const POLL_TIMEOUT: Duration = Duration::from_secs(10);

/// A command's request about its trace. The response is what was recorded since the last one.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct TraceRequest {
    /// A random number that identifies the command.
    pub(crate) id: u64,
    pub(crate) action: TraceAction,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) enum TraceAction {
    /// Also starts the trace unless it runs, so that it continues after a restart of the agent.
    Poll(TraceOptions),
    Stop,
}

/// The one trace of a node that a peer has started, if there is any.
#[derive(Clone, Default)]
pub(crate) struct PeerTrace(Arc<Mutex<Option<RunningTrace>>>);

struct RunningTrace {
    id: u64,
    tracer: Tracer,
    unsent: Traced,
    polled_at: Time,
}

impl PeerTrace {
    /// Responds to a request. `directory` has the pins of the data plane.
    pub(crate) fn serve(&self, directory: &Path, request: &TraceRequest) -> Result<Traced> {
        let TraceRequest { id, action } = *request;
        let mut running = self.0.lock();
        let options = match action {
            TraceAction::Poll(options) => options,
            TraceAction::Stop => {
                return Ok(running.take_if(|trace| trace.id == id).map(|trace| trace.unsent).unwrap_or_default());
            }
        };
        if let Some(trace) = running.as_mut().filter(|trace| trace.id == id) {
            trace.polled_at = Time::now();
            return Ok(mem::take(&mut trace.unsent));
        }

        // The old trace clears the flag when it ends, so it must end before the new one starts.
        if options.force {
            *running = None;
        }
        let tracer = Tracer::start(directory, &options)?;
        let reader = self.clone();
        worker::spawn("trace", move || reader.read_until_end(id)).context("cannot start a thread")?;
        *running = Some(RunningTrace { id, tracer, unsent: Traced::default(), polled_at: Time::now() });
        Ok(Traced::default())
    }

    /// Ends the trace, whichever command has started it.
    pub(crate) fn stop(&self) {
        *self.0.lock() = None;
    }

    fn read_until_end(&self, id: u64) {
        loop {
            thread::sleep(READ_INTERVAL);
            let mut running = self.0.lock();
            let Some(trace) = running.as_mut().filter(|trace| trace.id == id) else { return };
            if let Err(error) = trace.read() {
                tracing::warn!("trace for another node ended: {error:#}");
                *running = None;
                return;
            }
        }
    }
}

impl RunningTrace {
    fn read(&mut self) -> Result<()> {
        anyhow::ensure!(self.polled_at.elapsed() < POLL_TIMEOUT, "its command has stopped polling");
        let Traced { decisions, packets } = self.tracer.read();
        // A response must fit into one message, so the rest is lost, as in a full ring buffer.
        self.unsent.decisions.extend(decisions);
        self.unsent.decisions.truncate(READ_MAX);
        self.unsent.packets.extend(packets);
        self.unsent.packets.truncate(READ_MAX);
        Ok(())
    }
}
