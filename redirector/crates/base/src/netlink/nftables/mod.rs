//! Maintains Redirector's tables of nftables. It needs no `nft` program. All functions block.
//!
//! The packets that a table accepts still pass the host's other tables.

mod batch;
mod policies;

use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use batch::Batch;
use netlink_sys::protocols::NETLINK_NETFILTER;
pub use policies::dropping_forward_chain;
use redirector_types::net::nftables::Rule;

use super::Error;
use super::connection::{execute_batch, query_blocking_in};

/// A table of the family `inet`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Table {
    /// `redirector`, which drops packets.
    HostFilter,
    /// `redirector_clients`, which marks packets before the host filter sees them.
    LocalClients,
}

/// The rules of a table.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Chains {
    /// For arriving packets, before conntrack and any NAT.
    pub prerouting: Vec<Rule>,
    /// For leaving connections, before the host's own source NAT.
    pub source_nat: Vec<Rule>,
}

/// Replaces a table in one transaction. Without rules, no table remains.
///
/// # Errors
/// The kernel has no nftables, or rejects the rules. The former table stays then.
pub fn replace(table: Table, chains: &Chains) -> Result<(), Error> {
    let what = match table {
        Table::HostFilter => "write the nftables table `inet redirector`",
        Table::LocalClients => "write the nftables table `inet redirector_clients`",
    };
    execute_batch(what, &Batch::replacing_table(table, chains))
}

/// Removes a table if it exists.
pub fn remove(table: Table) -> Result<(), Error> {
    match fingerprint(table) {
        Ok(Some(_)) | Err(Error::Inconsistent(_)) => replace(table, &Chains::default()),
        // A kernel without nftables has no table.
        Ok(None) | Err(_) => Ok(()),
    }
}

/// Returns a hash of the table's rules as the kernel has them. `None` if it has none.
pub fn fingerprint(table: Table) -> Result<Option<u64>, Error> {
    // Skip each message's header: its generation number changes whenever any table of the host does.
    let rules = query_blocking_in(NETLINK_NETFILTER, &batch::list_rules(table), |message| {
        message.body.get(batch::HEADER.len()..).map(<[u8]>::to_vec)
    })?;
    let mut hasher = DefaultHasher::new();
    rules.hash(&mut hasher);
    Ok((!rules.is_empty()).then(|| hasher.finish()))
}
