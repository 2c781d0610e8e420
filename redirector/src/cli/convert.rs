//! `convert`: writes the files of a cluster from those of keepalived and HAProxy.

use std::cell::Cell;
use std::env;
use std::fs::{self, File};
use std::io::Write as _;
use std::net::IpAddr;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, anyhow, ensure};
use redirector_config::{CLUSTER_FILE, named_file};
use redirector_convert::{Converted, Source, is_of_haproxy, node_file, node_name};

use super::outcome::Outcome;
use super::output::{self, wrap};

#[derive(Debug, clap::Args)]
pub(super) struct Convert {
    /// The keepalived.conf of one node or of each, the files of HAProxy, or both. The nodes are named lb1, lb2 and so on,
    /// in the order of their keepalived.conf.
    #[arg(required = true, value_name = "FILE")]
    files: Vec<PathBuf>,
    /// The address of a node, once for each, in the order of the files [default: the addresses of unicast VRRP].
    #[arg(long = "node", value_name = "ADDRESS")]
    nodes: Vec<IpAddr>,
    /// Directory for the new files. No file is overwritten.
    #[arg(long, default_value = ".")]
    dir: PathBuf,
}

impl Convert {
    pub(super) fn run(self, outcome: &mut Outcome) -> Result<()> {
        let sources: Vec<Source> = self.files.iter().map(|path| read(path)).collect::<Result<_>>()?;
        sources.iter().filter(|source| !is_of_haproxy(source)).try_for_each(ensure_of_keepalived)?;
        let mut key = [0; 16];
        getrandom::fill(&mut key).context("cannot get random bytes from the kernel")?;
        let key = format!("{:032x}", u128::from_le_bytes(key));
        let included_bytes = Cell::new(0);
        let include = |pattern: &Path| read_matching(pattern, &included_bytes).map_err(|error| format!("{error:#}"));
        let environment = |name: &str| env::var(name).ok();
        let converted = redirector_convert::convert(&sources, &include, &environment, &self.nodes, &key);
        output::print(&converted.report)?;
        ensure!(
            converted.has_vips,
            "nothing is written: no vrrp_instance, virtual_server, frontend or listen can be carried over"
        );
        let names = self.write(&converted)?;
        outcome.changed = true;
        outcome.set("files", names.clone());
        outcome.set("lost_lines", converted.losses);
        let losses = match converted.losses {
            0 if converted.differences > 0 => format!("lines that behave differently: {}", converted.differences),
            0 if !converted.has_all_files => "all lines are carried over, but a node's file is missing".to_owned(),
            0 => "nothing is lost".to_owned(),
            count => format!("lines or blocks that are NOT carried over: {count}"),
        };
        output::print(format_args!("\nwrote {} in {}; {losses}\n\nNext:\n", names.join(", "), self.dir.display()))?;
        output::print(next_steps(&converted, &self.dir))?;
        converted.check().map(drop).map_err(|errors| anyhow!("correct these errors in the new files:\n{errors}"))
    }

    /// Writes all files, or none if one exists. Returns their names.
    fn write(&self, converted: &Converted) -> Result<Vec<String>> {
        // A node's file has the cluster's key.
        let nodes = converted.nodes.iter().zip(1..).map(|(text, id)| (node_file(id), text, 0o600));
        let files: Vec<_> = nodes.chain([(CLUSTER_FILE.to_owned(), &converted.cluster, 0o644)]).collect();
        for path in files.iter().map(|(name, ..)| self.dir.join(name)) {
            ensure!(path.symlink_metadata().is_err(), "{} exists: remove it, or choose another --dir", path.display());
        }
        fs::create_dir_all(&self.dir).with_context(|| format!("cannot create {}", self.dir.display()))?;
        for (name, text, mode) in &files {
            let path = self.dir.join(name);
            let file = File::options().write(true).create_new(true).mode(*mode).open(&path);
            file.and_then(|mut file| file.write_all(text.as_bytes()))
                .with_context(|| format!("cannot write {}", path.display()))?;
        }
        Ok(files.into_iter().map(|(name, ..)| name).collect())
    }
}

/// Reads a file. Comments often have another encoding than UTF-8.
fn read(path: &Path) -> Result<Source> {
    let bytes = named_file::read(path).with_context(|| format!("cannot read {}", path.display()))?;
    Ok(Source { path: path.to_owned(), text: String::from_utf8_lossy(&bytes).into_owned() })
}

/// Rejects another kind of file, such as a log. The report would list each of its lines.
fn ensure_of_keepalived(Source { path, text }: &Source) -> Result<()> {
    const FIRST_LINES: usize = 100;
    const STARTS: [&str; 12] = [
        "global_defs",
        "vrrp_",
        "virtual_",
        "real_server",
        "static_",
        "bfd_",
        "track_",
        "include",
        "SSL",
        "$",
        "@",
        "~",
    ];

    let lines = text.trim_start_matches('\u{feff}').lines().map(str::trim_start);
    let mut first = lines.filter(|line| !line.is_empty() && !line.starts_with(['#', '!'])).take(FIRST_LINES).peekable();
    ensure!(
        first.peek().is_none() || first.any(|line| STARTS.iter().any(|start| line.starts_with(start))),
        "nothing is written: {} does not start like a keepalived.conf, with a block such as vrrp_instance or \
         virtual_server, or like a haproxy.cfg, with a section such as global or listen. Check the path, and that the file is saved as UTF-8",
        path.display()
    );
    Ok(())
}

