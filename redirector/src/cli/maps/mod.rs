//! `maps`: the contents of the pinned BPF maps.

mod decode;
mod entry;
mod list;
mod liveness;
mod paths;

use anyhow::{Result, bail};
use clap::Subcommand;
use decode::Decoder;
use entry::fields;

use super::output::Output;
use super::target::Target;

#[derive(Debug, Subcommand)]
pub(super) enum Maps {
    /// Show all maps, their sizes and how full they are.
    List {
        #[command(flatten)]
        target: Target,
        #[command(flatten)]
        output: Output,
    },
    /// Show the entries of a map. Array entries that are all zero are left out.
    Dump {
        /// Name of the map.
        name: String,
        /// Show at most this many entries.
        #[arg(long, value_name = "N")]
        limit: Option<usize>,
        #[command(flatten)]
        target: Target,
        #[command(flatten)]
        output: Output,
    },
    /// Show one entry of a map.
    Lookup {
        /// Name of the map.
        name: String,
        /// Key of the entry, as printed by `dump`.
        key: String,
        #[command(flatten)]
        target: Target,
        #[command(flatten)]
        output: Output,
    },
}

impl Maps {
    pub(super) fn run(self) -> Result<()> {
        match self {
            Self::List { target, output } => output.list(list::list(&target)?),
            Self::Dump { name, limit, target, output } => {
                let name = canonical(&name)?;
                output.list(Decoder::open(&target)?.entries(&name)?.take(limit.unwrap_or(usize::MAX)))
            }
            Self::Lookup { name, key, target, output } => {
                let name = canonical(&name)?;
                match Decoder::open(&target)?.entries(&name)?.find(|entry| entry.key == key) {
                    Some(entry) => output.one(&entry, || format!("{}\n", fields(&entry.value))),
                    None => bail!(
                        "{name} has no entry `{key}`, or it is all zero; `redirector maps dump {name}` shows the keys"
                    ),
                }
            }
        }
    }
}

/// Returns the name under which a map is pinned.
fn canonical(name: &str) -> Result<String> {
    let upper = name.to_ascii_uppercase();
    if decode::NAMES.contains(&upper.as_str()) {
        Ok(upper)
    } else {
        bail!("no map is called `{name}`; there are {}", decode::NAMES.join(", "))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn value_is_printed_on_one_line() {
        let value = json!({"ranks": ["n1", "n2"], "previous": null, "version": 3});
        assert_eq!(fields(&value), "ranks=n1,n2 version=3");
        assert_eq!(fields(&json!(7)), "7");
    }

    #[test]
    fn map_name_is_accepted_in_lower_case() {
        assert_eq!(canonical("slots").unwrap(), "SLOTS");
        let error = canonical("nonsense").unwrap_err().to_string();
        assert!(error.contains("SLOTS") && error.contains("FLOWS4"), "{error}");
    }
}
