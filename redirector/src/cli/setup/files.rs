//! The files that `init` and `join` write. They keep the operator's own settings and comments.
//!
//! The *node file* (`node.toml`) has the per-node tables, such as `[node]`, `[cluster]` and `[[interface]]`. The
//! *shared tables* (members, VIPs, services, pools) are the same on all nodes, and in `cluster.toml` or the node file.

use std::path::{Path, PathBuf};
use std::{fs, io};

use anyhow::{Context as _, Result};
use redirector_agent::config::MEMBERS_FILE;
use redirector_base::file::{self, PUBLIC, SECRET};
use redirector_config::{CLUSTER_FILE, Config, NodeConfig, text};
use redirector_policy::access::MemberKeys;
use redirector_transport::quic::store_member_keys;
use redirector_types::node::NodeId;
use toml_edit::{ArrayOfTables, DocumentMut, Item, Table, Value};

/// The default of `agent_port`.
pub(super) const DEFAULT_PORT: u16 = 4201;

/// Names of the files beside the node file.
pub(super) const CA: &str = "ca.crt";
pub(super) const CA_KEY: &str = "ca.key";
pub(super) const CERTIFICATE: &str = "node.crt";
pub(super) const PRIVATE_KEY: &str = "node.key";
const CLUSTER_KEY: &str = "cluster.key";

/// A node file that is being edited, and the files beside it. They need not exist yet.
pub(super) struct NodeFiles {
    path: PathBuf,
    /// The node file's text on disk.
    text: String,
    /// Its per-node tables, with the edits so far.
    own: DocumentMut,
}

impl NodeFiles {
    pub(super) fn read(path: &Path) -> Result<Self> {
        let text = read_if_any(path)?.unwrap_or_default();
        let own = text::with_shared(&text, "").and_then(|own| own.trim_end().parse());
        let own =
            own.with_context(|| format!("{} is not TOML: `redirector check` shows all errors", path.display()))?;
        Ok(Self { path: path.to_owned(), text, own })
    }

    /// Returns the path of a file in the same directory.
    pub(super) fn beside(&self, name: &str) -> PathBuf {
        self.path.with_file_name(name)
    }

    pub(super) fn create_directory(&self) -> Result<()> {
        let directory = self.path.parent().unwrap_or(Path::new(""));
        fs::create_dir_all(directory).with_context(|| format!("cannot create {}: try `sudo`", directory.display()))
    }

    /// Returns the text of the file that has the shared tables.
    pub(super) fn shared_file(&self) -> Result<String> {
        let cluster = if text::is_of_node(&self.text) { read_if_any(&self.beside(CLUSTER_FILE))? } else { None };
        Ok(cluster.unwrap_or_else(|| self.text.clone()))
    }

    /// Returns `[node]` with its defaults. The other tables may be incomplete.
    pub(super) fn node(&self) -> Result<NodeConfig> {
        let mut own = self.own.clone();
        own.retain(|name, _| name == "node");
        // The parser requires an interface, so a placeholder is added.
        let text = format!("{own}\n[[interface]]\nname = \"any\"\n");
        Ok(redirector_config::parse(&self.path.display().to_string(), &text)?.node)
    }

    /// Returns whether `[cluster]` has a key.
    pub(super) fn cluster_has(&self, key: &str) -> bool {
        self.own.get("cluster").and_then(|cluster| cluster.get(key)).is_some()
    }

    /// Returns the port of the agents.
    pub(super) fn agent_port(&self) -> u16 {
        let port = self.own.get("cluster").and_then(|cluster| cluster.get("agent_port")?.as_integer()?.try_into().ok());
        port.unwrap_or(DEFAULT_PORT)
    }

    /// Returns the names of all `[[interface]]`.
    pub(super) fn interfaces(&self) -> Vec<String> {
        tables(&self.own, "interface").map_while(|interface| field(interface, "name")).map(str::to_owned).collect()
    }

    /// Returns the name by which the shared tables refer to an interface: its `alias`, or else its own name.
    pub(super) fn shared_name(&self, name: &str) -> String {
        let interface = tables(&self.own, "interface").find(|interface| field(interface, "name") == Some(name));
        interface.and_then(|interface| field(interface, "alias")).unwrap_or(name).to_owned()
    }

    /// Sets the `alias` of an interface, if the file lists it.
    pub(super) fn set_alias(&mut self, name: &str, alias: &str) {
        if let Some(index) = self.interfaces().iter().position(|listed| listed == name) {
            self.own["interface"][index]["alias"] = toml_edit::value(alias);
        }
    }

    /// Adds these interfaces, unless the file has some.
    pub(super) fn default_interfaces(&mut self, names: &[String]) {
        let tables: ArrayOfTables = names.iter().map(|name| Table::from_iter([("name", name.as_str())])).collect();
        self.own.entry("interface").or_insert(Item::ArrayOfTables(tables));
    }

    pub(super) fn set(&mut self, table: &str, key: &str, value: impl Into<Value>) -> Result<()> {
        let fields = self.own.entry(table).or_insert_with(toml_edit::table).as_table_like_mut();
        fields.with_context(|| format!("`{table}` must be a table"))?.insert(key, toml_edit::value(value));
        Ok(())
    }

