//! `get backends`: backends, their share of new flows, their paths and their flows.

use crate::api::view::Backend;
use crate::cli::output::{Row, cell};

impl Row for Backend {
    const HEADER: &'static str =
        "POOL NAME STATE ADDRESS WEIGHT SHARE ENTRIES ENTRIES-MIGRATING PATHS-ALIVE FLOWS PACKETS BYTES REASON";
    const WIDE: &'static str = "ENTRIES ENTRIES-MIGRATING PATHS-ALIVE PACKETS BYTES";

    fn cells(&self) -> Vec<String> {
        vec![
            self.pool.clone(),
            self.name.clone(),
            cell(self.health.as_ref().map(|health| &health.state)),
            cell(self.address),
            cell(self.weight),
            format!("{:.1}%", self.share),
            self.entries.to_string(),
            self.entries_migrating.to_string(),
            format!("{}/{}", self.paths_alive, self.paths),
            self.flows.to_string(),
            self.packets.to_string(),
            self.bytes.to_string(),
            cell(self.health.as_ref().and_then(|health| health.reason.as_ref())),
        ]
    }
}
