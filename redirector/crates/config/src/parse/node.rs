//! Reads `[node]`.

use std::fs;
use std::path::PathBuf;

use redirector_types::node::NodeId;

use super::reader::{Item, Reader};
use super::values::{self, InvalidValue};
use super::{listener, members, probe};
use crate::NodeConfig;

/// The id of a node without a certificate. It has no peers, and keeps its data if its host gets another name.
const ONLY_NODE: NodeId = NodeId(1);

pub(crate) fn node(root: &mut Reader<'_>) -> NodeConfig {
    let has_certificate = root.peek("cluster").is_some_and(|cluster| cluster.has("certificate"));
    root.table_or_empty("node", |r| fields(r, has_certificate))
}

fn fields(r: &mut Reader<'_>, has_certificate: bool) -> NodeConfig {
    let name = r.parsed("name", values::name).unwrap_or_else(host_name);
    let default_id = if has_certificate { NodeId::of_name(&name) } else { ONLY_NODE };
    NodeConfig {
        name,
        id: members::id(r).unwrap_or(default_id),
        pin_dir: r.parsed("pin_dir", directory).unwrap_or_else(|| "/sys/fs/bpf/redirector".into()),
        data_dir: r.parsed("data_dir", directory).unwrap_or_else(|| "/var/lib/redirector".into()),
        run_dir: r.parsed("run_dir", directory).unwrap_or_else(|| "/run/redirector".into()),
        http: r.parsed("http", listener::address).unwrap_or(Some(listener::DEFAULT_ADDRESS)),
        http_names: listener::host_names(r),
        check_commands: check_commands(r),
        check_user: r.parsed("check_user", values::name).unwrap_or_else(|| "nobody".into()),
        local_clients: r.flag("local_clients").unwrap_or(false),
        log_format: r.choice("log_format").unwrap_or_default(),
    }
}

fn host_name() -> String {
    let name = fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    values::name(name.trim()).unwrap_or_else(|_| "node".to_owned())
}

fn check_commands(r: &mut Reader<'_>) -> Vec<Vec<String>> {
    let fix = "write a list of whole commands, as in [[\"/usr/local/bin/check\", \"web\"]]";
    let Some(item) = r.item("check_commands") else { return Vec::new() };
    let mut commands = item.elements();
    // A list of texts is one command. Taken as several, its arguments would become programs that probes may run.
    if commands.first().is_some_and(Item::is_text) {
        commands = vec![item];
    }
    commands.iter().filter_map(|command| check_command(command, fix)).collect()
}

fn check_command(item: &Item<'_>, fix: &str) -> Option<Vec<String>> {
    let words = probe::command_words(item, fix)?;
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
