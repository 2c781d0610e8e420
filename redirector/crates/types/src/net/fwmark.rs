//! The `fwmark` values for policy routing on a node that also balances the connections of its local clients.
//!
//! They have none of the bits that kube-proxy, Calico, Cilium and Tailscale use by default.

/// The packet is for a server on this host, and must not be balanced: XDP has chosen that server, or the agent checks it.
pub const TO_OWN_SERVER: u32 = 0x1061;
/// A container sends the packet to a VIP.
pub const FROM_CONTAINER: u32 = 0x1062;
/// The packet comes from a VIP, for a client on this host.
pub const TO_OWN_CLIENT: u32 = 0x1063;
