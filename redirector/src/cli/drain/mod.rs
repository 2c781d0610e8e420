//! `drain`, `undrain`: take a node or a backend out of service without breaking connections, and back in.

mod backend;
mod node;

use std::time::Duration;

use anyhow::Result;
pub(super) use node::wait_until_drained;
use redirector_config::configured_name;

use super::target::NodeArgs;

#[derive(Debug, clap::Args)]
pub(super) struct Drain {
    /// A node, or a backend with its pool, such as web/b1.
    #[arg(value_name = "NODE|POOL/NAME")]
    which: String,
    /// Longest time to wait until it is drained. 0s: do not wait. The drain goes on without this command.
    #[arg(long, value_name = "TIME", default_value = "5m", value_parser = redirector_config::parse_duration)]
    wait: Duration,
    #[command(flatten)]
    node: NodeArgs,
}

#[derive(Debug, clap::Args)]
pub(super) struct Undrain {
    /// A node, or a backend with its pool, such as web/b1.
    #[arg(value_name = "NODE|POOL/NAME")]
    which: String,
    #[command(flatten)]
    node: NodeArgs,
}

impl Drain {
    pub(super) fn run(self) -> Result<()> {
        // The progress names nodes. Without root, the configuration may be unreadable, and their ids are shown.
        if let Ok(config) = self.node.config() {
            redirector_types::node::set_names(&config.names());
        }
        let drain = if is_backend(&self.which) { backend::drain } else { node::drain };
        drain(&self.node.agent()?, configured_name(&self.which), self.wait)
    }
}

impl Undrain {
    pub(super) fn run(self) -> Result<()> {
        let undrain = if is_backend(&self.which) { backend::undrain } else { node::undrain };
        undrain(&self.node.agent()?, configured_name(&self.which))
    }
}

fn is_backend(name: &str) -> bool {
    name.contains('/')
}
