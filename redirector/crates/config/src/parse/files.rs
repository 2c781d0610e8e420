//! The configuration files of a node.

use std::path::Path;

use super::syntax;
use crate::{Config, Diagnostics, checked, merge, parse, text, text_of};

/// Name of the cluster file, which lies beside the node file.
pub const CLUSTER_FILE: &str = "cluster.toml";

/// The node file, and the cluster file with the tables that all nodes share. The node file may have these tables too.
/// Then there is no cluster file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigFiles {
    node: NamedText,
    cluster: Option<NamedText>,
}

/// A file's path, as error messages name it, and its text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NamedText {
    /// The path, as error messages show it.
    pub name: String,
    /// The content of the file.
    pub text: String,
}

impl NamedText {
    fn read(path: &Path) -> Result<Self, Diagnostics> {
        let name = path.display().to_string();
        let text = text_of(path)?;
        // Report a wrong file, such as a log, before it is copied, compared or sent to the agent.
        if syntax::broken_start(&text).is_some() {
            checked(&name, &text, |_, _, _| ())?;
        }
        Ok(Self { name, text })
    }
}

impl ConfigFiles {
    /// Reads the node file, and the cluster file beside it if there is one.
    pub fn read(path: &Path) -> Result<Self, Diagnostics> {
        let node = NamedText::read(path)?;
        let cluster_path = path.with_file_name(CLUSTER_FILE);
        // Only an empty text is both `is_of_node` and `is_shared`. It must not count as a node file, or `apply` of an
        // empty file would apply the cluster file beside it.
        let is_split = text::is_of_node(&node.text) && !text::is_shared(&node.text) && cluster_path.exists();
        let cluster = if is_split { Some(NamedText::read(&cluster_path)?) } else { None };
        Ok(Self { node, cluster })
    }

    /// Parses and validates both files.
    ///
    /// # Errors
    /// A file is not TOML, or has invalid settings. Returns all errors of the first such file.
    pub fn parse(&self) -> Result<Config, Diagnostics> {
        let own = parse(&self.node.name, &self.node.text)?;
        match &self.cluster {
            Some(cluster) => merge(&cluster.name, &cluster.text, &own),
            None => Ok(own),
        }
    }

    /// Checks that the files have shared tables. A failed copy or a missing mount must not remove all services.
    pub fn check_not_empty(&self) -> Result<(), Diagnostics> {
        let NamedText { name, text } = self.shared();
        if !text::is_of_node(text) {
            return Ok(());
        }
        let message = match self.cluster {
            None if !text::is_shared(text) => format!("{name} has no shared tables, and {CLUSTER_FILE} is missing"),
            _ => format!("{name} is empty"),
        };
        Err(Diagnostics::of_whole_file(
            name,
            message,
            "restore the file: `redirector get config` prints the running configuration",
        ))
    }

    /// Returns whether there is no cluster file, although the node file has no shared tables.
    pub fn lacks_cluster_file(&self) -> bool {
        self.cluster.is_none() && text::is_of_node(&self.node.text)
    }

    /// Returns whether the named file has no table of a node, as a file for `apply` may.
    pub fn lacks_node_tables(&self) -> bool {
        text::is_shared(&self.node.text)
    }

    /// Returns the file with the tables that all nodes share.
    pub fn shared(&self) -> &NamedText {
        self.cluster.as_ref().unwrap_or(&self.node)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn node_is_found_although_another_table_has_an_error() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("node.toml");
        for (text, id) in [
            ("[node]\nid = 7\n[liveness]\ntypo = \n", Some(7)),
            ("[[pool]]\nname = \"web\"\n[node]\nid = 7\n[[pool", Some(7)),
            ("node = { id = 7 }\n[liveness]\ntypo = \n", None),
            ("[liveness]\ntypo = \n", None),
            ("[node]\nid = \n", None),
            ("node = { id = 7 }\n", Some(7)),
            ("[[vip]]\naddress = \"192.0.2.1\"\n", Some(1)),
        ] {
            fs::write(&file, text).unwrap();
            assert_eq!(crate::load_node(&file).ok().map(|node| node.id.0), id, "{text}");
        }
    }

    #[test]
    fn cluster_file_counts_unless_the_node_file_has_its_tables() {
        let directory = tempfile::tempdir().unwrap();
        let node = directory.path().join("node.toml");
        let cluster = directory.path().join(CLUSTER_FILE);
        let own = "[[interface]]\nname = \"eth0\"\n";
        let vip = |last| format!("[[vip]]\naddress = \"192.0.2.{last}\"\n");
        let vips = || ConfigFiles::read(&node).unwrap().parse().unwrap().vips.len();
        fs::write(&node, own).unwrap();
        assert_eq!(vips(), 0);
        fs::write(&cluster, vip(1) + &vip(2)).unwrap();
        assert_eq!(
            (vips(), ConfigFiles::read(&node).unwrap().shared().name.clone()),
            (2, cluster.display().to_string())
        );
        fs::write(&node, own.to_owned() + &vip(3)).unwrap();
        assert_eq!(vips(), 1);
        fs::write(&node, own).unwrap();
        fs::write(&cluster, "[[vip]]\naddress = 7\n").unwrap();
        let errors = ConfigFiles::read(&node).unwrap().parse().unwrap_err();
        assert!(errors.to_string().contains(CLUSTER_FILE), "{errors}");
    }
}
