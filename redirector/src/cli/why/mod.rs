//! `why`: prints what the cluster does with the packets of a client or of one flow, and why.

mod client;
#[cfg(test)]
mod tests;
mod text;

use anyhow::{Result, anyhow, bail};
use clap::ValueEnum as _;
use redirector_config::Protocol;

use super::output::{Output, warn_missing};
use super::target::Target;
use crate::api::why::query::FlowEnd;
use crate::api::why::{self, ClientRequest, WhyRequest};

#[derive(Debug, clap::Args)]
#[command(override_usage = "redirector why [OPTIONS] [PROTOCOL] <CLIENT> [VIP]")]
pub(super) struct Why {
    /// The client's address. Before it may come tcp, udp or icmp, and after it a VIP. Both addresses may have a port, as in
    /// 10.0.0.1:1234 or [2001:db8::1]:1234. With the protocol and both ports, one flow is explained in detail.
    #[arg(value_name = "CLIENT", required = true, num_args = 1..)]
    words: Vec<String>,
    /// For one flow, ask about a new connection [default: an established one].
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
        let request = parse(&self.words, self.dscp)?;
        match one_flow(&request, self.syn) {
            Some(flow) => self.explain_flow(flow),
            None => self.explain_client(request),
        }
    }

    fn explain_flow(&self, request: WhyRequest) -> Result<()> {
        let path = format!("/v1/why?{}", serde_urlencoded::to_string(request)?);
        let explanation = self.target.view(&path, |source| why::explain(source, request))?;
        self.output.one(&explanation, || explanation.text(self.output))?;
        warn_missing(&explanation.missing_nodes);
        Ok(())
    }

    fn explain_client(&self, request: ClientRequest) -> Result<()> {
        let path = format!("/v1/why/client?{}", serde_urlencoded::to_string(request)?);
        let report = self.target.view(&path, |source| why::explain_client(source, request))?;
        self.output.one(&report, || report.text(self.output))?;
        warn_missing(&report.missing_nodes);
        Ok(())
    }
}

/// Reads `[PROTOCOL] CLIENT [VIP]`.
fn parse(words: &[String], dscp: u8) -> Result<ClientRequest> {
    let protocol = words.first().and_then(|word| Protocol::from_str(word, true).ok());
    let address = |word: &String| word.parse::<FlowEnd>().map_err(|advice| anyhow!("`{word}` is no address: {advice}"));
    let (client, vip) = match &words[usize::from(protocol.is_some())..] {
        [client] => (address(client)?, None),
        [client, vip] => (address(client)?, Some(address(vip)?)),
        _ => bail!("write `why [tcp|udp|icmp] CLIENT [VIP]`, such as `why 198.51.100.7`"),
    };
    Ok(ClientRequest { client, vip, protocol, dscp })
}

/// Returns the flow, if the request names exactly one.
fn one_flow(request: &ClientRequest, syn: bool) -> Option<WhyRequest> {
    let ClientRequest { client, dscp, .. } = *request;
    let protocol = request.protocol?;
    let vip = request.vip?;
    let has_ports = protocol == Protocol::Icmp || (client.port.is_some() && vip.port.is_some());
    has_ports.then_some(WhyRequest { protocol, client, vip, syn, dscp })
}
