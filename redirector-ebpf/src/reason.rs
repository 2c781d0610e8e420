//! The reasons why packets leave the program. Each exit has one reason, and each reason has a counter.

/// What happens to a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum XdpAction {
    /// Passed to the kernel.
    Pass,
    /// Dropped.
    Drop,
    /// Sent through the interface on which it arrived.
    Transmit,
    /// Sent through another interface.
    Redirect,
}

macro_rules! reasons {
    ($($name:ident $text:literal $action:ident $meaning:literal;)*) => {
        /// Why a packet left the program.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[repr(u32)]
        pub enum Reason {
            $(#[doc = $meaning] $name,)*
        }

        impl Reason {
            /// All reasons, in the order of their counters.
            pub const ALL: &'static [Self] = &[$(Self::$name),*];

            /// The name in counters and tables.
            pub const fn name(self) -> &'static str {
                match self { $(Self::$name => $text),* }
            }

            /// The description, one sentence.
            pub const fn meaning(self) -> &'static str {
                match self { $(Self::$name => $meaning),* }
            }

            /// What happens to the packet. [`XdpAction::Transmit`] also covers a redirect: the path's interface
            /// decides.
            #[inline(always)]
            pub const fn action(self) -> XdpAction {
                match self { $(Self::$name => XdpAction::$action),* }
            }
        }
    };
}

