//! Sends the numbered pings that measure this node's links, and reads their replies. It never blocks.
//!
//! | target | gets |
//! |---|---|
//! | a peer | a [link echo](link_echo), which its XDP program sends back |
//! | a host in one of this node's segments | ARP or neighbour discovery |
//! | any other host, and those for large frames | ICMP |

mod icmp;
mod neighbours;

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::Duration;

use redirector_base::clock::TimeExt as _;
use redirector_base::net::socket::enable;
use redirector_base::netlink::Neighbour;
use redirector_ebpf::abi::HEARTBEAT_PORT;
use redirector_ebpf::pipeline::link_echo;
use redirector_node::eligibility::large_frames::FrameSize;
use redirector_node::eligibility::links::Ping;
use redirector_node::eligibility::meter::{Role, Target};
use redirector_tables::desired::HostInterface;
use redirector_types::node::NodeId;
use redirector_types::time::Time;
use socket2::{Domain, Socket, Type};

use self::icmp::IcmpSockets;
use self::neighbours::NeighbourPings;

/// Length of the pattern at the end of a ping. Pings are as long as heartbeats, since short frames hide bit errors.
const PATTERN_BYTES: usize = 128;
/// Length of a client's full IP packet.
const LARGE_BYTES: usize = 1500;
/// Most replies that one call reads from a socket. A flood must not stall the agent.
const REPLIES_MAX: usize = 256;
/// How long neighbours get ICMP instead of ARP after a corrupted reply. ARP has no payload that would show corruption.
const DAMAGE_TIME: Duration = Duration::from_secs(10);

/// The sizes of pings. A ping is encoded in 64 bits: its number, and in the lowest two bits the index of its size.
const SIZES: [Option<FrameSize>; 3] = [None, Some(FrameSize::Small), Some(FrameSize::Large)];

fn encode(ping: Ping) -> u64 {
    ping.number << 2 | SIZES.iter().position(|size| *size == ping.size).unwrap_or(0) as u64
}

fn decode(word: u64) -> Option<Ping> {
    Some(Ping { number: word >> 2, size: *SIZES.get(word as usize & 3)? })
}

/// The sockets for all kinds of pings.
pub(super) struct Pinger {
    me: NodeId,
    icmp: IcmpSockets,
    /// Bound to this member's address. `None` until that is set.
    echo: Option<UdpSocket>,
    neighbours: NeighbourPings,
    /// Random. It marks the replies to this agent.
    secret: u64,
    damaged_at: Option<Time>,
    /// The largest MTU that each interface has had, by its index. Clients do not learn of a lower one.
    mtus: BTreeMap<u32, usize>,
}

impl Pinger {
    /// Opens the sockets of the node `me`.
    pub(super) fn open(me: NodeId) -> io::Result<Self> {
        let secret = getrandom::u64().map_err(|error| io::Error::other(error.to_string()))?;
        let icmp = IcmpSockets::open(secret as u16)?;
        Ok(Self {
            me,
            icmp,
            echo: None,
            neighbours: NeighbourPings::default(),
            secret,
            damaged_at: None,
            mtus: BTreeMap::new(),
        })
    }

    /// Sets this member's address. Peers reply to link echoes from no other one.
    pub(super) fn set_own_address(&mut self, address: IpAddr) -> io::Result<()> {
        if self.echo.as_ref().and_then(|socket| socket.local_addr().ok()).is_none_or(|bound| bound.ip() != address) {
            self.echo = Some(open_echo_socket(address)?);
        }
        Ok(())
    }

    /// Sets the targets in this node's segments, each with the index of its interface and this node's address there.
    /// Returns whether one is new, so that [`Self::handle_neighbour`] must get its entry.
    pub(super) fn set_neighbours(&mut self, hosts: &BTreeMap<IpAddr, (u32, IpAddr)>) -> bool {
        self.neighbours.set_hosts(hosts)
    }

    /// Follows an entry of the kernel's neighbour table.
    pub(super) fn handle_neighbour(&mut self, entry: &Neighbour) {
        self.neighbours.handle_entry(entry);
    }

