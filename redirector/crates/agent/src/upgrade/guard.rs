//! The upgrade guard runs the new binary as its child, and rolls back if that fails. Also picks the binary at a start.
//!
//! The guard is the old binary, so a roll-back needs nothing of the new one. If the guard is killed or the host
//! reboots, the record on disk lets the next start return to the old binary.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result};
use redirector_base::clock::TimeExt as _;
use redirector_base::process::kill_with_parent;
use redirector_base::signals::{ProcessSignal, ProcessSignals};
use redirector_base::systemd;
use redirector_config::NodeConfig;
use redirector_dataplane::program::{attach, load};
use redirector_policy::upgrade::trial::ToGuard;
use redirector_policy::upgrade::turn::Verdict;
use redirector_types::time::Time;
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::{Child, Command};
use tokio::time::{interval, timeout};

use super::process::{self, Ending, Role};
use super::store::{OWN_BINARY, Store, Trial};

/// Interval of the guard's checks of its time limits.
const TICK: Duration = Duration::from_millis(250);

/// Time between SIGTERM and SIGKILL.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// Time for the cluster to commit the steps of a trial, besides the time limits of these steps.
const COMMIT_TIME: Duration = Duration::from_secs(120);

/// Runs `agent`, unless this process must be a guard, or another binary must run. `file` is the configuration file.
pub async fn launch(file: &Path, agent: impl Future<Output = Result<Ending>>) -> Result<Ending> {
    // The agent reports the errors of its file.
    let Ok(node) = redirector_config::load_node(file) else { return agent.await };
    let store = Store::new(&node.data_dir);
    match Role::own() {
        Role::Guard => return guard(&store, &node).await,
        Role::OnTrial => {}
        Role::Chosen => remove_rejected_maps(&store, &node)?,
        Role::Started => {
            if let Some(substitute) = find_substitute(&store)? {
                return Ok(substitute);
            }
            remove_rejected_maps(&store, &node)?;
        }
    }
    agent.await
}

fn find_substitute(store: &Store) -> Result<Option<Ending>> {
    let _lock = match store.read().trial {
        Some(_) => Some(store.lock().context("an upgrade of this member is running")?),
        None => None,
    };
    let substitute = store.substitute(Path::new(OWN_BINARY)).unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot use the record of the last upgrade, running the installed binary");
        None
    });
    Ok(substitute.map(|copy| {
        tracing::warn!(copy = %copy.display(), "installed binary not kept by the last upgrade: running a saved copy");
        Ending::replace(&copy, Role::Chosen)
    }))
}

/// Unloads the data plane of a binary that was not kept, if this one cannot adopt its maps.
fn remove_rejected_maps(store: &Store, node: &NodeConfig) -> Result<()> {
    let is_rejected = |trial: Trial| trial.changes_layout && trial.verdict != Some(Verdict::Kept);
    if store.read().trial.is_some_and(is_rejected) && !load::directory(&node.pin_dir).exists() {
        attach::unload(&node.pin_dir).context("cannot unload the data plane of the new binary")?;
    }
    Ok(())
}

/// Tries the new binary, and returns the one that has won.
async fn guard(store: &Store, node: &NodeConfig) -> Result<Ending> {
    let mut signals = ProcessSignals::listen()?;
    let _lock = store.lock()?;
    let trial = store.read().trial.context("the record of the upgrade is missing: start the agent again")?;
    tracing::info!(new = trial.new.0, old = trial.old.0, "guard started");
    let verdict = match run_trial(store, node, &trial, &mut signals).await {
        Ok(Some(verdict)) => verdict,
        Ok(None) => return Ok(Ending::Exit),
        Err(error) => Verdict::RolledBack(format!("{error:#}")),
    };
    let winner = match &verdict {
        Verdict::Kept => trial.new.clone(),
        Verdict::RolledBack(reason) => {
            tracing::error!("rolling back to the old binary: {reason}");
            trial.old.clone()
        }
    };
    let old = store.binary(&trial.old);
    let binary = store.choose(Trial { verdict: Some(verdict), ..trial }, &winner, &process::installed());
    // Without the verdict on disk, the next agent sees an interrupted trial.
    let binary = binary.inspect_err(|error| tracing::error!(%error, "cannot store the result of the upgrade"));
    systemd::watchdog();
    Ok(Ending::replace(&binary.unwrap_or(old), Role::Chosen))
}

/// Runs the new binary until there is a verdict. Returns `None` if this process must stop. The child has ended then.
async fn run_trial(
    store: &Store,
    node: &NodeConfig,
    trial: &Trial,
    signals: &mut ProcessSignals,
) -> Result<Option<Verdict>> {
    if trial.changes_layout {
        attach::unload(&node.pin_dir).context("cannot unload the old data plane")?;
    }
    let mut command = process::command(&store.binary(&trial.new), Role::OnTrial);
    // Only the guard notifies systemd. Otherwise a stopping child would stop the whole service.
    command.env_remove("NOTIFY_SOCKET").stdout(Stdio::piped());
    kill_with_parent(&mut command);
    let mut child = Command::from(command).kill_on_drop(true).spawn().context("cannot start the new binary")?;
    let verdict = watch(&mut child, trial, signals).await;
    signal(&child, Signal::TERM);
    if timeout(STOP_TIMEOUT, child.wait()).await.is_err() {
        child.kill().await?;
    }
    verdict
}

async fn watch(child: &mut Child, trial: &Trial, signals: &mut ProcessSignals) -> Result<Option<Verdict>> {
    let mut lines = BufReader::new(child.stdout.take().context("the new binary has no output")?).lines();
    // A trial has three steps that `timeout` limits, and two that last for `watch`.
    let deadline = Time::now() + trial.timeout.saturating_mul(3) + trial.watch.saturating_mul(2) + COMMIT_TIME;
    let mut ticks = interval(TICK);
    let mut last_keepalive = Time::now();
    let reason = loop {
        tokio::select! {
            Ok(Some(line)) = lines.next_line() => match serde_json::from_str::<ToGuard>(&line) {
                Ok(ToGuard::Keepalive) => last_keepalive = Time::now(),
                Ok(ToGuard::Keep) => return Ok(Some(Verdict::Kept)),
                Ok(ToGuard::GiveUp(reason)) => break reason,
                Err(_) => {}
            },
            status = child.wait() => break format!("the new binary has crashed ({})", status?),
            received = signals.next() => match received {
                ProcessSignal::Reload => signal(child, Signal::HUP),
                ProcessSignal::Stop => {
                    systemd::stopping();
                    return Ok(None);
                }
            },
            _ = ticks.tick() => {
                systemd::watchdog();
                if last_keepalive.elapsed() > trial.timeout {
                    signal(child, Signal::KILL);
                    break format!("the new binary hangs: no keepalive for {:?}", trial.timeout);
                }
                if Time::now() > deadline {
                    break "the new binary does not finish its validation".to_owned();
                }
            }
        }
    };
    Ok(Some(Verdict::RolledBack(reason)))
}

/// Sends a signal, unless the child has ended.
fn signal(child: &Child, signal: Signal) {
    if let Some(pid) = child.id().and_then(|id| Pid::from_raw(id as i32)) {
        let _ = kill_process(pid, signal);
    }
}