reasons! {
    OtherHost "other-host" Pass "The destination MAC address is not this interface's.";
    NotIp "not-ip" Pass "Neither IPv4 nor IPv6.";
    NotLinear "not-linear" Pass "The driver has not put the headers where XDP can read them.";
    NotVip "not-vip" Pass "The destination is not a VIP.";
    NoServicePass "no-service-pass" Pass "No service on this port; the VIP's `default_action` is `pass`.";
    NdPass "nd-pass" Pass "Neighbour discovery for a VIP that this node does not hold.";
    IcmpEchoPass "icmp-echo-pass" Pass "An echo request to a VIP whose `icmp_echo` is `pass`.";
    Served "served" Transmit "Sent to its backend.";
    Delivered "delivered" Pass "Passed to its backend on this node.";
    NatReply "nat-reply" Transmit "A reply of a backend, translated and sent to its client.";
    NatReplyViaKernel "nat-reply-via-kernel" Pass "A reply of a backend, translated and passed to the kernel for routing.";
    NatReplyUnresolved "nat-reply-unresolved" Pass "A translated reply whose next hop is not resolved yet; the agent sends it.";
    Forwarded "forwarded" Transmit "Passed on to the node that should know or open its flow.";
    ForwardedFinal "forwarded-final" Transmit "Passed on to a further node: this one does not know its flow, or lacks a path or a port.";
    ArpReplySent "arp-reply-sent" Transmit "Replied to an ARP request for a VIP that this node holds.";
    NdReplySent "nd-reply-sent" Transmit "Replied to a neighbour solicitation for a VIP that this node holds.";
    IcmpEchoReplySent "icmp-echo-reply-sent" Transmit "Replied to an echo request to a VIP.";
    TcpResetSent "tcp-reset-sent" Transmit "Sent a TCP reset: no service, denied, or the backend is down.";
    IcmpUnreachableSent "icmp-unreachable-sent" Transmit "Sent port unreachable: no service on this port, or denied.";
    IcmpTooBigSent "icmp-too-big-sent" Transmit "Longer than the path's MTU; sent the MTU to the sender.";
    IcmpTimeExceededSent "icmp-time-exceeded-sent" Transmit "The TTL or hop limit expired; sent an ICMP error.";
    NoServiceDrop "no-service-drop" Drop "No service on this port; the VIP's `default_action` is `drop`.";
    IcmpEchoDrop "icmp-echo-drop" Drop "An echo request to a VIP whose `icmp_echo` is `drop`.";
    MalformedEthernet "malformed-ethernet" Drop "Shorter than its link-layer headers.";
    MalformedIpv4 "malformed-ipv4" Drop "The IPv4 header is inconsistent or does not match the frame's length.";
    MalformedIpv6 "malformed-ipv6" Drop "The IPv6 header does not match the frame's length.";
    MalformedTransport "malformed-transport" Drop "The transport header is truncated or inconsistent.";
    TooManyExtHeaders "too-many-ext-headers" Drop "Too many IPv6 extension headers.";
    RoutingHeader "routing-header" Drop "An IPv6 routing header with segments left.";
    IcmpUnsupported "icmp-unsupported" Drop "An ICMP message to a VIP that is neither an echo request nor an error.";
    IcmpBadQuote "icmp-bad-quote" Drop "An ICMP error whose quoted packet is truncated or not from the VIP.";
    FragmentWithoutFirst "fragment-without-first" Drop "A later fragment without a known first fragment.";
    ClientNotAllowed "client-not-allowed" Drop "The source is in none of the service's `clients`.";
    ShedNewFlow "shed-new-flow" Drop "A new flow, denied by the shed level.";
    ShedEstablished "shed-established" Drop "A packet of the lowest priority at the highest shed level.";
    NewFlowLimit "new-flow-limit" Drop "Too many new flows of this service on this CPU.";
    SourceLimit "source-limit" Drop "Too many new flows from this source prefix.";
    SnatCheckReply "snat-check-reply" Pass "The reply to a health check from this node's source address.";
    SnatUnknownReply "snat-unknown-reply" Drop "A packet to a source address that belongs to no flow.";
    SnatNoBinding "snat-no-binding" Drop "A client's packet that opens no flow, and whose source port is unknown.";
    SnatNotReady "snat-not-ready" Drop "A new flow, while this node has no source address that it may use.";
    SnatOutOfState "snat-out-of-state" Drop "A segment that belongs to an earlier connection on its source port.";
    SnatContention "snat-contention" Drop "Another CPU took the flow's entry or source port at the same moment.";
    SnatNoIdentification "snat-no-identification" Drop "A fragment for whose packet no identification is free at its backend.";
    SnatSynRefused "snat-syn-refused" Drop "A backend's refusal of a SYN; the client's retransmission goes to another backend.";
    SnatOneWayReply "snat-one-way-reply" Drop "A reply to a service with the scheduler `per-datagram` in mode `snat`.";
    ConnectionQueued "connection-queued" Drop "No backend can accept the connection now; its client waits, and retransmits.";
    NoBackend "no-backend" Drop "The Maglev entry has no backend, or one of another pool.";
    NoPath "no-path" Drop "The backend has no path.";
    NextHopUnresolved "next-hop-unresolved" Drop "The next hop's MAC address is unknown.";
    NoInterface "no-interface" Drop "The path's interface is not attached.";
    TablesMissing "tables-missing" Drop "A table is missing: the agent has not filled it yet.";
    TtlExceeded "ttl-exceeded" Drop "The TTL or hop limit expired; not reported, because of the reply limit.";
    MtuExceeded "mtu-exceeded" Drop "Longer than the path's MTU; not reported, because of the reply limit.";
    ReplyLimit "reply-limit" Drop "Not replied to, because of the reply limit.";
    ReplyViaKernel "reply-via-kernel" Pass "A reply to a packet from another node; the agent sends it by the kernel's routes.";
    ResizeFailed "resize-failed" Drop "The frame could not be resized.";
    ForwardLimit "forward-limit" Drop "A segment of an unknown connection, while too many others are being passed on.";
    ForwardUnknownNode "forward-unknown-node" Drop "A forward header from an unknown node.";
    ForwardMalformed "forward-malformed" Drop "A forward header that is truncated, or of another version or cluster.";
    ForwardBadAuth "forward-bad-auth" Drop "A forward header with a wrong authentication tag.";
    TunnelUnknownSource "tunnel-unknown-source" Drop "A tunnel packet for a VIP, from a source that is not configured.";
    TunnelNotVip "tunnel-not-vip" Drop "A packet in a forward header whose destination is not a VIP.";
    OtherTunnel "other-tunnel" Pass "A tunnel packet on a backend that is for no VIP, or for another host.";
    TunnelEcnDrop "tunnel-ecn-drop" Drop "A tunnel packet with a congestion mark for a sender without ECN (RFC 6040).";
    HeartbeatReplied "heartbeat-replied" Transmit "Replied to a heartbeat.";
    HeartbeatAccepted "heartbeat-accepted" Drop "A valid reply to a heartbeat.";
    HeartbeatMalformed "heartbeat-malformed" Drop "A heartbeat that is truncated or has invalid values.";
    HeartbeatBadVersion "heartbeat-bad-version" Drop "A heartbeat of another version.";
    HeartbeatUnknownSender "heartbeat-unknown-sender" Drop "A heartbeat from an unknown node, or for another one.";
    HeartbeatBadAuth "heartbeat-bad-auth" Drop "A heartbeat with an unknown key or a wrong authentication tag.";
    HeartbeatReplayed "heartbeat-replayed" Drop "A repeated heartbeat, or a reply that matches no recent request.";
    LinkEchoReplied "link-echo-replied" Transmit "Sent a peer's link echo back.";
    Drill "drill" Drop "This node is unreachable for a drill.";
    Decapsulated "decapsulated" Pass "A tunnel packet, decapsulated for this host.";

    // Notes: `is_note` counts every reason from here on as one.
    FlowInsertLimit "flow-insert-limit" Pass "A flow was served but not inserted, because of the insert limit.";
    FlowBucketFull "flow-bucket-full" Pass "A flow was served but not inserted: both its buckets are full.";
    FlowEvicted "flow-evicted" Pass "A new flow replaced an unassured or expired one, or one of a service that fills the table.";
    FlowInserted "flow-inserted" Pass "A new flow was inserted.";
    NoPathAlive "no-path-alive" Pass "No path of the backend is alive; the packet was passed on or took the fallback path.";
    FlowEventLost "flow-event-lost" Pass "A flow event was lost: the ring buffer to the agent is full.";
    FlowReset "flow-reset" Pass "The backend of a TCP flow is down; its client got a reset.";
    SnatPortsExhausted "snat-ports-exhausted" Pass "A new flow was rejected: no source port is free for its backend.";
    SnatNoFlowEntry "snat-no-flow-entry" Pass "A new flow with source NAT was rejected: it could not be inserted.";
    SnatPortReused "snat-port-reused" Pass "A new flow got the source port of a half-open or just closed one.";
    SnatBackendReset "snat-backend-reset" Pass "A backend got a reset for a connection that no client has any more.";
    SnatSynRetried "snat-syn-retried" Pass "A backend refused a SYN, so the connection got another backend or source port.";
    BackendsFull "backends-full" Pass "A new flow had to wait or was rejected: all backends have their `max_connections`.";
    FlowRedispatched "flow-redispatched" Pass "A new flow got another backend, since its own is suspect or closed.";
    MergedPacket "merged-packet" Pass "A packet that was too big had arrived longer than its interface's MTU, merged by an offload.";
}

impl Reason {
    /// Whether it is a note: an event that is counted in addition to the packet's verdict.
    pub fn is_note(self) -> bool {
        self as u32 >= Self::FlowInsertLimit as u32
    }
}

/// How the packet leaves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Verdict {
    /// What happened to the packet. It determines the [`XdpAction`].
    pub reason: Reason,
    /// The outgoing interface, if the action is [`XdpAction::Transmit`].
    pub interface: u8,
}

impl Default for Verdict {
    fn default() -> Self {
        Self { reason: Reason::TablesMissing, interface: 0 }
    }
}

/// Result of a stage. A stage that decides the packet's verdict returns its reason as the error.
pub type StageResult<T> = Result<T, Reason>;
