//! VIPs that this host's own stack serves.

use std::collections::BTreeSet;

use redirector_config::{Advertise, Config, DefaultAction, Mode, Prefix, ProbeKind};

use super::CompileError;

/// Returns the ARP-announced VIPs whose ports without a service are passed to the kernel of the VIP holder.
pub fn passed_to_holder(config: &Config) -> BTreeSet<Prefix> {
    let held = config.vips.iter().filter(|vip| vip.advertise == Advertise::Arp);
    let mut passed: BTreeSet<Prefix> =
        held.filter(|vip| vip.default_action == DefaultAction::Pass).map(|vip| vip.address).collect();

    // The kernel forwards some replies of NAT backends. It would drop those that come from an address of its own.
    for service in config.services_using(|pool| pool.mode == Mode::Nat) {
        passed.remove(&service.vip);
    }
    passed
}

/// Rejects a local check that runs a command which this node does not allow.
pub(super) fn check_local_commands(config: &Config) -> Result<(), CompileError> {
    for vip in &config.vips {
        if let Some(ProbeKind::Command { command }) = vip.probe.as_ref().map(|probe| &probe.request)
            && let Some(program) = command.first()
            && !config.node.check_commands.contains(command)
        {
            return Err(CompileError::LocalCommandNotAllowed { vip: vip.address, program: program.clone() });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(vips: &str) -> Config {
        let text = format!("[node]\nid = 1\nname = \"n1\"\n[[interface]]\nname = \"eth0\"\n{vips}");
        redirector_config::parse("redirector.toml", &text).unwrap()
    }

    #[test]
    fn local_check_runs_only_allowed_commands() {
        let probe = "[vip.probe]\nkind = \"command\"\ncommand = [\"/bin/true\"]\n";
        let mut config = config(&format!("[[vip]]\naddress = \"192.0.2.1\"\nadvertise = \"floating\"\n{probe}"));
        let rejected = check_local_commands(&config).unwrap_err().to_string();
        assert!(rejected.contains("192.0.2.1") && rejected.contains("check_commands"), "{rejected}");
        config.node.check_commands.push(vec!["/bin/true".to_owned()]);
        check_local_commands(&config).unwrap();

        let command = vec!["/bin/true".to_owned(), "/etc/nologin".to_owned()];
        config.vips[0].probe.as_mut().unwrap().request = ProbeKind::Command { command: command.clone() };
        check_local_commands(&config).unwrap_err();
        config.node.check_commands.push(command);
        check_local_commands(&config).unwrap();
    }
}
