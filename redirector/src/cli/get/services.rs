//! `get services`: services, their ports and their traffic.

use crate::api::view::Service;
use crate::cli::output::Row;

impl Row for Service {
    const HEADER: &'static str = "NAME VIP PROTOCOL PORTS PRIORITY STATEFUL POOL PACKETS BYTES";
    const WIDE: &'static str = "PRIORITY BYTES";

    fn cells(&self) -> Vec<String> {
        let ports = if self.ports.is_empty() { "-".to_owned() } else { self.ports.join(",") };
        vec![
            self.name.clone(),
            self.vip.clone(),
            self.protocol.clone(),
            ports,
            self.priority.clone(),
            match (self.stateful, self.has_override) {
                (true, _) => "yes",
                (false, true) => "override",
                (false, false) => "no",
            }
            .to_owned(),
            if self.is_panic_mode { format!("{} (PANIC)", self.pool) } else { self.pool.clone() },
            self.packets.to_string(),
            self.bytes.to_string(),
        ]
    }
}
