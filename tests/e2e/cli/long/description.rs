//! Schemathesis makes requests from the API's description, and checks the responses against it.

use std::env;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use lab::testbed::{Config, Topology};
use tokio::io::{AsyncWriteExt as _, copy, sink};
use tokio::net::{TcpListener, TcpStream, UnixStream};
use tokio::process::Command;
use tokio::runtime::Builder;

use crate::harness::{Cluster, output_text};

const SETTINGS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/e2e/cli/long/schemathesis.toml");

#[test]
fn api_keeps_to_its_description() -> Result<()> {
    // Some views are empty without a peer.
    let topology = Topology { nodes: 2, backends: 2, ..Topology::for_test("schema") };
    let cluster = Cluster::up(&topology, Config::standard(&topology))?;
    let directory = cluster.lab.directory().join("n1");
    let runtime = Builder::new_current_thread().enable_all().build()?;

    // The views come first, since the other requests may take the cluster apart.
    for filter in ["--include-method=GET", "--exclude-method=GET"] {
        cluster.lab.host("n1")?.run(|| runtime.block_on(schemathesis(&directory, filter)))??;
    }
    cluster.run_ok("n1", &["get", "config"]).map(drop)
}

/// Runs Schemathesis. It can use only TCP, so this forwards its connections to the control socket.
async fn schemathesis(directory: &Path, filter: &str) -> Result<()> {
    let program =
        xtask::setup::find("schemathesis").context("schemathesis is missing: run `cargo xtask setup --for ci`")?;
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let url = format!("http://{}/v1/openapi.json", listener.local_addr()?);
    let mut command = Command::new(program);
    command.args(["--config-file", SETTINGS, "run", filter, &url]);
    command.current_dir(directory).env("no_proxy", "*").kill_on_drop(true);

    let socket = directory.join("run/n1.sock");
    let output = tokio::select! {
        output = command.output() => output?,
        failed = forward(&listener, &socket) => return failed,
    };
    println!("{}", output_text(&output));
    ensure!(output.status.success(), "schemathesis {filter} has failed");
    Ok(())
}

async fn forward(listener: &TcpListener, socket: &Path) -> Result<()> {
    loop {
        let (client, _) = listener.accept().await?;
        client.set_nodelay(true)?;
        let agent = UnixStream::connect(socket).await.context("the agent has ended")?;
        tokio::spawn(relay(client, agent));
    }
}

/// The agent may reject a request and close before the body arrives. Its response must reach the client all the same.
async fn relay(mut client: TcpStream, mut agent: UnixStream) {
    let (mut request, mut to_client) = client.split();
    let (mut response, mut to_agent) = agent.split();
    let send = async {
        let _ = copy(&mut request, &mut to_agent).await;
        copy(&mut request, &mut sink()).await
    };
    let respond = async {
        let _ = copy(&mut response, &mut to_client).await;
        to_client.shutdown().await
    };
    let _ = tokio::join!(send, respond);
}
