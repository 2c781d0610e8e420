//! Slot ownership. A *slot* is a range of flow hashes, and its owner is the first live and fit node in its ranking.
//!
//! This module computes rankings. It does not commit, send or install them. Every node computes the same ranking.
//!
//! There are two ways to a new ranking, with different guarantees:
//! - [`promote`] takes a node that is down out of the *current* ranks. Only slots that list it change, and the others
//!   in them keep their order. Second ranks are spread evenly, so its slots spread over all survivors.
//! - [`target`] computes the ranks that the committed members *should* have. Shares are always exact. The price: a
//!   change of members also moves some slots that did not need to move. The leader approaches the target in planned
//!   moves, while all nodes are healthy.

mod cost;
mod ranking;

pub(crate) use ranking::rank;
pub use ranking::{Ranks, first_distinct, promote, target};

/// The slot share of a healthy node, in quarters.
pub const FULL_SHARE: u8 = 4;
