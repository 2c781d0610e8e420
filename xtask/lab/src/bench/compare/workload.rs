//! The clients: runs wrk and iperf3, and reads their results.

use std::net::Ipv4Addr;
use std::process::{Command, Stdio};
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde::Deserialize;

use super::servers::IPERF_PORT;
use crate::testbed::Lab;
use crate::traffic::HTTP_PORT;

/// Seconds after which a client counts as hung.
const TIMEOUT_S: &str = "60";
/// Time before each run, in which the connections of the last one end.
const PAUSE: Duration = Duration::from_millis(200);

/// Makes wrk print a [`Sample`] as its last line. It runs no Lua for a request.
const WRK_SCRIPT: &str = r#"
function done(summary)
    local e = summary.errors
    print(string.format('{"units": %d, "seconds": %f, "failed": %d}', summary.requests - e.status,
        summary.duration / 1e6, e.connect + e.read + e.write + e.status + e.timeout))
end
"#;

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Workload {
    /// HTTP requests on open connections.
    KeepAlive,
    /// A connection for each HTTP request.
    NewConnections,
    /// TCP streams to the backend. A download would flatter DSR, since only its acknowledgements pass the balancer.
    Upload,
}

/// The result of one run.
#[derive(Clone, Copy, Debug, Deserialize)]
pub(super) struct Sample {
    /// Good replies, or megabits.
    units: f64,
    seconds: f64,
    pub(super) failed: u64,
}

impl Sample {
    pub(super) fn rate(&self) -> f64 {
        self.units / self.seconds
    }
}

impl Workload {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::KeepAlive => "HTTP, keep-alive",
            Self::NewConnections => "HTTP, new connections",
            Self::Upload => "TCP upload",
        }
    }

    pub(super) fn unit(self) -> &'static str {
        match self {
            Self::KeepAlive | Self::NewConnections => "requests",
            Self::Upload => "Mbit",
        }
    }

    /// Runs the client against an address for a second, the shortest time that both clients take.
    pub(super) fn run(self, lab: &Lab, address: Ipv4Addr) -> Result<Sample> {
        let mut client = self.client(lab, address)?;
        thread::sleep(PAUSE);
        let output = client.stderr(Stdio::inherit()).output().with_context(|| format!("cannot run {client:?}"))?;

        let printed = String::from_utf8_lossy(&output.stdout);
        let failure = || format!("{client:?} ended with {}, and printed:\n{printed:.2000}", output.status);
        let sample = if self == Self::Upload { read_iperf(&printed) } else { read_wrk(&printed) };
        let sample = sample.with_context(failure)?;
        ensure!(output.status.success() && sample.units > sample.failed as f64, failure());
        Ok(sample)
    }

    fn client(self, lab: &Lab, address: Ipv4Addr) -> Result<Command> {
        let mut client = lab.client().command("timeout");
        client.arg(TIMEOUT_S);
        if self == Self::Upload {
            client.args(["iperf3", "--json", "--parallel=4", "--time=1"]);
            client.args([format!("--client={address}"), format!("--port={IPERF_PORT}")]);
            return Ok(client);
        }
        client.args(["wrk", "--threads=2", "--connections=64", "--duration=1"]);
        client.args((self == Self::NewConnections).then_some("--header=Connection: close"));
        client.arg("--script").arg(lab.write_file("wrk.lua", WRK_SCRIPT)?);
        client.arg(format!("http://{address}:{HTTP_PORT}/"));
        Ok(client)
    }
}

fn read_wrk(output: &str) -> Result<Sample> {
    Ok(serde_json::from_str(output.lines().last().context("no output")?)?)
}

fn read_iperf(output: &str) -> Result<Sample> {
    let report: serde_json::Value = serde_json::from_str(output)?;
    let received = |field: &str| report["end"]["sum_received"][field].as_f64().context("no sum of received bytes");
    Ok(Sample { units: received("bytes")? * 8e-6, seconds: received("seconds")?, failed: 0 })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_without_results_is_an_error() {
        assert!(read_wrk("unable to connect").is_err());
        assert!(read_iperf(r#"{"end": {}, "error": "unable to connect"}"#).is_err());
    }
}
