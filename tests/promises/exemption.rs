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
    // The bounds of the promise itself.
    FAILOVER: "the promised time since the last fault has not passed",
    NO_GOOD_NODE: "a fault or a drain touches each node, or the service lacks its quorum or a backend",
    YOUNG_CONNECTION: "the connection was not 100 ms old at a single fault, or a second old at the first of several",

    // Of all checkers.
    BACKEND_FAILED: "the connection's own backend has failed",

    // Of the simulations.
    CUT_OFF: "a node knows neither the flows nor the changes on the other side of a partition",
    BACKEND_RETURNS: "a backend must pass its checks for a while, and for longer after many failures",
    BACKEND_REPLACED: "the operator has removed the connection's backend, or made another one active",
    PATIENT_PROBE: "a pool with one active backend waits for its probe before it replaces a dead host",
    SINGLE_DATAGRAM: "a UDP flow of one datagram has no replica, and stays behind when its slot moves",
    SILENT_FLOW: "a UDP flow or a half-closed connection has been silent for longer than its timeout",
    UDP_FOLLOWS_POOL: "a UDP flow has no end, so it leaves a backup, and a stateless one follows its pool",
    CROWDED_TABLE: "clients have crowded the flow table, which then drops single datagrams and half-closed connections",
    REQUEST_IN_FLIGHT: "a fault or a leap of the clocks has met a short exchange, whose deadline then means nothing",
    STATUS_LAGS: "the states that nodes show may differ in a partition, and for up to 8 s after a change",
    FORCED_PROMOTION: "the operator has promoted a stale copy by force",
    COPIES_LOST: "faults have destroyed the newest copies of a standby group",

    // Known faults that the simulations meet.
    NO_COPIES_WITHOUT_AGENT: "known fault: a node that has just lost its agent, or hears no fit peer, opens flows but copies none to its peers",
    NO_LIVENESS_WITHOUT_AGENT: "known fault: a node without an agent keeps sending to a peer that it has lost, or that has rebooted",
    NODE_WITHOUT_BACKENDS: "known fault: a node that reaches no backend drops the packets that it cannot pass on",
    SWITCH_AWAITS_LOSSY_NODE: "known fault: a pool with one active backend switches only with the report of a lossy node",
    BOOTS_INTO_PARTITION: "known fault: a node that boots without its peers serves without flows, and resets their connections",
    ALL_RANKS_RETURN: "known fault: while all nodes of a slot return, they do not ask the node that has opened flows in their place",
    DEAD_PREVIOUS_BACKEND: "known fault: after a change, new UDP flows count as old, and go to a backend that has died with its node",
    GROUP_MOVES_SLOWLY: "known fault: a standby group needs up to 10 s to leave a host that is cut off from one other",
    REUSED_PORT: "known fault: with source NAT, a client that reconnects at once keeps the port of a failed node",

    // Of chaos and the fault sweep.
    SERVER_REPLACED: "a floating VIP or a pool with one active backend may move away from the connection's server",
    SERVERS_APART: "two servers that lose each other both hold the VIP, and each uses only its own application",
    SERVER_ON_BAD_LINK: "the server runs on the node whose link loses frames",
    CLIENT_CHANGES_SIDES: "the connection was opened in a partition, so only one side has its flow",
    UDP_FOLLOWS_HEALTH: "a UDP flow leaves an unreachable backend at once, and may return with it",
    TCP_BACKOFF: "TCP doubles its timeout, so a retransmission may come as long after an outage as that has lasted",
    VIEW_OF_FAULTY_NODE: "a faulty node cannot tell its own fault from that of all others",
    RETURN_PATH: "only the passive check sees a backend's way back to the clients, and for a single client it only reports",
    PINGS_MOVE_NO_DATABASE: "a firewall looks like lost large frames, and must not reset all sessions of a database",
    BACKEND_ANSWERS_ARP: "a backend that answers ARP for a VIP takes clients away from the nodes",
    SILENT_UDP_PORT: "a UDP server need not reply, so a port that drops looks like an open one",
    ROUTER_SENDS_NO_CLIENT: "the router responds to the nodes, but no packet of a client reaches them",
    KUBE_PROXY_PICKS_POD: "with policy `Cluster`, kube-proxy on any Node sends to each ready pod, also across a faulty Node",
    ONE_WAY_WITHOUT_AGENT: "known fault: while an agent is stopped, a one-way partition of another node loses requests",
    NAT_WITHOUT_AGENT: "known fault: a NAT gateway without an agent leaves replies for unresolved clients to the kernel's firewall",
    WORKER_AVOIDED_LATE: "known fault: in Kubernetes, clients may fail for up to 30 s until a faulty worker is avoided",
    UNDONE_BY_AGENT: "the fault has not lasted, since an agent restores its own VIPs",
}
