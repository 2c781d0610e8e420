//! `get bfd`: BFD sessions with routers. It needs the agent.

use redirector_health::bfd::BfdStatus;

use crate::cli::output::{Row, ago, cell, name};

/// Formats a time in microseconds.
fn time(us: u64) -> String {
    humantime::format_duration(std::time::Duration::from_micros(us)).to_string()
}

impl Row for BfdStatus {
    const HEADER: &'static str = "PEER INTERFACE STATE AGE PEER-STATE INTERVAL DETECTION UPS DOWNS DIAGNOSTIC ERROR";
    const WIDE: &'static str = "PEER-STATE INTERVAL UPS";

    fn cells(&self) -> Vec<String> {
        vec![
            self.peer.to_string(),
            self.interface.clone().unwrap_or_else(|| "(multihop)".to_owned()),
            name(self.state),
            ago(self.state_age_ms),
            name(self.remote_state),
            cell(self.interval_us.map(time)),
            cell(self.detection_us.map(time)),
            self.ups.to_string(),
            self.downs.to_string(),
            self.diagnostic.clone(),
            cell(self.error.as_deref()),
        ]
    }
}
