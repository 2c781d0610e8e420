//! Learns the MTU towards the far ends of tunnels, to backends and to other nodes.
//!
//! ```text
//! tunnel packet ─► router ─ "too big" ─► agent ─► MTU of the path ─► XDP ─ "too big" ─► client
//! ```

use std::borrow::Cow;
use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use redirector_base::clock::TimeExt as _;
use redirector_base::net::too_big::{TooBig, TooBigListener};
use redirector_config::{Config, Mode};
use redirector_ebpf::packet::protocol;
use redirector_ebpf::tables::Path;
use redirector_ebpf::tables::path::kind;
use redirector_policy::event::Event;
use redirector_tables::address::ip;
use redirector_tables::desired::DesiredTables;
use redirector_types::net::interface::Interface;
use redirector_types::time::Time;

/// Time after which a path tries its full MTU again (RFC 1191, section 6.3).
const LIFETIME: Duration = Duration::from_secs(600);

/// The least MTU that is learnt, in bytes. The errors can be forged, and IPv6 allows no smaller link.
const MTU_MIN: u16 = 1280;

/// The MTUs that routers have reported.
#[derive(Debug, Default)]
pub(super) struct PathMtus {
    /// `None` until there is a tunnel.
    listener: Option<TooBigListener>,
    /// By far end, each with the time at which it expires.
    learnt: HashMap<IpAddr, (u16, Time)>,
}

impl PathMtus {
    /// Reads the routers' errors. Returns whether the tables must be computed again.
    pub(super) fn update(&mut self, desired: &DesiredTables, record: impl Fn(Event)) -> bool {
        if self.listener.is_none() && tunnels(desired).next().is_some() {
            let opened = TooBigListener::open();
            self.listener = opened.inspect_err(|error| tracing::debug!(%error, "cannot learn path MTUs")).ok();
        }
        let errors = self.listener.as_ref().map(TooBigListener::take).unwrap_or_default();
        let learnt = self.learn(&errors, desired, Time::now());
        let has_expired = self.expire(Time::now());
        for &TooBig { router, target, mtu, .. } in &learnt {
            record(Event::PathMtuLearned { router, target, mtu });
        }
        has_expired || !learnt.is_empty()
    }

    /// Returns the errors that lower the MTU of a tunnel, one for each far end.
    fn learn(&mut self, errors: &[TooBig], desired: &DesiredTables, now: Time) -> Vec<TooBig> {
        let errors: HashMap<IpAddr, &TooBig> = errors.iter().map(|error| (error.target, error)).collect();
        if errors.is_empty() {
            return Vec::new();
        }
        let mut learnt = HashMap::new();
        for path in tunnels(desired) {
            let Some(error) = errors.get(&remote(path)).filter(|error| is_about(error, path)) else { continue };
            let mtu = u16::try_from(error.mtu).unwrap_or(u16::MAX).max(MTU_MIN);
            if mtu < path.mtu {
                self.learnt.insert(error.target, (mtu, now + LIFETIME));
                learnt.insert(error.target, **error);
            }
        }
        learnt.into_values().collect()
    }

    /// Returns whether an MTU has expired.
    fn expire(&mut self, now: Time) -> bool {
        self.learnt.extract_if(|_, (_, until)| *until <= now).count() > 0
    }

    /// Lowers the MTU of the tunnels to backends.
    pub(super) fn lower_backends(&self, config: &mut Cow<'_, Config>, interfaces: &[Interface]) {
        if self.learnt.is_empty() {
            return;
        }
        let mut lowered = Vec::new();
        let pools = config.pools.iter().enumerate().filter(|(_, pool)| matches!(pool.mode, Mode::Ipip | Mode::Gue));
        for (pool_index, pool) in pools {
            for (index, backend) in pool.backends.iter().enumerate() {
                for (rank, path) in backend.paths.iter().enumerate() {
                    let Some(&(mtu, _)) = self.learnt.get(&path.remote) else { continue };
                    let interface = interfaces.iter().find(|interface| interface.name == path.interface_on(config));
                    if path.mtu.map(u32::from).or(interface.map(|interface| interface.mtu)) > Some(mtu.into()) {
                        lowered.push((pool_index, index, rank, mtu));
                    }
                }
            }
        }
        for (pool, backend, rank, mtu) in lowered {
            Arc::make_mut(&mut config.to_mut().pools[pool]).backends[backend].paths[rank].mtu = Some(mtu);
        }
    }

    /// Lowers the MTU of the tunnels to other nodes.
    pub(super) fn lower_peers(&self, desired: &mut DesiredTables) {
        for path in desired.peers.values_mut().chain(desired.peer_paths.values_mut()).filter(|path| path.is_tunnel()) {
            if let Some(&(mtu, _)) = self.learnt.get(&remote(path)) {
                path.mtu = path.mtu.min(mtu);
            }
        }
    }
}

fn tunnels(desired: &DesiredTables) -> impl Iterator<Item = &Path> {
    desired.paths.values().chain(desired.peer_paths.values()).filter(|path| path.is_tunnel())
}

fn remote(path: &Path) -> IpAddr {
    ip(&path.remote, path.outer_v6 != 0)
}

/// Returns whether an error about a tunnel's far end quotes a packet of that tunnel.
fn is_about(error: &TooBig, path: &Path) -> bool {
    let has_protocol = match path.kind {
        kind::IPIP => [protocol::IPIP, protocol::IPV6].contains(&error.protocol),
        _ => error.protocol == protocol::UDP,
    };
    let source_varies = path.source_bits != 0;
    has_protocol && (source_varies || error.source == ip(&path.local, path.outer_v6 != 0))
}

#[cfg(test)]
mod tests {
    use redirector_tables::address::address;
    use redirector_types::node::NodeId;

    use super::*;

    #[test]
    fn only_errors_about_a_tunnel_lower_its_mtu_for_some_time() {
        let [source, target, other] = [1, 2, 3].map(|last| IpAddr::from([10, 0, 0, last]));
        let local = address(source);
        let remote = address(target);
        let path = Path { kind: kind::HOP, mtu: 1500, local, remote, ..Path::default() };
        let error = TooBig { router: other, source, target, protocol: protocol::UDP, mtu: 1400 };
        for (error, expected) in [
            (error, 1400),
            (TooBig { mtu: 68, ..error }, MTU_MIN),
            (TooBig { mtu: 70_000, ..error }, 1500),
            (TooBig { source: other, ..error }, 1500),
            (TooBig { target: other, ..error }, 1500),
            (TooBig { protocol: protocol::TCP, ..error }, 1500),
        ] {
            let mut desired = DesiredTables { peer_paths: [((NodeId(2), 0), path)].into(), ..DesiredTables::default() };
            let mut mtus = PathMtus::default();
            let now = Time::now();
            mtus.learn(&[error], &desired, now);
            mtus.lower_peers(&mut desired);
            assert_eq!(desired.peer_paths[&(NodeId(2), 0)].mtu, expected, "{error:?}");
            assert_eq!(mtus.learn(&[error], &desired, now), [], "it is learnt once");
            assert_eq!([now, now + LIFETIME].map(|at| mtus.expire(at)), [false, expected < 1500]);
        }
    }
}
