//! The table of exemptions.
//!
//! An exemption follows from the injected faults and from what clients and backends did, never from the product's tables.

/// A case in which a checker accepts less than the guides promise in general.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Exemption {
    name: &'static str,
    reason: &'static str,
}

impl Exemption {
    /// Returns its name in the table.
    pub fn name(self) -> &'static str {
        self.name
    }

    /// Returns why the product cannot do better.
    pub fn reason(self) -> &'static str {
        self.reason
    }
}

macro_rules! exemptions {
    ($($name:ident: $reason:literal,)*) => {
        impl Exemption {
            $(#[doc = $reason] pub const $name: Self = Self { name: stringify!($name), reason: $reason };)*
        }
    };
}

exemptions! {
    // Of all checkers.
    FAILOVER: "the fault is younger than the outage that the guides allow for it",
    BACKEND_FAILED: "the connection's own backend has failed",
    NO_BACKEND: "no backend can serve",
    NO_NODE: "no node can serve",

    // Of the simulations.

    // Of chaos and the fault sweep.
}
