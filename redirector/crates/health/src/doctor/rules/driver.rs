//! Evaluates the NICs of an interface by the [table of drivers](redirector_dataplane::program::drivers).

use redirector_config::XdpMode;
use redirector_dataplane::program::drivers::{MtuLimit, Nic, Restart};

use crate::doctor::{Finding, Interface, Level};

/// Returns the level of a setting with which the driver refuses native XDP. Unless that is required, the node works.
pub(super) fn refusal_level(mode: XdpMode) -> Level {
    if mode == XdpMode::Native { Level::Error } else { Level::Warning }
}

/// Checks a NIC's MTU against the limit of its driver.
pub(super) fn mtu(interface: &Interface, nic: &Nic, mode: XdpMode) -> Option<Finding> {
    let name = &interface.name;
    let fix = |limit| format!("ip link set dev {name} mtu {limit}");
    // A newer driver may have lost its limit.
    let is_disproved = interface.trial.is_some() || interface.features.is_some_and(|features| features.receive_frags);
    match interface.hardware.exceeded_limit(nic)? {
        MtuLimit::Refuses(_) if is_disproved => None,
        MtuLimit::Refuses(limit) => {
            let message = format!(
                "with an MTU above {limit}, the driver of {} refuses native XDP, so `auto` uses the slower generic XDP",
                nic.name
            );
            Some(Finding::new(refusal_level(mode), name, message).fix(fix(limit)))
        }
        MtuLimit::HidesFrames(limit) => {
            let message = format!("{}, so `auto` uses the slower generic XDP", interface.hardware.hidden_frames(nic)?);
            let other_fix = format!("ethtool --set-priv-flags {} rx_striding_rq off, and mode = \"native\"", nic.name);
            Some(Finding::warning(name, message).fix(format!("{} (or: {other_fix})", fix(limit))))
        }
    }
}

/// Checks that a NIC can send redirected frames on each CPU.
pub(super) fn queues(interface: &Interface, nic: &Nic) -> Option<Finding> {
    let hazard = interface.hardware.missing_queues(nic)?;
    let (level, effect) = if interface.hardware.has_redirects {
        (Level::Warning, "so `auto` uses the slower generic XDP")
    } else {
        (Level::Note, "so `auto` uses the slower generic XDP if the node has another interface or `local_clients`")
    };
    let other_fix = "bind all NICs' interrupts to lower CPUs, and set mode = \"native\"";
    let fix = format!("{} (or: {other_fix})", hazard.fix());
    Some(Finding::new(level, &interface.name, format!("{hazard}, {effect}")).fix(fix))
}

/// Notes when native XDP interrupts a NIC's traffic.
pub(super) fn restart(interface: &Interface, nic: &Nic) -> Option<Finding> {
    let when = match nic.known_driver()?.restart {
        Restart::Never => return None,
        Restart::AtAttach => "attached or detached",
        Restart::AtEachProgram => "attached, detached, or replaced by an upgrade",
    };
    let message = format!("the driver restarts {} when native XDP is {when}: traffic may stop for seconds", nic.name);
    Some(Finding::note(&interface.name, message))
}