    /// Sends a ping. Returns false if it failed for a local reason, such as a full buffer or this host's firewall. The
    /// missing reply must then not count as loss.
    pub(super) fn send(&mut self, target: &Target, interface: Option<&HostInterface>, ping: Ping) -> bool {
        // ARP and ND have no payload, so they can neither test a frame size nor show damage.
        let can_use_neighbour_ping = ping.size.is_none() && self.damaged_at.is_none_or(|at| at.elapsed() > DAMAGE_TIME);
        if can_use_neighbour_ping
            && !matches!(target.role, Role::Peer(_))
            && let Some(interface) = interface
            && self.neighbours.send(target.address, &target.interface, interface, ping.number).is_some()
        {
            return true;
        }
        let mut data = self.build_payload(target.address, interface, ping);
        let result = match (target.role, &self.echo) {
            // An ARP request would have the echo's source address, which a strict `rp_filter` rejects in another subnet.
            (Role::Peer(peer), Some(socket)) if !self.neighbours.is_unresolved(target.address) => {
                let header = link_echo::header(self.me.0, peer.0);
                data[..header.len()].copy_from_slice(&header);
                socket.send_to(&data, (target.address, HEARTBEAT_PORT))
            }
            _ => self.icmp.send(target.address, interface.map_or(0, |one| one.index), ping.number as u16, &data),
        };
        matches!(
            result.map_err(|error| error.kind()),
            Ok(_) | Err(ErrorKind::NetworkUnreachable | ErrorKind::HostUnreachable | ErrorKind::NetworkDown)
        )
    }

    /// Returns the replies since the last call, each with its sender.
    pub(super) fn replies(&mut self) -> Vec<(IpAddr, Ping)> {
        let by_neighbours = self.neighbours.replies().into_iter();
        let mut replies: Vec<_> = by_neighbours.map(|(from, number)| (from, Ping { number, size: None })).collect();
        let mut packet = [0; LARGE_BYTES];
        for socket in self.icmp.sockets().chain(&self.echo) {
            for _ in 0..REPLIES_MAX {
                let Ok((length, from)) = socket.recv_from(&mut packet) else { break };
                let packet = &packet[..length];
                let ping = packet.last_chunk().and_then(|word| decode(u64::from_be_bytes(*word)));
                if let Some(ping) = ping.filter(|ping| packet.ends_with(&self.pattern(*ping))) {
                    replies.push((from.ip(), ping));
                } else if packet.windows(8).any(|word| word == self.secret.to_be_bytes()) {
                    self.damaged_at = Some(Time::now());
                }
            }
        }
        replies
    }

    /// Builds what follows the UDP or ICMP header: zeros, which a link echo overwrites with its header, and the pattern.
    fn build_payload(&mut self, to: IpAddr, interface: Option<&HostInterface>, ping: Ping) -> Vec<u8> {
        let mut padding = link_echo::header(0, 0).len();
        if let Some(interface) = interface.filter(|_| ping.size == Some(FrameSize::Large)) {
            let mtu = self.mtus.entry(interface.index).or_default();
            *mtu = LARGE_BYTES.min(interface.mtu as usize).max(*mtu);
            let headers = if to.is_ipv4() { 20 + 8 } else { 40 + 8 };
            padding = padding.max(mtu.saturating_sub(headers + PATTERN_BYTES));
        }
        [vec![0; padding], self.pattern(ping)].concat()
    }

    fn pattern(&self, ping: Ping) -> Vec<u8> {
        let unit = [self.secret.to_be_bytes(), encode(ping).to_be_bytes()].concat();
        unit.repeat(PATTERN_BYTES / unit.len())
    }
}

/// Opens a UDP socket without checksums: XDP changes a byte, and the kernel would drop a damaged reply unseen.
fn open_echo_socket(address: IpAddr) -> io::Result<UdpSocket> {
    let local = SocketAddr::new(address, 0);
    let socket = Socket::new(Domain::for_address(local), Type::DGRAM.nonblocking(), None)?;
    // The host may lack its address for a while.
    enable(&socket, libc::IPPROTO_IP, libc::IP_FREEBIND)?;
    enable(&socket, libc::SOL_SOCKET, libc::SO_NO_CHECK)?;
    enable(&socket, libc::IPPROTO_UDP, libc::UDP_NO_CHECK6_TX)?;
    enable(&socket, libc::IPPROTO_UDP, libc::UDP_NO_CHECK6_RX)?;
    socket.bind(&local.into())?;
    Ok(socket.into())
}
