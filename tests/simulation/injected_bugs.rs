//! Known bugs, for tests of the simulation itself. They are in the simulation's own code between the agent's decisions
//! and the simulated host, so no agent contains them.

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum InjectedBug {
    /// No bug.
    #[default]
    None,
    /// The disk acknowledges writes before they are durable, so a power cut can undo a vote.
    ForgetfulDisk,
    /// Peers count as in sync too early, so a node is marked alive without its flows.
    EarlyDelivery,
    /// A new slot table is acknowledged, but not written.
    StaleSlots,
    /// Packets from other nodes are handled like packets from clients, so they can be forwarded again and again.
    Unmarked,
    /// Flow copies are acknowledged, but not stored.
    LostCopies,
    /// A node that has lost its maps keeps its old incarnation.
    SameIncarnation,
    /// A change is acknowledged before it is committed.
    EarlyAcknowledgement,
    /// No node checks whether the VIP holder answers.
    UnwatchedHolder,
}
