//! The probes of real servers in each of their states, with and without a password and TLS. `presets.toml` has the cases.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, TcpStream};
use std::path::Path;
use std::process::Command;
use std::time::Duration;
use std::{fs, io, thread};

use anyhow::{Context as _, Result, ensure};
use lab::testbed::{Lab, Topology};
use redirector_config::{ProbeConfig, ProbeLogin, parse_local_probe};
use redirector_health::backend::probe::Prober;
use redirector_node::path_health::shared_probe::SharedProbe as _;
use redirector_policy::backend::check_failure::CheckFailure;
use redirector_policy::backend::verdict::{BackendVerdict, ServerState};
use redirector_tables::desired::checks::Target;
use serde::Deserialize;
use xtask::{setup, step};

use crate::harness::wait_until;

/// Creates the passwords and the certificates. It runs in a mount namespace of its own.
const COMMON_SETUP: &str = "
mkdir -p etc/redirector/passwords
echo secret > etc/redirector/passwords/right
echo other > etc/redirector/passwords/wrong
mount --make-rslave /
mount -t overlay overlay -o lowerdir=etc:/etc /etc
for name in server other; do
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout $name.key -out $name.crt -subj /CN=$name \
        -addext subjectAltName=IP:127.0.0.1,DNS:backend.example -addext basicConstraints=CA:FALSE
done";

/// The label of the server's process.
const PROCESS: &str = "c1-server";

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Server {
    port: u16,
    /// The keys that turn TLS on.
    tls: String,
    #[serde(default)]
    setup: String,
    command: String,
    /// The keys of each probe.
    probes: Vec<String>,
    /// The first one is that of a ready server.
    states: Vec<State>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct State {
    name: String,
    /// A script that runs first.
    #[serde(default)]
    run: String,
    /// Further arguments, if the server is started again.
    start: Option<String>,
    fault: Option<Fault>,
    /// The [`outcome`] of each probe.
    expected: String,
}

#[derive(Clone, Copy, PartialEq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Fault {
    Freeze,
    Fill,
    Terminate,
}

fn outcome(failure: Option<&CheckFailure>) -> &'static str {
    match failure.map(|failure| failure.verdict) {
        None => "up",
        Some(BackendVerdict::Busy) => "busy",
        Some(BackendVerdict::NotReady(ServerState::Refusing)) => "closed",
        Some(BackendVerdict::NotReady(ServerState::Unhealthy)) => "no",
        Some(BackendVerdict::NotReady(ServerState::Stalled)) => "stalled",
        Some(_) => "unreachable",
    }
}

/// Runs a probe until its first result.
fn first_failure(probe: &ProbeConfig) -> Result<Option<CheckFailure>> {
    let mut prober = Prober::new(Path::new("/"));
    let results = &prober.configure([(0, Target::local(probe.clone(), false, "nobody"))].into())?[&0];
    while results.status().succeeded == 0 && results.failure().is_none() {
        prober.file_errors().try_for_each(Err)?;
        thread::sleep(Duration::from_millis(2));
    }
    Ok(results.failure())
}

/// A server under test.
struct Trial<'a> {
    lab: &'a Lab,
    kind: &'a str,
    server: &'a Server,
    /// The connections that fill it. They stay until it is started again, and so delay its shutdown.
    clients: Vec<TcpStream>,
}

