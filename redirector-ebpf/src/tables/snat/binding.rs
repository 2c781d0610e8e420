//! Bindings: the source address and port that source NAT gives a flow. They are replicated with the flow.

/// Greatest number of source addresses of a member in one family.
pub const ADDRESSES: usize = 4;

/// The source that a flow's packets get: one of a member's addresses, and a port.
///
/// From the lowest bit: port (16 bits), number of the address (2), [`Self::BACKEND_FIN`], [`Self::ABORTED`], member
/// (8), generation (3), [`Self::ENDED`]. The three *end flags* are never cleared during a connection.
#[repr(transparent)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Binding(pub u32);

impl Binding {
    /// The flow has no binding.
    pub const NONE: Self = Self(0);
    /// The flow has no binding, and its client still responds to the agent after its FIN. In the record of an empty
    /// entry: the flow has expired after its FIN, and its client has not been asked.
    pub const HALF_CLOSED: Self = Self(1);

    /// End flag: the backend has sent its FIN.
    pub const BACKEND_FIN: u32 = 1 << 18;
    /// End flag: a node has ended the connection. All further segments get a RST.
    pub const ABORTED: u32 = 1 << 19;
    /// End flag: both ends know that the connection is over.
    pub const ENDED: u32 = 1 << 31;

    const END_FLAGS: u32 = Self::BACKEND_FIN | Self::ABORTED | Self::ENDED;
    const ADDRESS: u32 = 16;
    const MEMBER: u32 = 20;
    const GENERATION: u32 = 28;

    /// Creates a binding. `address` is the index in the member's list for the flow's family. `port` is in host order.
    #[inline(always)]
    pub const fn new(member: u8, address: u8, port: u16) -> Self {
        Self(port as u32 | (address as u32 % ADDRESSES as u32) << Self::ADDRESS | (member as u32) << Self::MEMBER)
    }

    /// Whether the flow has a source.
    #[inline(always)]
    pub const fn is_bound(self) -> bool {
        self.0 > Self::HALF_CLOSED.0
    }

    /// The member that has allocated the port, on its own address.
    #[inline(always)]
    pub const fn member(self) -> u8 {
        (self.0 >> Self::MEMBER) as u8
    }

    /// The index of the source address in its member's list.
    #[inline(always)]
    pub const fn address(self) -> u8 {
        (self.0 >> Self::ADDRESS) as u8 % ADDRESSES as u8
    }

    /// The source port, in host order.
    #[inline(always)]
    pub const fn port(self) -> u16 {
        self.0 as u16
    }

    /// Whether both belong to the same connection, if they belong to the same flow.
    pub const fn is_same_connection(self, other: Self) -> bool {
        (self.0 ^ other.0) & !Self::END_FLAGS == 0
    }

    /// The binding of the client's next connection from the same port. Peers can tell it from the closed one.
    #[inline(always)]
    pub const fn renewed(self) -> Self {
        Self(self.0.wrapping_add(1 << Self::GENERATION) & !Self::END_FLAGS)
    }

    /// This new port, for the client's next connection after the one with the binding `previous`.
    #[inline(always)]
    pub const fn succeeding(self, previous: Self) -> Self {
        Self(self.0 | previous.renewed().0 >> Self::GENERATION << Self::GENERATION)
    }

    /// Whether it belongs to one of the client's next three connections after the one with the binding `other`.
    pub const fn succeeds(self, other: Self) -> bool {
        matches!((self.0 >> Self::GENERATION).wrapping_sub(other.0 >> Self::GENERATION) & 7, 1..=3)
    }

    /// Its end flags.
    #[inline(always)]
    pub const fn end_flags(self) -> u32 {
        self.0 & Self::END_FLAGS
    }

    /// Whether it has one of these end flags.
    #[inline(always)]
    pub const fn has(self, end_flags: u32) -> bool {
        self.0 & end_flags != 0
    }

    /// The same binding, with these end flags too.
    #[inline(always)]
    pub const fn with(self, end_flags: u32) -> Self {
        Self(self.0 | end_flags & Self::END_FLAGS)
    }

    /// Whether the client expects no more data.
    #[inline(always)]
    pub const fn is_finished(self) -> bool {
        self.has(Self::ENDED | Self::ABORTED)
    }
}
