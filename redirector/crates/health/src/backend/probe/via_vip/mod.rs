//! Probes of VIPs: connections that take a given path, as clients' packets do.
//!
//! ```text
//! probe ─ socket ─► interface ─► forwarder ─ path, with its tunnel ─► backend ─ response ─► packet socket
//!          ▲ └── network namespace ──┘  ▲                                                      │
//!          └────────────────────────────┴──────────────────────────────────────────────────────┘
//! ```
//!
//! This node may have the VIP itself, and its reverse path filter may drop packets from there. So the sockets live in a
//! network namespace of their own, where the kernel runs TCP as usual. The host's settings do not matter, and nothing
//! of them changes.
//!
//! The source port identifies the path of a connection. It is reserved on the host, so that the kernel there does not
//! respond to what arrives for it.

mod forwarder;
mod namespace;

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, hash_map};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::Path as FilePath;
use std::sync::Arc;

use forwarder::{Forwarder, Route};
use namespace::Namespace;
use redirector_base::net::packet_socket::PacketSocket;
use redirector_base::net::reserved_port::mute;
use redirector_base::net::socket::register;
use redirector_base::netlink;
use redirector_config::ProbeKind;
use redirector_dataplane::maps::Globals;
use redirector_tables::desired::checks::{CHECK_TTL, VipPath};
use redirector_tables::error::MapsError;
use socket2::{Domain, Protocol, Socket, Type};
use tokio::runtime::Runtime;

use crate::backend::responses;
use crate::backend::responses::Ports;
use crate::path_frame::FrameAddresses;

/// The source ports of probes: 61,440 and above. By default, the kernel does not use them for other sockets.
const PORTS: Ports = Ports { value: 0xf000, mask: 0xf000 };
/// How many ports are tried for a connection.
const ATTEMPTS: usize = 16;

/// Probes cannot start on this host.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// Their thread cannot be started.
    #[error("cannot start the probe thread: {0}")]
    Runtime(io::Error),
    /// The namespace cannot be created or used.
    #[error("cannot use a network namespace for probes with `target = \"vip\"`: {0}")]
    Namespace(io::Error),
    /// Its interface cannot be created.
    #[error(
        "cannot create a TUN interface for probes with `target = \"vip\"`: {0}: load the kernel module `tun`, and let \
         the agent open /dev/net/tun"
    )]
    Interface(io::Error),
    /// Its interface cannot be set up.
    #[error(transparent)]
    Netlink(#[from] netlink::Error),
    /// The map of next hops cannot be opened.
    #[error(transparent)]
    Maps(#[from] MapsError),
    /// A socket for the paths cannot be opened.
    #[error("cannot open a packet socket for probes: {0}")]
    Socket(io::Error),
}

/// Lets probes connect to VIPs.
pub(super) struct VipProber {
    shared: Arc<Shared>,
    /// Sockets by interface.
    sockets: BTreeMap<u32, Arc<PacketSocket>>,
    addresses: BTreeSet<IpAddr>,
}

struct Shared {
    namespace: Namespace,
    forwarder: Forwarder,
}

impl VipProber {
    /// Creates the namespace, and starts to forward its packets. `directory` has the pinned maps.
    pub(super) fn start(directory: &FilePath, runtime: &Runtime) -> Result<Self, StartError> {
        let (namespace, interface) = Namespace::create()?;
        let _context = runtime.enter();
        let neighbours = Globals::open(directory)?.neighbours();
        let forwarder = Forwarder::new(interface, neighbours).map_err(StartError::Socket)?;
        let shared = Arc::new(Shared { namespace, forwarder });
        for socket in responses::sockets(PORTS, u32::MAX).map_err(StartError::Socket)? {
            let socket = register(socket).map_err(StartError::Socket)?;
            let shared = shared.clone();
            runtime.spawn(async move { shared.forwarder.receive_all(&socket).await });
        }
        let sender = shared.clone();
        runtime.spawn(async move { sender.forwarder.send_all().await });
        Ok(Self { shared, sockets: BTreeMap::new(), addresses: BTreeSet::new() })
    }

    /// Prepares the probes of a path.
    pub(super) fn connector(&mut self, path: &VipPath) -> Result<VipConnector, StartError> {
        for source in path.vips.iter().map(|vip| vip.source) {
            if !self.addresses.contains(&source) {
                self.shared.namespace.add_address(source)?;
                self.addresses.insert(source);
            }
        }
        let socket = match self.sockets.entry(path.ifindex) {
            Entry::Occupied(known) => known.get().clone(),
            Entry::Vacant(new) => {
                new.insert(Arc::new(PacketSocket::open(path.ifindex).map_err(StartError::Socket)?)).clone()
            }
        };
        Ok(VipConnector { path: path.clone(), socket, shared: self.shared.clone() })
    }
}

/// Lets the probes of one path connect to its VIPs.
pub(super) struct VipConnector {
    path: VipPath,
    socket: Arc<PacketSocket>,
    shared: Arc<Shared>,
}

impl VipConnector {
    /// Reserves a port for a connection to a VIP. The VIPs take turns.
    pub(super) fn reserve(&self, turn: usize, probe: &ProbeKind) -> io::Result<VipConnection> {
        let kind = if probe.is_tcp() { Type::STREAM } else { Type::DGRAM };
        let VipPath { path, mac, vips, .. } = &self.path;
        let vip = vips.iter().cycle().nth(turn % vips.len().max(1)).ok_or(io::ErrorKind::AddrNotAvailable)?;
        let route = Route {
            vip: SocketAddr::new(vip.address, probe.port().unwrap_or(0)),
            addresses: FrameAddresses::over(path, *mac, vip.source, vip.address),
            neighbour: path.neighbour,
            socket: self.socket.clone(),
        };
        for _ in 0..ATTEMPTS {
            let own = PORTS.value | getrandom::u32()? as u16 & !PORTS.mask;
            let source = SocketAddr::new(vip.source, own);
            let mut routes = self.shared.forwarder.routes.lock();
            if let hash_map::Entry::Vacant(free) = routes.entry(own)
                && let Ok(reserved) = mute(kind, source)
            {
                free.insert(route);
                return Ok(VipConnection {
                    vip: vip.address,
                    source,
                    shared: self.shared.clone(),
                    _reserved: reserved,
                });
            }
        }
        Err(io::ErrorKind::AddrInUse.into())
    }
}

/// A connection to a VIP, through a path. Packets take the path until it is dropped.
pub(super) struct VipConnection {
    pub(super) vip: IpAddr,
    source: SocketAddr,
    shared: Arc<Shared>,
    _reserved: Socket,
}

impl VipConnection {
    /// Opens its socket. There can be only one.
    pub(super) fn socket(&self, kind: Type, protocol: Option<Protocol>) -> io::Result<Socket> {
        let domain = Domain::for_address(self.source);
        let socket = self.shared.namespace.open(|| Socket::new(domain, kind, protocol))?;
        match self.source {
            SocketAddr::V4(_) => socket.set_ttl_v4(CHECK_TTL.into())?,
            SocketAddr::V6(_) => socket.set_unicast_hops_v6(CHECK_TTL.into())?,
        }
        socket.bind(&self.source.into())?;
        Ok(socket)
    }
}

impl Drop for VipConnection {
    fn drop(&mut self) {
        self.shared.forwarder.routes.lock().remove(&self.source.port());
    }
}