    /// Writes the member's name and id, so that a new host name does not change the node's identity.
    pub(super) fn set_member(&mut self, name: &str, id: NodeId) -> Result<()> {
        self.set("node", "name", name)?;
        self.set("node", "id", i64::from(id.0))
    }

    /// Removes keys from `[cluster]`.
    pub(super) fn remove(&mut self, keys: &[&str]) {
        if let Some(cluster) = self.own.get_mut("cluster").and_then(Item::as_table_like_mut) {
            keys.iter().for_each(|key| drop(cluster.remove(key)));
        }
    }

    /// Undoes what `init` or `join` has written. Each file stays as `FILE.old`. Files with the operator's own CA stay.
    /// Returns whether there was anything to undo.
    pub(super) fn leave_cluster(&mut self) -> Result<bool> {
        if !self.cluster_has("ca_key") && !self.cluster_has("certificate_lifetime") {
            return Ok(false);
        }
        let files = [CA, CA_KEY, CERTIFICATE, PRIVATE_KEY, CLUSTER_KEY, CLUSTER_FILE].map(|name| self.beside(name));
        for file in files.iter().filter(|file| file.exists()) {
            fs::rename(file, file.with_added_extension("old"))
                .with_context(|| format!("cannot move {}", file.display()))?;
        }
        self.remove(&["ca", "ca_key", "certificate", "certificate_lifetime", "private_key", "key_file"]);
        if let Some(node) = self.own.get_mut("node").and_then(Item::as_table_like_mut) {
            node.remove("id");
        }
        self.write("")?;
        Ok(true)
    }

    /// Sets the paths of the CA, the agent's certificate and its private key in `[cluster]`.
    pub(super) fn set_identity(&mut self) -> Result<()> {
        let files = [("ca", CA), ("certificate", CERTIFICATE), ("private_key", PRIVATE_KEY)];
        files.into_iter().try_for_each(|(key, file)| self.set("cluster", key, file))
    }

    /// Writes the cluster's key, and names its file.
    pub(super) fn set_cluster_key(&mut self, key: [u8; 16]) -> Result<()> {
        self.write_secret(CLUSTER_KEY, &format!("{}\n", hex(key)))?;
        self.set("cluster", "key_file", CLUSTER_KEY)
    }

    /// Returns the configuration of a node with these shared tables.
    pub(super) fn check(&self, shared: &str) -> Result<Config> {
        let own = redirector_config::parse(&self.path.display().to_string(), &self.own.to_string())?;
        Ok(redirector_config::merge(&self.beside(CLUSTER_FILE).display().to_string(), shared, &own)?)
    }

    pub(super) fn write_certificate(&self, certificate: &str) -> Result<()> {
        write(&self.beside(CERTIFICATE), certificate, PUBLIC)
    }

    pub(super) fn write_member_keys(&self, keys: &MemberKeys) -> Result<()> {
        Ok(store_member_keys(&self.beside(CERTIFICATE), keys)?)
    }

    /// Writes a file that all users may read.
    pub(super) fn write_public(&self, name: &str, text: &str) -> Result<()> {
        replace(&self.beside(name), text, PUBLIC)
    }

    /// Writes a file that only its owner may read.
    pub(super) fn write_secret(&self, name: &str, text: &str) -> Result<()> {
        replace(&self.beside(name), text, SECRET)
    }

    /// Writes the node file, with these shared tables if it has no cluster file. Call it last: if the command is
    /// interrupted before, the next run starts over.
    pub(super) fn write(&self, shared: &str) -> Result<()> {
        // The members of an earlier cluster would replace those in the new files.
        let members = self.beside(MEMBERS_FILE);
        if members.exists() {
            fs::remove_file(&members).with_context(|| format!("cannot remove {}", members.display()))?;
        }
        let text = format!("{}\n\n{shared}", self.own.to_string().trim());
        replace(&self.path, &format!("{}\n", text.trim_end()), SECRET)?;
        println!("wrote {}, and the files beside it", self.path.display());
        Ok(())
    }
}

/// Formats a key as 32 hex digits, as in a configuration.
pub(super) fn hex(key: [u8; 16]) -> String {
    format!("{:032x}", u128::from_be_bytes(key))
}

fn read_if_any(path: &Path) -> Result<Option<String>> {
    match redirector_config::named_file::read_text(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        text => text.map(Some).with_context(|| format!("cannot read {}: try `sudo`", path.display())),
    }
}

/// Writes a file. A different old content is kept as `FILE.old`: it may be the only copy of a key or a configuration.
fn replace(path: &Path, text: &str, mode: u32) -> Result<()> {
    if let Some(old) = read_if_any(path)?.filter(|old| old != text) {
        write(&path.with_added_extension("old"), &old, SECRET)?;
    }
    write(path, text, mode)
}

fn write(path: &Path, text: &str, mode: u32) -> Result<()> {
    file::replace(path, text.as_bytes(), mode).with_context(|| format!("cannot write {}", path.display()))
}

/// Returns the tables of a list, such as all `[[member]]`.
pub(super) fn tables<'a>(document: &'a DocumentMut, name: &str) -> impl Iterator<Item = &'a Item> {
    let list = document.get(name);
    (0..).map_while(move |index: usize| list?.get(index))
}

pub(super) fn field<'a>(table: &'a Item, name: &str) -> Option<&'a str> {
    table.get(name)?.as_str()
}
