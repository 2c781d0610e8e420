//! A rolling upgrade between two protocols is refused by either side.

use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::PathBuf;
use std::process::Command;
use std::{fs, thread};

use anyhow::{Result, ensure};
use lab::testbed::binary;
use redirector_policy::upgrade::turn::Build;
use redirector_policy::version::ProtocolVersion;

use super::site::Site;
use crate::harness::output_text;

const NEXT: ProtocolVersion = ProtocolVersion(ProtocolVersion::OWN.0 + 1);

/// A witness needs no data plane for its check.
const WITNESS: &str = r#"
[cluster]
key = "000102030405060708090a0b0c0d0e0f"
ca = "ca.crt"
certificate = "node.crt"
private_key = "node.key"

[[interface]]
name = "eth0"

[[member]]
name = "lb1"
address = "192.0.2.1"
interface = "eth0"

[[member]]
name = "lb2"
address = "192.0.2.2"
interface = "eth0"

[[witness]]
name = "witness"
address = "192.0.2.9"
"#;

/// Returns a program whose check names the next protocol.
pub(super) fn binary_of_next(site: &Site) -> Result<PathBuf> {
    let build = serde_json::to_string(&Build { protocol: NEXT, ..Build::own() })?;
    site.wrapper("protocol", &site.old, &format!("if [ \"$2\" = --dry-run ]; then exec echo '{build}'; fi"))
}

/// Responds as an agent of the next protocol, and returns the first line of the request.
fn respond(mut client: &UnixStream) -> Result<String> {
    let head = BufReader::new(client).lines().map_while(Result::ok).take_while(|line| !line.is_empty());
    let head: Vec<String> = head.collect();
    let body = format!(r#"{{"protocol": {}}}"#, NEXT.0);
    write!(client, "HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{body}", body.len())?;
    Ok(head.into_iter().next().unwrap_or_default())
}

#[test]
fn new_binary_refuses_an_agent_of_another_protocol() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let path = directory.path();
    let file = path.join("node.toml");
    fs::write(&file, format!("[node]\nname = 'witness'\nrun_dir = {path:?}\ndata_dir = {path:?}\n{WITNESS}"))?;

    for command in [["upgrade"].as_slice(), &["upgrade", "--dry-run"]] {
        let socket = path.join("witness.sock");
        let listener = UnixListener::bind(&socket)?;
        // It serves one request. So a command that went on would fail for another reason.
        let agent = thread::spawn(move || respond(&listener.accept()?.0));
        let output = Command::new(binary()?).args(command).arg("--config").arg(&file).output()?;
        let text = output_text(&output);
        ensure!(
            !output.status.success() && text.contains(&format!("the cluster speaks protocol {}", NEXT.0)),
            "{text}"
        );
        ensure!(agent.join().is_ok_and(|request| request.is_ok_and(|line| line.starts_with("GET "))));
        fs::remove_file(socket)?;
    }
    Ok(())
}