/// Reads the files of an `include` or of an ACL, in the order of their names. All includes together have the limit of one file, since
/// a wildcard may match any number of them.
fn read_matching(pattern: &Path, included_bytes: &Cell<u64>) -> Result<Vec<Source>> {
    let options = glob::MatchOptions { require_literal_leading_dot: true, ..glob::MatchOptions::new() };
    let mut paths: Vec<PathBuf> = glob::glob_with(&pattern.to_string_lossy(), options)?.collect::<Result<_, _>>()?;
    paths.retain(|path| path.is_file());
    ensure!(!paths.is_empty(), "no file on this host matches {}", pattern.display());
    let sizes = paths.iter().filter_map(|path| path.metadata().ok()).map(|metadata| metadata.len());
    let total = sizes.fold(included_bytes.get(), u64::saturating_add);
    named_file::check_length(total).context("too much text is included")?;
    included_bytes.set(total);
    paths.iter().map(|path| read(path)).collect()
}

/// Returns the list of what the user does before the first start.
fn next_steps(converted: &Converted, directory: &Path) -> String {
    let mut text = converted.tasks.iter().map(|task| step(task)).collect::<String>();
    let directory = directory.display();
    let units = converted.units.join(" ");
    let is_cluster = converted.nodes.len() > 1;
    if is_cluster {
        text += &format!("- Create the certificates:\n    redirector pki init --dir {directory} --cluster 1\n");
        text.extend(
            (1..=converted.nodes.len())
                .map(node_name)
                .map(|name| format!("    redirector pki issue --dir {directory} --node {name}\n")),
        );
    }
    text += &format!(
        "- Check the files. On a host that still has a VIP as an address, this reports that VIP:\n    redirector check {directory}/node.toml\n"
    );
    if converted.units.contains(&"haproxy") && converted.losses > 0 {
        text +=
            &step("If HAProxy must still serve what is not carried over, keep it running without the other sections.");
    }
    if is_cluster {
        text += &step(
            "Copy to /etc/redirector/ on each node: its file as node.toml, cluster.toml, ca.crt, and its node-NAME.crt and \
             node-NAME.key. Keep ca.key secret.",
        );
        text + &step(&format!(
            "On each node, run `systemctl disable --now {units}`, and start `redirector run`. Then run `redirector init` on one."
        ))
    } else {
        text + &step(&format!(
            "Copy both files to /etc/redirector/. Run `systemctl disable --now {units}`, and start `redirector run`."
        ))
    }
}

/// Formats one item of a list.
fn step(text: &str) -> String {
    wrap("- ", "  ", text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_files_are_refused_before_they_are_converted() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        File::create(path("disk.img")).unwrap().set_len(1 << 40).unwrap();
        fs::write(path("log"), "Jan  9 22:47:01 lb1 Keepalived_vrrp[7]: vrrp_instance a is up\n".repeat(200)).unwrap();
        for (name, why) in [("disk.img", "larger than 64 MiB"), ("log", "does not start like a keepalived.conf")] {
            let error = Convert { files: vec![path(name)], nodes: Vec::new(), dir: path("new") }
                .run(&mut Outcome::default())
                .unwrap_err();
            assert!(format!("{error:#}").contains(why), "{error:#}");
        }
        let error = read_matching(&path("*"), &Cell::new(0)).err().unwrap();
        assert!(format!("{error:#}").contains("larger than 64 MiB"), "{error:#}");
    }

    #[test]
    fn included_files_are_read_and_no_file_is_overwritten() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        fs::create_dir(path("conf.d")).unwrap();
        fs::write(path("keepalived.conf"), b"# caf\xe9\ninclude conf.d/*.conf\ninclude missing.conf\n").unwrap();
        fs::write(path("conf.d/web.conf"), "vrrp_instance a { virtual_ipaddress { 192.0.2.10 } }\n").unwrap();
        let run = || {
            Convert { files: vec![path("keepalived.conf")], nodes: Vec::new(), dir: path("new") }
                .run(&mut Outcome::default())
        };
        run().unwrap();
        let cluster = fs::read_to_string(path("new/cluster.toml")).unwrap();
        assert!(cluster.contains("192.0.2.10") && cluster.contains(":3: `include missing.conf`: no file"), "{cluster}");
        let errors = redirector_config::load(&path("new/node-2.toml")).unwrap_err().to_string();
        assert!(errors.contains("\"FILL-IN\" is not an IP address"), "{errors}");

        fs::remove_file(path("new/node.toml")).unwrap();
        assert!(run().unwrap_err().to_string().contains("node-2.toml exists"));
        assert!(!path("new/node.toml").exists());
    }
}
