//! Checks that this host can run a new configuration, without an agent and without root.

use anyhow::Result;
use redirector_config::{Config, ResolvedBackends, VipConfig};
use redirector_dataplane::host_addresses;
use redirector_dataplane::maps::install;
use redirector_dataplane::network::routes::{self, RouteWatch};
use redirector_dataplane::network::stacked;
use redirector_tables::desired::local_clients::XDP_END;
use redirector_tables::desired::{self, CompileError, DesiredTables};
use redirector_types::net::interface::Interface;

use super::installer::links;

/// Computes the tables of the file `name` as `load` does, but writes no map. `running` are the VIPs that run already.
pub async fn check_host(name: &str, config: &Config, running: &[VipConfig]) -> Result<()> {
    let empty = DesiredTables::default();
    let mut config = ResolvedBackends::default().add_to(config).into_owned();
    let interfaces = routes::interfaces(&config, &empty).await?;
    host_addresses::check_interfaces(&config, &interfaces)?;
    host_addresses::check_ports(&config, &interfaces)?;
    stacked::check_bonds(&config, &interfaces)?;
    host_addresses::check_advertise(name, &config, running)?;
    host_addresses::decide_advertise(&mut config, running);

    let route_watch = RouteWatch::default();
    let routed = route_watch.complete(&config, &interfaces, &empty).await?;
    routes::check(&routed.errors)?;
    let mut links = links(interfaces.clone());
    // Only `load` creates the veth for local clients, so the first interface stands in for it.
    if let Some(first) = links.get(config.first_interface()).filter(|_| config.node.local_clients).cloned() {
        links.entry(XDP_END.to_owned()).or_insert(desired::HostInterface { vlan: None, ..first });
    }
    install::check_limits(&desired::compile_after(&routed.config, [0; 16], &links, &empty)?)?;
    Ok(host_addresses::check(&config, &interfaces)?)
}

/// Rejects a first configuration with a VIP that is this host's own address. The other faults of a host's addresses and
/// settings do not stop a start: `status` reports them, and they can be corrected while the node runs.
pub(crate) fn check_own_addresses(config: &Config, interfaces: &[Interface]) -> Result<(), CompileError> {
    match host_addresses::check(config, interfaces) {
        Err(error @ CompileError::OwnAddress { .. }) => Err(error),
        _ => Ok(()),
    }
}
