//! The score function of weighted rendezvous hashing. The nodes with the lowest costs for a slot own it.

use redirector_types::node::NodeId;

/// Returns the cost of a node for a key: an exponential variable with the weight as its rate. So a node is the cheapest
/// with a probability proportional to its weight. The logarithm is `libm`'s, which gives the same result on every
/// platform.
pub(super) fn cost(key: u64, (id, weight): (NodeId, u32)) -> f64 {
    let hash = mixed(mixed(key) ^ u64::from(id.0) << 56);
    // The top 53 bits give a number in (0, 1] that an `f64` holds exactly.
    let uniform = ((hash >> 11) + 1) as i64 as f64 / (1u64 << 53) as f64;
    -libm::log(uniform) / f64::from(weight)
}

/// SplitMix64's finaliser: each bit of the input changes half of the output's bits on average.
pub(super) fn mixed(value: u64) -> u64 {
    let value = value.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let value = (value ^ value >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let value = (value ^ value >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ value >> 31
}
