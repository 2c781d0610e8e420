//! Passes the log lines of the BPF programs to the agent's log.
//!
//! Their ring buffer is pinned. So all programs share it, and a new agent gets the lines from before its start.

use aya::Ebpf;
use aya_log::EbpfLogger;

/// Reader of the lines. Each becomes a `tracing` event with the target `redirector::bpf`.
pub struct BpfLog(EbpfLogger<&'static dyn log::Log>);

impl BpfLog {
    /// Opens the ring buffer of a loaded object.
    pub fn open(ebpf: &mut Ebpf) -> Result<Self, aya_log::Error> {
        EbpfLogger::init(ebpf).map(Self)
    }

    /// Logs all waiting lines.
    pub fn flush(&mut self) {
        self.0.flush();
    }
}

impl Drop for BpfLog {
    /// The last lines may explain why the agent could not start.
    fn drop(&mut self) {
        self.flush();
    }
}
