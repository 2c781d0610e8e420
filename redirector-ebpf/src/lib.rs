//! The data plane: the packet pipeline, and the map keys and values that the XDP programs and the agent share.
//!
//! The library builds for BPF and for the host. The decisions are plain functions over two traits:
//! - [`packet::Frame`]: the bytes of one packet.
//! - [`tables::Tables`]: the maps of a node.
//!
//! The XDP programs implement these traits with real packets and maps. Tests, the `why` command and the simulation
//! implement them in ordinary memory. So the pipeline exists once, and differential tests compare both sides.
//!
//! ```text
//! bytes ─ parse ─ (heartbeat) ─ neighbour ─ service ─ admission ─ maglev ─ owner ─ flow ─ path ─ transmit ─ verdict
//! ```
//!
//! Layout rules for map keys and values: `repr(C)`, without implicit padding (asserted). Addresses and ports are in
//! network order, all other numbers in host order.
#![no_std]
#![deny(missing_docs)]
#![cfg_attr(target_arch = "bpf", feature(asm_experimental_arch))]

#[cfg(test)]
extern crate std;

pub mod abi;
pub mod atomic;
pub mod decap;
pub mod flow_hash;
pub mod forward_header;
pub mod heartbeat;
pub mod packet;
pub mod path_liveness;
pub mod peer_liveness;
pub mod pipeline;
pub mod reason;
pub mod siphash;
pub mod tables;
pub mod verifier;
