//! Reads `[node]`.

use std::fs;
use std::path::PathBuf;

use redirector_types::node::NodeId;

use super::reader::{Item, Reader};
use super::values::{self, InvalidValue};
use super::{listener, members, probe};
use crate::{LogFormat, NodeConfig};

/// The id of a node without a certificate. It has no peers, and keeps its data if its host gets another name.
const ONLY_NODE: NodeId = NodeId(1);

pub(crate) fn node(root: &mut Reader<'_>) -> NodeConfig {
    let has_certificate = root.peek("cluster").is_some_and(|cluster| cluster.has("certificate"));
    let name = host_name();
    let default = NodeConfig {
        id: default_id(&name, has_certificate),
        name,
        pin_dir: "/sys/fs/bpf/redirector".into(),
        data_dir: "/var/lib/redirector".into(),
        run_dir: "/run/redirector".into(),
        http: Some(listener::DEFAULT_ADDRESS),
        http_names: Vec::new(),
        check_commands: Vec::new(),
        check_user: "nobody".into(),
        local_clients: false,
        log_format: LogFormat::default(),
    };
    root.table("node", |r| with_fields(r, default.clone(), has_certificate)).unwrap_or(default)
}

/// Replaces the defaults in `node` by the fields that the table has.
fn with_fields(r: &mut Reader<'_>, mut node: NodeConfig, has_certificate: bool) -> NodeConfig {
    node.name = r.parsed("name", values::name).unwrap_or(node.name);
    node.id = members::id(r).unwrap_or(default_id(&node.name, has_certificate));
    node.pin_dir = r.parsed("pin_dir", directory).unwrap_or(node.pin_dir);
    node.data_dir = r.parsed("data_dir", directory).unwrap_or(node.data_dir);
    node.run_dir = r.parsed("run_dir", directory).unwrap_or(node.run_dir);
    listener::read(r, &mut node);
    let fix = "write a list of whole commands, as in [[\"/usr/local/bin/check\", \"web\"]]";
    let commands = r.item("check_commands").and_then(|item| item.elements(fix)).unwrap_or_default();
    node.check_commands = commands.iter().filter_map(|item| check_command(item, fix)).collect();
    node.check_user = r.parsed("check_user", values::name).unwrap_or(node.check_user);
    node.local_clients = r.flag("local_clients").unwrap_or(false);
    node.log_format = r.choice("log_format").unwrap_or_default();
    node
}

fn default_id(name: &str, has_certificate: bool) -> NodeId {
    if has_certificate { NodeId::of_name(name) } else { ONLY_NODE }
}

fn host_name() -> String {
    let name = fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    values::name(name.trim()).unwrap_or_else(|_| "node".to_owned())
}

/// Reads one of `check_commands`.
fn check_command(item: &Item<'_>, fix: &str) -> Option<Vec<String>> {
    let words = item.list(fix, |word| word.parsed(probe::plain))?;
    if !words.first()?.starts_with('/') {
        return item.report(InvalidValue::new("the command does not begin with an absolute path", fix));
    }
    Some(words)
}

fn directory(text: &str) -> Result<PathBuf, InvalidValue> {
    if text.starts_with('/') {
        Ok(text.into())
    } else {
        Err(InvalidValue::new(format!("{text:?} is not an absolute path"), "write a path that starts with /"))
    }
}
