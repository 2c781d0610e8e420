//! Why the rules reject a change.

use redirector_config::ConfigVersion;

/// How a valid configuration would harm the running cluster.
#[derive(Debug, thiserror::Error)]
pub enum UnsafeChange {
    /// The configuration would dissolve the cluster.
    #[error("the change removes all members: a cluster needs at least one")]
    NoMembers,
    /// A host would become another member while it runs as the present one.
    #[error(
        "{0} cannot get another name or id: keep it as `redirector get config` shows it, or remove this member first, \
         and let its host join again"
    )]
    RenamesMember(String),
    /// A node would become a witness.
    #[error(
        "{0} is a node, and the file lists it as a witness: correct the file, or run `redirector remove member {0}` \
         first, and let its host join as a witness"
    )]
    DemotesMember(String),
    /// The change has these [losses](super::Loss), and no consent to them.
    #[error(
        "nothing was changed, since this would happen: {}. If you intend that, add `--force` to `apply`, `set`, `remove` \
         or `rollback`",
        .0.join("; ")
    )]
    Stops(Vec<String>),
    /// The configuration lacks members, and nobody has asked to remove them.
    #[error(
        "nothing was changed: the configuration does not list {0}, and only `redirector remove member` removes a \
         member. To keep the running members, delete all members and witnesses from the file"
    )]
    OmitsMembers(String),
    /// Several nodes would stop to serve at the same time.
    #[error(
        "the change removes {0}, which serve: remove one node at a time. After `redirector drain`, several can be \
         removed at once"
    )]
    RemovesNodes(String),
    /// The time limit of the running version would undo the change.
    #[error(
        "the running version awaits its confirmation: run `redirector apply --confirm` or `redirector rollback` first"
    )]
    Unconfirmed,
}

/// Why the history has no version for a request.
#[derive(Debug, thiserror::Error)]
pub enum HistoryError {
    #[error("the history has no version {0}: see `redirector get history`")]
    Unknown(ConfigVersion),
    #[error("the history has no older version that differs from the running one")]
    NoOther,
    #[error(
        "version {0} is no longer the running version, and was never confirmed. To go back, name a version of \
         `redirector get history`"
    )]
    NeverConfirmed(ConfigVersion),
    #[error(
        "the last change has removed {0}, and a rollback cannot bring a member back: `redirector get nodes` on {0} says \
         how it returns. To undo an earlier change, name a version of `redirector get history`"
    )]
    RemovedMember(String),
    #[error(
        "the last change has added {0}, and only `redirector remove member {0}` undoes that. To undo another change, name \
         a version of `redirector get history`"
    )]
    AddedMember(String),
    #[error(
        "the last change has drained {0}, and only `redirector undrain {0}` undoes that. To undo another change, name a \
         version of `redirector get history`"
    )]
    Drained(String),
    #[error("cannot keep the drains in that version")]
    KeepDrains(#[from] redirector_config::EditError),
    #[error("{node} does not use version {newest} yet: run `redirector apply --confirm` on another node")]
    Behind { node: String, newest: ConfigVersion },
    #[error("version {0} needs no confirmation")]
    Confirmed(ConfigVersion),
}