impl Trial<'_> {
    fn run(mut self) -> Result<()> {
        // SAFETY: The call has no pointer, and changes only the namespace of this thread.
        ensure!(unsafe { libc::unshare(libc::CLONE_NEWNS) } == 0, "unshare: {}", io::Error::last_os_error());
        let server = self.server;
        step::read(&mut self.shell(&format!("{COMMON_SETUP}\n{}", server.setup))?)?;

        for (index, state) in server.states.iter().enumerate() {
            self.enter(state)?;
            ensure!(state.expected.split(' ').count() == server.probes.len(), "{} lacks an outcome", state.name);
            for (keys, expected) in server.probes.iter().zip(state.expected.split(' ')) {
                self.expect(state, keys, expected)?;
                self.expect(state, &format!("{}, {keys}", server.tls), expected)?;
            }
            if index == 0 {
                self.check_certificates(state)?;
            }
            self.lab.process(PROCESS)?.signal(libc::SIGCONT);
        }
        Ok(())
    }

    fn shell(&self, script: &str) -> Result<Command> {
        let initdb = setup::find("initdb").context("PostgreSQL is missing")?;
        let mut shell = Command::new("sh");
        shell.arg("-ec").arg(format!("PATH=$(dirname $0):$PATH\n{script}")).arg(initdb);
        // A MariaDB that starts deletes the temporary tables of all others in that directory.
        shell.env("TMPDIR", self.lab.directory());
        shell.current_dir(self.lab.directory());
        Ok(shell)
    }

    fn enter(&mut self, state: &State) -> Result<()> {
        step::read(&mut self.shell(&state.run)?)?;
        if let Some(arguments) = &state.start {
            self.clients.clear();
            if let Ok(running) = self.lab.process(PROCESS) {
                running.stop()?;
            }
            let command = self.shell(&format!("exec {} {arguments}", self.server.command))?;
            self.lab.start_server("c1", "server", command, self.server.port)?;
        }
        match state.fault {
            Some(Fault::Freeze) => self.lab.process(PROCESS)?.signal(libc::SIGSTOP),
            Some(Fault::Terminate) => self.lab.process(PROCESS)?.signal(libc::SIGTERM),
            Some(Fault::Fill) | None => {}
        }
        Ok(())
    }

    fn check_certificates(&mut self, ready: &State) -> Result<()> {
        for (ca, host, expected) in [
            ("server.crt", "", "up"),
            ("server.crt", "host = 'backend.example'", "up"),
            ("server.crt", "host = 'other.example'", "no"),
            ("other.crt", "", "no"),
        ] {
            let ca = self.lab.directory().join(ca);
            self.expect(ready, &format!("{}, ca = {ca:?}, {host}", self.server.tls), expected)?;
        }
        Ok(())
    }

    /// Waits until the probe with these keys has this outcome. A server needs some time to reach a state.
    fn expect(&mut self, state: &State, keys: &str, expected: &str) -> Result<()> {
        let keys = keys.replace("_file = '", &format!("_file = '{}/", ProbeLogin::PASSWORD_DIRECTORY));
        let table = format!("{{ kind = '{}', interval = '50ms', {keys} }}", self.kind);
        let mut probe = parse_local_probe("probe", &table)?.context("there is no probe")?;
        if state.fault != Some(Fault::Freeze) {
            probe.timeout = Duration::from_secs(20);
        }

        let mut failure = None;
        let waited = wait_until(&format!("{table} finds {expected:?} while the server is {}", state.name), || {
            failure = first_failure(&probe)?;
            let is_expected = outcome(failure.as_ref()) == expected;
            if !is_expected && state.fault == Some(Fault::Fill) {
                for _ in 0..20 {
                    self.clients.push(TcpStream::connect((Ipv4Addr::LOCALHOST, self.server.port))?);
                }
            }
            Ok(is_expected)
        });
        waited.context(format!("{failure:?}\n{}", self.lab.process(PROCESS)?.log_tail()))
    }
}

#[test]
fn probes_tell_the_states_of_real_servers() -> Result<()> {
    let cases = fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/e2e/checks/presets.toml"))?;
    for (kind, server) in &toml::from_str::<BTreeMap<String, Server>>(&cases)? {
        let lab = Lab::up(&Topology { nodes: 1, backends: 1, ..Topology::for_test("presets") })?;
        lab.client().run(|| Trial { lab: &lab, kind, server, clients: Vec::new() }.run())??;
    }
    Ok(())
}
