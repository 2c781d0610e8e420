//! Messages between agents, over QUIC with mutual TLS 1.3. Each pair of nodes has one connection.
//!
//! ```text
//! one-way ─► queue of (peer, channel) ─► stream of (peer, channel) ═══► inbox of the channel
//! request ─► stream of its own ═══════════════════════════════════════► inbox of the channel, response back
//! ```
//!
//! - **Identity**: a node's certificate says who it is. An authority of this cluster must have issued it, for a member
//!   and [its committed key](redirector_policy::access). IP addresses and frame contents prove nothing.
//! - **Version**: TLS chooses the newest cluster version that both nodes support, by ALPN. Without one, there is no
//!   connection.
//! - **Order** is kept within a channel of a peer, while the connection lives. There is no order between channels.
//! - **The newest connection** is used for sending. A restarted peer leaves a dead connection behind, which only a
//!   timeout detects. If both nodes dial at once, there are two connections for some seconds. Messages in flight on the
//!   older one are still delivered.
//! - **A disconnected peer** is dialled again from time to time. Messages for it are dropped and counted. The transport
//!   never repeats a message, because only the caller knows what is still worth sending.
//! - **A full inbox** blocks only the streams of its channel, by QUIC flow control.
//! - **A bad frame** is counted and ends its stream, because the start of the next frame is unknown. The peer continues
//!   with a new stream. The connection closes if the peer uses another version, or after too many bad frames.
//!
//! The wall clock only decides whether a certificate is valid when a connection is made. [`clock`] protects this check
//! from clock jumps.

mod accept;
mod alerts;
mod clock;
mod counters;
mod dial;
mod endpoint;
mod error;
mod frame;
mod handshakes;
mod identity;
mod log_limiter;
mod member_keys;
mod peer;
mod queue;
mod receive;
mod send;
mod shared;
mod socket;
mod stream;
mod supervisor;
#[cfg(test)]
mod tests;
mod tls;

use std::net::SocketAddr;

pub use counters::{Counters, PeerCounters};
pub use endpoint::{Transport, bind, start};
pub use error::{RequestError, StartError};
pub use frame::FrameError;
pub use handshakes::{HandshakePermit, Handshakes};
pub use identity::{CertificateState, Identity, IdentityError, member_keys_file, store_member_keys};
use redirector_policy::access::PeerRole;
use redirector_types::node::NodeId;
pub use supervisor::SupervisorCredentials;
use tokio::sync::{mpsc, oneshot};

/// Topic of a message. Each channel has its own queues, streams and inbox.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Channel {
    /// Raft messages, forwarded proposals, and reports to the leader.
    Consensus = 0,
    /// Batches of replicated flows. Witnesses may not send them.
    Flows = 1,
    /// All other requests between agents.
    Control = 2,
}

/// A node or witness that may connect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Member {
    /// The id in its certificate.
    pub id: NodeId,
    /// Address of its agent.
    pub address: SocketAddr,
    /// Decides what it may send.
    pub role: PeerRole,
}

impl Member {
    /// Returns a member with the role of a node.
    pub fn node(id: NodeId, address: SocketAddr) -> Self {
        Self { id, address, role: PeerRole::Node }
    }
}

#[derive(Debug)]
pub struct Incoming {
    /// Node id of the sender, from its certificate.
    pub from: NodeId,
    /// Role of the sender, from the list of members.
    pub role: PeerRole,
    /// At most 16 MiB. The transport does not check its content.
    pub payload: Vec<u8>,
    /// Sends the response to a request; `None` for a one-way message. If it is dropped, the peer learns that there is
    /// no response.
    pub reply: Option<oneshot::Sender<Vec<u8>>>,
}

/// Receivers for messages, one per channel. If one is dropped, messages of its channel are discarded.
#[derive(Debug)]
pub struct Inboxes {
    pub consensus: mpsc::Receiver<Incoming>,
    pub flows: mpsc::Receiver<Incoming>,
    pub control: mpsc::Receiver<Incoming>,
}

/// QUIC application error codes that close a connection or a stream.
mod code {
    use quinn::VarInt;

    /// The agent stops.
    pub(super) const ENDED: VarInt = VarInt::from_u32(0);
    /// There is a newer connection to the same node.
    pub(super) const SUPERSEDED: VarInt = VarInt::from_u32(1);
    /// The certificate is valid, but its node is not a member.
    pub(super) const NOT_A_MEMBER: VarInt = VarInt::from_u32(2);
    /// Unknown version of the frame format.
    pub(super) const VERSION: VarInt = VarInt::from_u32(3);
    /// Stream: it had a bad frame. Connection: too many streams had one.
    pub(super) const DAMAGED: VarInt = VarInt::from_u32(4);
    /// Stream: the request arrived, but there is no response.
    pub(super) const DECLINED: VarInt = VarInt::from_u32(5);
    /// Stream: its sender gave up.
    pub(super) const ABANDONED: VarInt = VarInt::from_u32(6);
}
