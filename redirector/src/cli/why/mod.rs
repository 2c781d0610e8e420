//! `why`: explains where a flow goes, and why.
//!
//! Creates a packet of the flow and passes it through the same pipeline stages as XDP, on a copy of the tables. It
//! writes nothing to the maps and counts nothing. The agent, if it runs, adds why paths and backends are not used.

mod explanation;
mod query;
mod tables;
#[cfg(test)]
mod tests;
mod text;

use anyhow::Result;
use explanation::Explanation;
use query::{End, Protocol, Query};

use super::get;
use super::output::{Names, Output};
use super::target::Target;

#[derive(Debug, clap::Args)]
pub(super) struct Why {
    /// Protocol of the flow.
    #[arg(value_enum)]
    protocol: Protocol,
    /// The client's address and port, such as 10.0.0.1:1234 or [2001:db8::1]:1234. For ICMP, the port is the identifier
    /// and may be missing.
    client: End,
    /// The VIP's address and port. For ICMP, only the address.
    vip: End,
    /// Ask about a new connection [default: an established one].
    #[arg(long)]
    syn: bool,
    /// DSCP of the packets. It may change their priority.
    #[arg(long, value_name = "0..63", default_value_t = 0, value_parser = clap::value_parser!(u8).range(0..64))]
    dscp: u8,
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    output: Output,
}

impl Why {
    pub(super) fn run(self) -> Result<()> {
        let query = Query::new(self.protocol, self.client, self.vip, self.syn)?.marked(self.dscp);
        let maps = self.target.maps()?;
        let names = Names::read(&maps)?;
        let tables = tables::read(&maps, &names, &query)?;
        let mut explanation = Explanation::new(&tables, &names, &query);
        explanation.explain(&names, &get::path_statuses(&self.target), &get::backend_statuses(&self.target));
        explanation.count(get::denied(&maps, &names)?);
        self.output.one(&explanation, || explanation.text())
    }
}
