//! For how long new requests may fail after a fault that comes alone. A test compares this table with the one in `failures.md`.

use std::time::Duration;

macro_rules! outages {
    ($($name:ident = $millis:literal ms: $fault:literal,)*) => {
        $(#[doc = $fault] pub const $name: Duration = Duration::from_millis($millis);)*

        /// Each fault in the words of the guide, with its outage.
        pub const ALL: &[(&str, Duration)] = &[$(($fault, $name)),*];
    };
}

outages! {
    NODE_FAILURE = 800 ms: "A node dies, or loses its link or its peers",
    BACKENDS_UNREACHABLE = 900 ms: "A node cannot reach the backends",
    PATH_FAILURE = 2_100 ms: "A node loses its path to one backend",
    SILENT_HOLDER = 1_100 ms: "A VIP's holder is cut off from the clients, but has a carrier, and heartbeats on another NIC",
    NEIGHBOUR_CHANGE = 2_000 ms: "A node gets another MAC address or interface, or a foreign host announces a VIP",
    LOSSY_LINK = 5_000 ms: "A node's link loses 20 % of its frames or more",
    BACKEND_FAILURE = 1_100 ms: "A backend dies",
    CLOSED_PORT = 1_500 ms: "A backend closes the port of one service",
    BACKEND_LINK_FLAP = 700 ms: "A backend's link fails for a second",
    SWITCHOVER = 2_000 ms: "A floating VIP or a pool with one active backend moves to another server",
    PARTIAL_FAILURE = 8_000 ms: "A host loses an address, a route or its large frames, and another host can serve",
}
