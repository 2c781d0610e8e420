//! Sockets and packets below TCP and UDP, and settings of NICs.

pub mod arp_nd;
pub mod datagram;
pub mod ethtool;
pub mod interface;
pub mod packet;
pub mod packet_socket;
pub mod reserved_port;
pub mod socket;
pub mod too_big;
pub mod unfinished;
